//! The unpickler's stack of objects. A mark on it precedes the elements of the next container.

use crate::pth::graph::ObjectId;
use crate::pth::problem::{Parsed, PthProblem};

const UNDERFLOW: PthProblem = PthProblem::Nonsense("it takes more from its stack than it put there");

#[derive(Default)]
pub(super) struct Stack {
    pub(super) objects: Vec<ObjectId>,
    /// The number of objects below each mark.
    pub(super) marks: Vec<usize>,
}

impl Stack {
    pub(super) fn top(&self) -> Parsed<ObjectId> {
        self.objects.last().copied().ok_or(UNDERFLOW)
    }

    /// Takes the top objects in the order in which they were pushed, but never one from below the last mark.
    pub(super) fn pop<const N: usize>(&mut self) -> Parsed<[ObjectId; N]> {
        let floor = self.marks.last().copied().unwrap_or(0);
        let top = *self.objects[floor..].last_chunk().ok_or(UNDERFLOW)?;
        self.objects.truncate(self.objects.len() - N);
        Ok(top)
    }

    /// Takes all objects since the last mark, and the mark.
    pub(super) fn since_mark(&mut self) -> Parsed<Vec<ObjectId>> {
        let mark = self.marks.pop().ok_or(UNDERFLOW)?;
        Ok(self.objects.split_off(mark))
    }
}

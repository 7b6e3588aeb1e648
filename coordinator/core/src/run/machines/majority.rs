//! What most devices have: data set, instruction set and build of libtorch.
//!
//! Every machine is compared with these, and each takes a pass over all machines. They are therefore kept until a
//! machine or the journal changes.

use std::cell::RefCell;

use m2t_common::MachineName;

use crate::Core;

#[derive(Debug, Default)]
pub(crate) struct Majority {
    /// The first machine that has the data set.
    pub(crate) data: Kept<MachineName>,
    pub(crate) instruction_set: Kept<String>,
    pub(crate) libtorch: Kept<String>,
}

#[derive(Debug)]
pub(crate) struct Kept<T>(RefCell<Option<(Basis, Option<T>)>>);

/// Changes whenever a majority may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Basis {
    n_changes: u64,
    n_records: u64,
    is_bound: bool,
}

impl<T: Clone> Kept<T> {
    pub(crate) fn get(&self, basis: Basis, find: impl FnOnce() -> Option<T>) -> Option<T> {
        match &mut *self.0.borrow_mut() {
            Some((then, kept)) if *then == basis => kept.clone(),
            outdated => outdated.insert((basis, find())).1.clone(),
        }
    }
}

impl<T> Default for Kept<T> {
    fn default() -> Self {
        Self(RefCell::new(None))
    }
}

impl Core {
    pub(crate) fn basis(&self) -> Basis {
        Basis {
            n_changes: self.members.n_changes(),
            n_records: self.journal.durability.n_records(),
            is_bound: self.bound().is_some(),
        }
    }
}

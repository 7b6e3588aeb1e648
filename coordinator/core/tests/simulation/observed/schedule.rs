//! The schedule with which each generation was told to train.

use std::collections::BTreeMap;

use m2t_common::protocol::machine::{Assignment, Work};
use m2t_common::recipe::schedule::{Schedule, Stretch};
use m2t_common::{Generation, Step};

#[derive(Debug)]
pub(crate) struct Schedules {
    /// That of the recipe.
    pub(crate) planned: Schedule,
    /// Outlasts a coordinator, as the trainers do.
    pub(crate) sent: BTreeMap<Generation, Vec<Stretch>>,
}

impl Schedules {
    pub(crate) fn new(planned: Schedule) -> Self {
        let sent = BTreeMap::new();
        Self { planned, sent }
    }

    pub(crate) fn fold(&mut self, assignment: &Assignment) {
        if let Work::Train(group) = &assignment.work {
            self.sent.insert(assignment.generation, group.stretches.clone());
        }
    }

    pub(crate) fn of(&self, generation: Generation) -> Schedule {
        self.planned
            .stretched(self.sent.get(&generation).map_or(&[], Vec::as_slice))
    }

    /// Whether any generation was told to end with this step.
    pub(crate) fn ends_at(&self, step: Step) -> bool {
        let mut all = self.sent.keys();
        all.any(|generation| self.of(*generation).total_steps == step.0)
    }
}

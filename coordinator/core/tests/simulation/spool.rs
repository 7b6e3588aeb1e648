//! Model of a machine without the shared disk: its checkpoints wait for an [`Action::Transfer`].
//!
//! [`Action::Transfer`]: crate::action::Action::Transfer

use m2t_common::protocol::machine::{Assignment, StateSource, Work};
use m2t_common::protocol::report::CheckpointReport;
use m2t_common::{DeviceIndex, Generation};

#[derive(Debug, Default)]
pub(crate) struct Spool {
    /// The newest checkpoint that is not delivered.
    pub(crate) parcel: Option<Parcel>,
    /// The assignment whose checkpoint is being fetched.
    pub(crate) pending: Option<Assignment>,
    pub(crate) fetched: Generation,
    /// Whether an assignment has waited since the last one that was carried out.
    pub(crate) has_deferred: bool,
}

#[derive(Debug)]
pub(crate) struct Parcel {
    pub(crate) device: DeviceIndex,
    pub(crate) generation: Generation,
    pub(crate) report: CheckpointReport,
}

impl Spool {
    /// Returns the assignment if it need not wait for a checkpoint.
    pub(crate) fn unless_fetching(&mut self, assignment: Assignment) -> Option<Assignment> {
        if self
            .pending
            .as_ref()
            .is_some_and(|pending| pending.generation > assignment.generation)
        {
            return None;
        }
        let loads = matches!(&assignment.work, Work::Train(group) if matches!(group.start_from, StateSource::Checkpoint(_)));
        if loads && assignment.generation > self.fetched {
            self.pending = Some(assignment);
            self.has_deferred = true;
            return None;
        }
        self.pending = None;
        Some(assignment)
    }
}

//! Which states a rollback undid. The generation that computed a state decides that, because later ones repeat its step.

use serde::{Deserialize, Serialize};

use crate::{Generation, Step};

/// Undid the steps after `to` of all generations up to `generation`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Rollback {
    pub(super) generation: Generation,
    pub(super) to: Step,
    /// See [`JournalRecord::WentBack`](super::journal::JournalRecord::WentBack).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) reached: Option<Step>,
}

/// Lets programs without the journal recognise the checkpoints of undone steps, which a lost machine may still write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UndoneStates {
    pub(super) rollbacks: Vec<Rollback>,
    /// Digests of the states that count, whichever generation wrote them.
    pub(super) except: Vec<String>,
}

impl Rollback {
    pub(super) fn has_undone(&self, generation: Option<Generation>, step: Step) -> bool {
        let is_earlier = generation.map_or(Some(step) <= self.reached, |own| own <= self.generation);
        is_earlier && step > self.to
    }
}

impl UndoneStates {
    pub(super) fn contains(&self, generation: Option<Generation>, step: Step, state_digest: &str) -> bool {
        let mut rollbacks = self.rollbacks.iter();
        rollbacks.any(|rollback| rollback.has_undone(generation, step))
            && self.except.iter().all(|counted| counted != state_digest)
    }
}

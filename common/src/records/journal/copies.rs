//! What a journal says about checkpoints that lie elsewhere, such as in a mirror. Every copy is verified against this.

use std::collections::BTreeSet;

use super::JournalState;
use crate::protocol::manifest::{CheckpointName, Manifest};
use crate::{Generation, Step};

/// A checkpoint and the digest of its state. A step that was undone and done again may have another state.
type State = (CheckpointName, String);

#[derive(Debug, Default)]
pub(super) struct PastStates {
    /// All that ever counted.
    pub(super) known: BTreeSet<State>,
    /// States that a rebuilt journal took from the ledger. In `known`, they would look like dropped checkpoints, which a
    /// mirror does not restore.
    pub(super) recalled: BTreeSet<State>,
    /// Those that a faulty device may have computed.
    pub(super) suspect: BTreeSet<State>,
}

impl PastStates {
    pub(super) fn accept(&mut self, state: State) {
        self.suspect.remove(&state);
        self.known.insert(state);
    }
}

impl JournalState {
    /// Returns the earliest step to which the run went back since `generation` began.
    pub fn earliest_start_after(&self, generation: Generation) -> Option<Step> {
        self.starts
            .range(generation.next()..)
            .map(|(_, step)| *step)
            .chain(self.rollbacks.earliest_since(generation))
            .min()
    }

    /// Returns the checkpoints that ever counted.
    pub fn known_names(&self) -> BTreeSet<&CheckpointName> {
        self.past.known.iter().map(|(name, _)| name).collect()
    }

    /// Whether the state of this manifest ever counted. Ignores the states that only the ledger named.
    pub fn knows(&self, manifest: &Manifest) -> bool {
        self.past.known.contains(&state_of(manifest))
    }

    pub(crate) fn knows_any_state(&self) -> bool {
        !self.past.known.is_empty() || !self.past.recalled.is_empty()
    }

    pub(crate) fn knows_state(&self, state: &State) -> bool {
        self.past.known.contains(state) || self.past.recalled.contains(state)
    }

    /// Whether the state of this manifest is suspect, or the run computed another one for its step.
    pub fn rejects(&self, manifest: &Manifest) -> bool {
        self.rejects_state(&state_of(manifest))
    }

    pub(crate) fn rejects_state(&self, state: &State) -> bool {
        let (name, digest) = state;
        let mut recorded = self.past.known.union(&self.past.recalled);
        let is_another = match self.checkpoints.get(name) {
            Some(counted) => counted.state_digest != *digest,
            None => !self.knows_state(state) && recorded.any(|(other, _)| other == name),
        };
        is_another || self.past.suspect.contains(state)
    }

    /// The core judges only the checkpoints that count. A mirror may still have others after the last `good` step.
    pub(super) fn suspect_dropped_after(&mut self, good: Step) {
        for state @ (name, digest) in &self.past.known {
            let counts = self
                .checkpoints
                .get(name)
                .is_some_and(|counted| counted.state_digest == *digest);
            if name.step() > good && !counts {
                self.past.suspect.insert(state.clone());
            }
        }
    }
}

fn state_of(manifest: &Manifest) -> State {
    (CheckpointName::new(manifest.step), manifest.state_digest.clone())
}

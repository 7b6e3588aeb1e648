//! What a journal says about the run's checkpoints and files. Every copy of them is verified against this.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::manifest::{CheckpointName, Manifest};
use m2t_common::{Generation, Recipe, Step};
use m2t_coordinator_core::{DropReason, JournalRecord};

/// A checkpoint and the digest of its state. A step that was undone and done again may have another state.
type State = (CheckpointName, String);

#[derive(Debug, Default)]
pub(crate) struct Journalled {
    pub(crate) recipe: Option<Recipe>,
    /// The checkpoints that count, with the digests of their states.
    pub(crate) checkpoints: BTreeMap<CheckpointName, String>,
    /// Heads of the hash chain, without those of steps that were undone.
    pub(crate) heads: BTreeMap<Step, String>,
    /// The last step of a finished run.
    pub(crate) finished: Option<Step>,
    /// Digest of the seal of a finished run.
    pub(crate) seal: Option<String>,
    /// All that ever counted.
    known: BTreeSet<State>,
    /// Those that a faulty device may have computed.
    suspect: BTreeSet<State>,
    /// The step from which each generation started.
    starts: BTreeMap<Generation, Step>,
    last_agreed: Step,
    has_steps: bool,
}

impl Journalled {
    pub(crate) fn of(records: &[JournalRecord]) -> Self {
        let mut journalled = Self::default();
        records.iter().for_each(|record| journalled.apply(record));
        journalled
    }

    /// Whether the run has a step or a checkpoint.
    pub(crate) fn has_begun(&self) -> bool {
        self.has_steps || !self.known.is_empty()
    }

    pub(crate) fn generation(&self) -> Generation {
        self.starts.keys().next_back().copied().unwrap_or_default()
    }

    /// Returns the earliest step to which a generation after `generation` went back.
    pub(crate) fn earliest_start_after(&self, generation: Generation) -> Option<Step> {
        self.starts
            .range(generation.next()..)
            .map(|(_, step)| *step)
            .min()
    }

    /// Returns the checkpoints that ever counted.
    pub(crate) fn known_names(&self) -> BTreeSet<&CheckpointName> {
        self.known.iter().map(|(name, _)| name).collect()
    }

    /// Whether the state of this manifest ever counted.
    pub(crate) fn knows(&self, manifest: &Manifest) -> bool {
        self.known.contains(&state_of(manifest))
    }

    /// Whether the state of this manifest is suspect, or the run computed another one for its step.
    pub(crate) fn rejects(&self, manifest: &Manifest) -> bool {
        self.rejects_state(&state_of(manifest))
    }

    pub(crate) fn rejects_state(&self, state: &State) -> bool {
        let (name, digest) = state;
        let is_another = match self.checkpoints.get(name) {
            Some(counted) => counted != digest,
            None => !self.known.contains(state) && self.known.iter().any(|(known, _)| known == name),
        };
        is_another || self.suspect.contains(state)
    }

    fn apply(&mut self, record: &JournalRecord) {
        match record {
            JournalRecord::Run { recipe } => self.recipe = Some((**recipe).clone()),
            JournalRecord::Generation {
                generation,
                start_from,
                ..
            } => {
                self.starts.insert(*generation, start_from.step());
                self.heads.retain(|step, _| *step <= start_from.step());
            }
            JournalRecord::Committed { upto } => self.has_steps |= *upto > Step(0),
            JournalRecord::Checkpoint(report) => {
                let state = (report.name.clone(), report.state_digest.clone());
                self.suspect.remove(&state);
                self.known.insert(state.clone());
                self.checkpoints.insert(state.0, state.1);
            }
            JournalRecord::CheckpointDropped { name, why } => {
                let dropped = self.checkpoints.remove_entry(name);
                if *why == DropReason::Suspect {
                    self.suspect.extend(dropped);
                }
                if self.finished == Some(name.step()) {
                    self.reopen();
                }
            }
            JournalRecord::StatesAgreed { step } => self.last_agreed = *step,
            JournalRecord::StatesDiffered { .. } | JournalRecord::NoMajority { .. } => self.suspect_dropped(),
            JournalRecord::Chained { step, head } => {
                self.heads.entry(*step).or_insert_with(|| head.clone());
            }
            JournalRecord::Finished { step, state_digest } => {
                self.finished = Some(*step);
                // The report of the last checkpoint may have been lost.
                self.known
                    .insert((CheckpointName::new(*step), state_digest.clone()));
            }
            JournalRecord::Sealed { digest } => self.seal = Some(digest.clone()),
            JournalRecord::Extended { recipe, from } => {
                self.recipe = Some((**recipe).clone());
                self.last_agreed = self.last_agreed.max(*from);
                self.reopen();
            }
            _ => {}
        }
    }

    fn reopen(&mut self) {
        self.finished = None;
        self.seal = None;
    }

    /// The core judges only the checkpoints that count. A mirror may still have others since the last agreement.
    fn suspect_dropped(&mut self) {
        for state in &self.known {
            if state.0.step() > self.last_agreed && self.checkpoints.get(&state.0) != Some(&state.1) {
                self.suspect.insert(state.clone());
            }
        }
    }
}

/// Returns the records after which a run that finished at `step` repeats its last steps, because their checkpoint is
/// lost.
pub(crate) fn reopening(step: Step) -> [JournalRecord; 2] {
    let dropped = JournalRecord::CheckpointDropped {
        name: CheckpointName::new(step),
        why: DropReason::Damaged,
    };
    [dropped, JournalRecord::Ended]
}

fn state_of(manifest: &Manifest) -> State {
    (CheckpointName::new(manifest.step), manifest.state_digest.clone())
}

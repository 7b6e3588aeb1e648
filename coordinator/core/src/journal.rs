//! The state that results from the journal's records. The same code applies a record while running
//! and after a restart.
//!
//! Heartbeats, streams and single steps are not journalled. After a restart the machines repeat their reports
//! of the steps since the last record.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Deref;

use m2t_common::ledger::{InitialWeights, Ledger, LedgerSpan};
use m2t_common::machine_protocol::{DatasetInfo, ObjectVersions, StateSource};
use m2t_common::manifest::CheckpointName;
use m2t_common::placement::PreferredRanks;
use m2t_common::report::{CheckpointReport, ReplacedFile};
use m2t_common::sampler::Sample;
use m2t_common::status::PauseCause;
use m2t_common::{DeviceId, Generation, MachineName, Placement, Recipe, Step};

use crate::Effect;
use crate::durability::Durability;
use crate::output::Output;
use crate::record::JournalRecord;

/// What the run has journalled. It can be read as a [`JournalState`], and only records change it.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    state: JournalState,
    pub(crate) durability: Durability,
}

impl Journal {
    pub(crate) fn replay(records: impl IntoIterator<Item = JournalRecord>) -> Self {
        let mut state = JournalState::default();
        records.into_iter().for_each(|record| state.apply(&record));
        let durability = Durability::default();
        Self { state, durability }
    }

    /// Writes a record and applies it with the code that also replays the journal after a restart.
    pub(crate) fn persist(&mut self, record: JournalRecord, out: &mut Output) {
        self.state.apply(&record);
        self.durability.add(&record);
        out.push(Effect::Persist(record));
    }

    /// Records that the steps up to `upto` count. They will not be repeated.
    pub(crate) fn count_steps_up_to(&mut self, upto: Step, out: &mut Output) {
        if upto > self.ledger.end() {
            self.persist(JournalRecord::Committed { upto }, out);
        }
    }
}

impl Deref for Journal {
    type Target = JournalState;

    fn deref(&self) -> &JournalState {
        &self.state
    }
}

/// The result of applying all records.
#[derive(Debug, Default)]
pub(crate) struct JournalState {
    pub(crate) recipe: Option<Recipe>,
    pub(crate) initial_weights: Option<InitialWeights>,
    /// Whether the run had a checkpoint before its first generation, whoever put it there.
    pub(crate) was_given_a_state: bool,
    pub(crate) data: Option<DatasetInfo>,
    /// By the digest of their objects.
    pub(crate) versions: BTreeMap<String, ObjectVersions>,
    /// Vector instructions with which the steps were computed.
    pub(crate) instruction_set: Option<String>,
    /// Build of libtorch with which the newest steps were computed.
    pub(crate) libtorch: Option<String>,
    /// The highest generation ever formed. `placement` and `start_from` belong to it.
    pub(crate) generation: Generation,
    pub(crate) placement: Placement,
    /// `None` once that generation is over and its state is no longer in memory.
    pub(crate) start_from: Option<StateSource>,
    /// Which generation did which steps, for the steps that count.
    pub(crate) ledger: Ledger,
    pub(crate) damaged: BTreeMap<Sample, ReplacedFile>,
    /// Steps that changed nothing, because they were not finite.
    pub(crate) skipped: BTreeSet<Step>,
    pub(crate) preferred_ranks: PreferredRanks,
    /// Checkpoints from which a generation can start.
    pub(crate) checkpoints: BTreeMap<CheckpointName, CheckpointReport>,
    pub(crate) writers: FailedWriters,
    pub(crate) set_aside: BTreeMap<MachineName, String>,
    /// The last step at which all devices had the same state.
    pub(crate) last_agreed: Step,
    /// The last generation in which the states differed; 0 if they never did.
    pub(crate) last_differed: Generation,
    /// Devices that may keep a wrong state: they differed from the majority, or there was none.
    pub(crate) desynced: BTreeSet<DeviceId>,
    /// Whether the run is to be paused. The phase follows once the state is saved.
    pub(crate) paused: bool,
    /// `None` if an operator paused it.
    pub(crate) paused_by: Option<PauseCause>,
    /// Step at which the states differed without a majority, if that is why the run is paused.
    pub(crate) no_majority: Option<Step>,
    /// Last step and digest of the final state.
    pub(crate) finished: Option<(Step, String)>,
    /// Steps at which the run had finished and was extended.
    pub(crate) extended: Vec<Step>,
}

impl JournalState {
    /// Returns the newest generation as an empty span, unless the ledger has steps of it.
    pub(crate) fn generation_without_steps(&self) -> Option<LedgerSpan> {
        let counted = self
            .ledger
            .spans
            .last()
            .map_or(Generation(0), |span| span.generation);
        (self.generation > counted).then(|| LedgerSpan {
            generation: self.generation,
            placement: self.placement.clone(),
            from: self.ledger.end(),
            upto: self.ledger.end(),
        })
    }

    pub(crate) fn apply(&mut self, record: &JournalRecord) {
        match record {
            JournalRecord::Run { recipe } => self.recipe = Some((**recipe).clone()),
            JournalRecord::InitialWeights(weights) => self.initial_weights = Some(weights.clone()),
            JournalRecord::Data(info) => {
                // The damaged files were those of an earlier data set.
                self.damaged.clear();
                self.data = Some(info.clone());
            }
            JournalRecord::Versions(versions) => {
                self.versions.insert(versions.objects.clone(), versions.clone());
            }
            // Earlier versions did not name the vendor, so such a run is bound anew.
            JournalRecord::InstructionSet { name } if name.starts_with("AVX") => {}
            JournalRecord::InstructionSet { name } => self.instruction_set = Some(name.clone()),
            JournalRecord::Libtorch { build } => self.libtorch = Some(build.clone()),
            JournalRecord::Generation {
                generation,
                placement,
                start_from,
            } => {
                self.generation = self.generation.max(*generation);
                self.placement = placement.clone();
                self.writers.is_to_be_replaced = false;
                // The new generation repeats the steps after its start.
                self.ledger.truncate_after(start_from.step());
                self.skipped.retain(|step| *step <= start_from.step());
                self.start_from = Some(start_from.clone());
                if !matches!(start_from, StateSource::Peer { .. }) {
                    // They all load their state from disk.
                    self.trust_members();
                }
                placement.update_preferred_ranks(&mut self.preferred_ranks);
            }
            JournalRecord::Checkpoint(report) => {
                if self.generation == Generation(0) && !self.was_given_a_state {
                    // No device computed it, and the run cannot go back before it.
                    self.was_given_a_state = true;
                    self.last_agreed = report.step;
                }
                self.checkpoints.insert(report.name.clone(), report.clone());
            }
            JournalRecord::CheckpointDropped { name, .. } => {
                self.checkpoints.remove(name);
                // A finished run that has lost its result repeats its last steps.
                if self
                    .finished
                    .as_ref()
                    .is_some_and(|(step, _)| *step == name.step())
                {
                    self.finished = None;
                }
            }
            JournalRecord::WriterFailed { machine } => self.writers.add(machine),
            JournalRecord::Ended => self.start_from = None,
            JournalRecord::Committed { upto } => self.ledger.extend(self.generation, &self.placement, *upto),
            JournalRecord::Replaced(file) => {
                self.damaged.insert(file.sample, file.clone());
            }
            JournalRecord::Skipped { step } => {
                self.skipped.insert(*step);
            }
            JournalRecord::SetAside { machine, reason } => {
                self.set_aside.insert(machine.clone(), reason.clone());
            }
            JournalRecord::Readmitted { machine } => {
                self.set_aside.remove(machine);
            }
            JournalRecord::StatesAgreed { step } => {
                self.last_agreed = *step;
                self.trust_members();
            }
            JournalRecord::StatesDiffered { devices, .. } => {
                self.last_differed = self.generation;
                self.desynced.extend(devices.iter().cloned());
            }
            JournalRecord::NoMajority { step } => {
                self.last_differed = self.generation;
                let members = self.placement.devices.iter().map(|placed| placed.device.clone());
                self.desynced.extend(members);
                self.paused = true;
                self.paused_by = Some(PauseCause::NoMajority);
                self.no_majority = Some(*step);
            }
            JournalRecord::Extended { from, recipe } => {
                self.recipe = Some((**recipe).clone());
                self.extended.push(*from);
                // It was the run's result, and the run cannot go back before it.
                self.last_agreed = self.last_agreed.max(*from);
                self.finished = None;
                self.start_from = None;
            }
            JournalRecord::Paused => self.paused = true,
            JournalRecord::PausedBy { cause } => {
                self.paused = true;
                self.paused_by = Some(*cause);
            }
            JournalRecord::Resumed => {
                self.paused_by = None;
                self.paused = false;
                self.no_majority = None;
            }
            JournalRecord::Finished { step, state_digest } => {
                self.finished = Some((*step, state_digest.clone()));
            }
            JournalRecord::Chained { .. } | JournalRecord::Sealed { .. } => {}
        }
    }

    /// Records that the states of the newest generation are equal. A device outside may still keep another one.
    fn trust_members(&mut self) {
        for placed in &self.placement.devices {
            self.desynced.remove(&placed.device);
        }
    }

    /// Whether the newest generation is over and its state is no longer in memory.
    pub(crate) fn is_ended(&self) -> bool {
        self.start_from.is_none()
    }

    pub(crate) fn newest_checkpoint(&self) -> Option<&CheckpointReport> {
        self.checkpoints.values().next_back()
    }

    /// Returns the step of the newest checkpoint, or 0 without one.
    pub(crate) fn start_step(&self) -> Step {
        self.newest_checkpoint().map_or(Step(0), |report| report.step)
    }
}

/// Machines that could not write a checkpoint.
#[derive(Debug, Default)]
pub(crate) struct FailedWriters {
    /// The one that failed last comes last.
    machines: Vec<MachineName>,
    /// Whether the writer of the newest generation has failed.
    pub(crate) is_to_be_replaced: bool,
}

impl FailedWriters {
    pub(crate) fn add(&mut self, machine: &MachineName) {
        self.machines.retain(|other| other != machine);
        self.machines.push(machine.clone());
        self.is_to_be_replaced = true;
    }

    /// Orders machines by their fitness to write, best first. `None` if it never failed.
    pub(crate) fn order(&self, name: &MachineName) -> Option<usize> {
        self.machines.iter().position(|machine| machine == name)
    }
}

//! The state that results from the journal's records. This one replay serves the running coordinator, its restart, the
//! mirror and audits, so that they cannot disagree on what counts.
//!
//! Heartbeats, streams and single steps are not journalled. After a restart the machines repeat their reports
//! of the steps since the last record.

mod checks;
mod copies;
mod first_state;
mod record;
mod rollbacks;
mod roster;
mod writers;

use std::collections::{BTreeMap, BTreeSet};

use crate::protocol::machine::{DatasetInfo, ObjectVersions, StateSource};
use crate::protocol::manifest::CheckpointName;
use crate::protocol::placement::{PreferredRanks, Slowdowns};
use crate::protocol::report::{CheckpointReport, ReplacedFile};
use crate::protocol::status::PauseCause;
use crate::recipe::sampler::Sample;
use crate::recipe::schedule::Stretch;
use crate::records::branch::Inheritance;
use crate::records::ledger::{Deadline, InitialWeights, Ledger, LedgerSpan, RunLedger, UnloggedSteps};
use crate::{DeviceId, Generation, MachineName, Placement, Recipe, Step};
use copies::PastStates;
use first_state::FirstState;

pub use checks::{Checks, FaultyDevice, Ruling, RulingKind};
pub use record::{DropReason, JournalRecord, RosterChange};
pub use rollbacks::{Rollbacks, Undone};
pub use roster::Roster;
pub use writers::FailedWriters;

/// The result of applying all records.
#[derive(Debug, Default)]
pub struct JournalState {
    pub recipe: Option<Recipe>,
    pub initial_weights: Option<InitialWeights>,
    /// Present if the run is a branch.
    pub inherited: Option<Inheritance>,
    pub data: Option<DatasetInfo>,
    /// By the digest of their objects.
    pub versions: BTreeMap<String, ObjectVersions>,
    /// Vector instructions with which the steps were computed.
    pub instruction_set: Option<String>,
    /// Build of libtorch with which the newest steps were computed.
    pub libtorch: Option<String>,
    /// The highest generation ever formed. `placement` and `start_from` belong to it.
    pub generation: Generation,
    pub placement: Placement,
    /// `None` once that generation is over and its state is no longer in memory.
    pub start_from: Option<StateSource>,
    /// Whether that generation writes its checkpoints to a spool.
    pub is_spooled: bool,
    /// The last generation with other data or other initial weights; 0 if there was none.
    pub inputs_changed: Generation,
    /// Which generation did which steps, for the steps that count.
    pub ledger: Ledger,
    pub damaged: BTreeMap<Sample, ReplacedFile>,
    /// For each of them, a step after which it was found.
    damaged_after: BTreeMap<Sample, Step>,
    /// Steps that changed nothing, because they were not finite.
    pub skipped: BTreeSet<Step>,
    pub unlogged: UnloggedSteps,
    pub preferred_ranks: PreferredRanks,
    pub slowdowns: Slowdowns,
    /// Whether the newest generation was placed by speed on one machine, although the run has had others.
    pub is_left_alone: bool,
    pub is_elastic: bool,
    pub deadline: Option<Deadline>,
    /// The option whose deadline was removed. Repeating it changes nothing.
    pub removed_option: Option<String>,
    /// Those of the steps that count and of the newest generation, oldest first.
    pub stretches: Vec<Stretch>,
    /// Whether any generation had a stretch, even one that was undone.
    was_stretched: bool,
    /// Checkpoints from which a generation can start.
    pub checkpoints: BTreeMap<CheckpointName, CheckpointReport>,
    pub writers: FailedWriters,
    pub roster: Roster,
    pub set_aside: BTreeMap<MachineName, String>,
    /// The last step at which all devices had the same state.
    pub last_agreed: Step,
    /// The last generation in which the states differed; 0 if they never did.
    pub last_differed: Generation,
    /// Devices that may keep a wrong state: they differed from the majority, or there was none.
    pub desynced: BTreeSet<DeviceId>,
    /// Devices that may keep the state of a step that was undone, until they have received another.
    pub outdated: BTreeSet<DeviceId>,
    /// The newest generation of each device that was ever placed.
    last_placed: BTreeMap<DeviceId, Generation>,
    pub checks: Checks,
    pub rollbacks: Rollbacks,
    /// Whether the run is to be paused. The phase follows once the state is saved.
    pub paused: bool,
    /// `None` if an operator paused it.
    pub paused_by: Option<PauseCause>,
    /// Step at which the states differed without a majority, if that is why the run is paused.
    pub no_majority: Option<Step>,
    /// Last step and digest of the final state.
    pub finished: Option<(Step, String)>,
    /// Steps at which the run had finished and was extended.
    pub extended: Vec<Step>,
    /// Heads of the hash chain, without those of steps that were undone.
    pub heads: BTreeMap<Step, String>,
    /// Digest of the seal of a finished run.
    pub seal: Option<String>,
    /// The step from which each generation started.
    pub starts: BTreeMap<Generation, Step>,
    /// Whether a step ever counted.
    has_steps: bool,
    first_state: FirstState,
    past: PastStates,
}

impl JournalState {
    pub fn of(records: &[JournalRecord]) -> Self {
        let mut state = Self::default();
        records.iter().for_each(|record| state.apply(record));
        state
    }

    /// Returns the content of `ledger.json`, without mismatches and goodput.
    pub fn run_ledger(&self) -> RunLedger {
        let data = self.data.as_ref();
        RunLedger {
            n_samples: data.map_or(0, |data| data.n_samples),
            fingerprint: data.map_or_else(String::new, |data| data.fingerprint.clone()),
            ledger: self.ledger.clone(),
            replaced: self.damaged.values().cloned().collect(),
            extended: self.extended.clone(),
            deadline: self.deadline.clone(),
            removed_option: self.removed_option.clone(),
            stretches: self.stretches.clone(),
            instruction_set: self.instruction_set.clone(),
            libtorch: self.libtorch.clone(),
            skipped: self.skipped.iter().copied().collect(),
            unlogged: self.unlogged.clone(),
            begun: self.generation_without_steps(),
            initial_weights: self.initial_weights.clone(),
            random_init: self.random_init(),
            states: self
                .checkpoints
                .values()
                .map(|report| (report.name.clone(), report.state_digest.clone()))
                .collect(),
            versions: self.versions.values().cloned().collect(),
            mismatches: Vec::new(),
            counts_upto: self.counts_upto(),
            undone: Some(self.undone_states())
                .filter(|undone| self.has_begun() && !undone.rollbacks.is_empty()),
            goodput: None,
        }
    }

    /// Returns the newest generation as an empty span, unless the ledger has steps of it.
    pub fn generation_without_steps(&self) -> Option<LedgerSpan> {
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

    pub fn apply(&mut self, record: &JournalRecord) {
        match record {
            JournalRecord::Run { recipe } => self.begin_run(recipe),
            JournalRecord::InitialWeights(weights) => self.bind_weights(weights),
            JournalRecord::Branched(inherited) => self.inherit(inherited),
            JournalRecord::StartCopied => self.first_state.change_to(FirstState::Replaced),
            JournalRecord::Rebuilt { random_init, states } => self.recall_weights(*random_init, states),
            JournalRecord::Data(info) => self.bind_data(info),
            JournalRecord::Versions(versions) => {
                self.versions.insert(versions.objects.clone(), versions.clone());
            }
            // A name without a vendor does not decide the rounding, so it binds no run.
            JournalRecord::InstructionSet { name } if name.starts_with("AVX") => {}
            JournalRecord::InstructionSet { name } => self.instruction_set = Some(name.clone()),
            JournalRecord::Libtorch { build } => self.libtorch = Some(build.clone()),
            JournalRecord::Generation {
                generation,
                placement,
                start_from,
                last_step,
                reopens,
            } => {
                self.begin_generation(*generation, placement, start_from);
                self.stretch(start_from.step(), *last_step, *reopens);
            }
            JournalRecord::Spooled => self.is_spooled = true,
            JournalRecord::Checkpoint(report) => self.add_checkpoint(report),
            JournalRecord::CheckpointDropped { name, why } => self.drop_checkpoint(name, *why),
            JournalRecord::WriterFailed { machine } => self.writers.add(machine),
            JournalRecord::Ended => self.start_from = None,
            JournalRecord::Committed { upto } => {
                self.has_steps |= *upto > Step(0);
                self.ledger.extend(self.generation, &self.placement, *upto);
            }
            JournalRecord::Replaced(file) => {
                self.damaged.insert(file.sample, file.clone());
                self.damaged_after.insert(file.sample, self.ledger.end());
            }
            JournalRecord::Skipped { step } => {
                self.skipped.insert(*step);
            }
            JournalRecord::Unlogged(gap) => {
                self.unlogged.0.insert(*gap);
            }
            JournalRecord::Roster(change) => self.roster.apply(change),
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
                self.note_difference();
                self.desynced.extend(devices.iter().cloned());
            }
            JournalRecord::NoMajority { step } => self.pause_without_majority(*step),
            JournalRecord::Verified { step, check } => self.checks.pass(*step, check),
            JournalRecord::Ruled(ruling) => self.rule(ruling),
            JournalRecord::WentBack { to, reached } => self.go_back(*to, *reached),
            JournalRecord::Restored { checkpoints } => self.restore(checkpoints),
            JournalRecord::Acquitted { device } => {
                self.checks.faulty.retain(|faulty| faulty.device != *device);
            }
            JournalRecord::Outdated { device } => drop(self.outdated.insert(device.clone())),
            JournalRecord::Renewed => {
                self.renew_members();
                if !matches!(self.start_from, Some(StateSource::Peer { .. })) {
                    self.trust_members();
                }
            }
            JournalRecord::Extended {
                from,
                recipe,
                is_timed,
            } => self.extend(*from, recipe, *is_timed),
            JournalRecord::DeadlineRemoved => self.remove_deadline(),
            JournalRecord::Deadline { deadline } => self.deadline.clone_from(deadline),
            JournalRecord::Elastic => self.is_elastic = true,
            JournalRecord::Speeds { slowdowns } => self.slowdowns.clone_from(slowdowns),
            JournalRecord::Paused => {
                self.paused = true;
                self.paused_by = None;
            }
            JournalRecord::PausedBy { cause } => {
                self.paused = true;
                self.paused_by = Some(*cause);
                self.rollbacks.asked = None;
            }
            JournalRecord::Resumed => self.resume(None),
            JournalRecord::ResumedFrom { step } => self.resume(Some(*step)),
            JournalRecord::Finished { step, state_digest } => self.finish(*step, state_digest),
            JournalRecord::Chained { step, head } => {
                self.heads.entry(*step).or_insert_with(|| head.clone());
            }
            JournalRecord::Sealed { digest } => self.seal = Some(digest.clone()),
        }
    }

    fn begin_run(&mut self, recipe: &Recipe) {
        self.recipe = Some(recipe.clone());
        self.is_elastic = false;
        self.forget_deadline();
        if let Some(inherited) = &self.inherited {
            self.stretches.clone_from(&inherited.stretches);
        }
    }

    /// A rebuilt journal gets this record after those of the run's own steps.
    fn inherit(&mut self, inherited: &Inheritance) {
        if let Some(data) = inherited.data.as_ref().filter(|_| self.ledger.end() == Step(0)) {
            self.bind_data(data);
        }
        for versions in &inherited.versions {
            let objects = versions.objects.clone();
            self.versions.entry(objects).or_insert_with(|| versions.clone());
        }

        if self.extended.is_empty() {
            let first_own = self.stretches.first().map(|stretch| stretch.from);
            let is_earlier = |stretch: &&Stretch| first_own.is_none_or(|own| stretch.from < own);
            let earlier = inherited.stretches.iter().filter(is_earlier);
            self.stretches.splice(..0, earlier.copied());
        }
        self.inherited = Some(inherited.clone());
    }

    fn bind_weights(&mut self, weights: &InitialWeights) {
        self.inputs_changed = self.generation;
        self.initial_weights = Some(weights.clone());
    }

    fn bind_data(&mut self, info: &DatasetInfo) {
        // The damaged files were those of an earlier data set.
        self.damaged.clear();
        self.inputs_changed = self.generation;
        self.data = Some(info.clone());
    }

    fn recall_weights(&mut self, random_init: Option<bool>, states: &[(CheckpointName, String)]) {
        self.first_state = self.first_state.recalled(random_init);
        self.past.recalled.extend(states.iter().cloned());
    }

    fn begin_generation(&mut self, generation: Generation, placement: &Placement, start_from: &StateSource) {
        let start = start_from.step();
        self.accept_unchecked_steps(start_from);

        match start_from {
            // A rebuilt journal has no roster, and may say `Initial` even for imported weights.
            StateSource::Initial if self.roster.attached.is_empty() => {
                self.first_state.change_to(FirstState::Unknown);
            }
            StateSource::Initial => self.first_state.change_to(FirstState::Drawn),
            StateSource::Checkpoint(_) if start == Step(0) => {
                self.first_state = self.first_state.after_start_from_checkpoint();
            }
            StateSource::Checkpoint(_) | StateSource::Peer { .. } => {}
        }

        self.generation = self.generation.max(generation);
        self.starts.insert(generation, start);
        self.placement = placement.clone();
        // A journal that was rebuilt from the ledger has no other sign of it.
        self.is_elastic |= placement.is_elastic();
        self.writers.is_to_be_replaced = false;
        self.is_spooled = false;

        let has_had_other = |only| self.last_placed.keys().any(|device| &device.machine != only);
        self.is_left_alone =
            !self.slowdowns.0.is_empty() && placement.only_machine().is_some_and(has_had_other);

        // The new generation repeats the steps after its start.
        self.forget_steps_after(start);

        self.start_from = Some(start_from.clone());
        let members = placement.devices.iter().map(|placed| placed.device.clone());
        self.last_placed
            .extend(members.map(|device| (device, generation)));
        placement.update_preferred_ranks(&mut self.preferred_ranks);
    }

    fn stretch(&mut self, from: Step, last: Option<Step>, reopens: bool) {
        if let Some(last) = last {
            let planned = self.stretches.iter().find_map(|stretch| stretch.planned);
            self.stretches.retain(|stretch| stretch.from < from);
            self.stretches.push(Stretch {
                from,
                last,
                reopens,
                planned,
            });
            self.was_stretched = true;
        }
    }

    fn forget_steps_after(&mut self, after: Step) {
        self.ledger.truncate_after(after);
        self.skipped.retain(|step| *step <= after);
        self.heads.retain(|step, _| *step <= after);
        self.stretches.retain(|stretch| stretch.from <= after);

        if self
            .rollbacks
            .undone
            .as_ref()
            .is_some_and(|undone| after < undone.after)
        {
            self.rollbacks.undone = None;
        }
    }

    fn finish(&mut self, step: Step, state_digest: &str) {
        self.finished = Some((step, state_digest.to_owned()));
        self.roster.apply(&RosterChange::Released);
        // The report of the last checkpoint may have been lost.
        self.past
            .accept((CheckpointName::new(step), state_digest.to_owned()));
    }

    fn extend(&mut self, from: Step, recipe: &Recipe, is_timed: bool) {
        self.recipe = Some(recipe.clone());
        self.extended.push(from);
        self.forget_deadline();
        if is_timed {
            self.stretches = vec![Stretch::new(Step(0), from), Stretch::provisional(from)];
            self.was_stretched = true;
        }

        // It was the run's result, and the run cannot go back before it.
        self.last_agreed = self.last_agreed.max(from);
        self.rollbacks.undone = None;
        self.reopen();
        self.start_from = None;
    }

    fn remove_deadline(&mut self) {
        if let Some(deadline) = self.deadline.take() {
            self.removed_option = deadline.option;
        }
    }

    /// A new recipe has a schedule of its own.
    fn forget_deadline(&mut self) {
        self.deadline = None;
        self.removed_option = None;
        self.stretches.clear();
    }

    fn resume(&mut self, from: Option<Step>) {
        self.paused = false;
        self.paused_by = None;
        self.no_majority = None;
        self.checks.is_disputed = false;
        self.rollbacks.asked = from.or(self.rollbacks.asked);
    }

    fn add_checkpoint(&mut self, report: &CheckpointReport) {
        if self.generation == Generation(0) && self.first_state != FirstState::Given {
            // No device computed it, and the run cannot go back before it.
            self.first_state = FirstState::Given;
            self.last_agreed = report.step;
        }

        self.past
            .accept((report.name.clone(), report.state_digest.clone()));
        self.checkpoints.insert(report.name.clone(), report.clone());
    }

    fn drop_checkpoint(&mut self, name: &CheckpointName, why: DropReason) {
        if let Some(report) = self.checkpoints.remove(name)
            && why == DropReason::Suspect
        {
            self.past.suspect.insert((report.name, report.state_digest));
        }

        // A finished run that has lost its result repeats its last steps.
        if self.finished_at() == Some(name.step()) {
            self.reopen();
        }
    }

    fn pause_without_majority(&mut self, step: Step) {
        self.note_difference();
        let members = self.placement.devices.iter().map(|placed| placed.device.clone());
        self.desynced.extend(members);
        self.outdated.extend(self.last_placed.keys().cloned());

        self.paused = true;
        self.paused_by = Some(PauseCause::NoMajority);
        self.no_majority = Some(step);
    }

    fn note_difference(&mut self) {
        self.last_differed = self.generation;
        self.suspect_dropped_after(self.last_agreed);
    }

    fn reopen(&mut self) {
        self.finished = None;
        self.seal = None;
    }

    /// Records that the states of the newest generation are equal. A device outside may still keep another one.
    fn trust_members(&mut self) {
        for placed in &self.placement.devices {
            self.desynced.remove(&placed.device);
        }
    }

    fn renew_members(&mut self) {
        for placed in &self.placement.devices {
            self.outdated.remove(&placed.device);
        }
    }

    /// Whether a step that is repeated may get other slices or other rates, and so another result.
    pub fn may_repeat_differently(&self) -> bool {
        self.is_elastic || self.was_stretched
    }

    /// Whether no generation may start from the state of this device.
    pub fn distrusts(&self, device: &DeviceId) -> bool {
        self.desynced.contains(device) || self.outdated.contains(device)
    }

    /// Whether a device of this machine has ever hosted ranks.
    pub fn has_placed(&self, machine: &MachineName) -> bool {
        self.last_placed.keys().any(|device| device.machine == *machine)
    }

    /// Whether the newest generation is over and its state is no longer in memory.
    pub fn is_ended(&self) -> bool {
        self.start_from.is_none()
    }

    /// Whether the run has ever had a step or a checkpoint.
    pub fn has_begun(&self) -> bool {
        self.has_steps || !self.past.known.is_empty()
    }

    /// Returns the last step of a finished run.
    pub fn finished_at(&self) -> Option<Step> {
        self.finished.as_ref().map(|(step, _)| *step)
    }

    /// Whether the run began with the random weights of its recipe; `None` if the records do not say.
    pub fn random_init(&self) -> Option<bool> {
        if self.initial_weights.is_some() || self.inherited.is_some() || self.ledger.imported() > Step(0) {
            return Some(false);
        }

        self.first_state.is_random()
    }

    /// Returns the state to start from without a device's memory; `None` if there is none that gives the run's result.
    pub fn state_on_disk(&self) -> Option<StateSource> {
        self.steps_on_disk().last()?;
        let newest = self.newest_checkpoint();
        Some(newest.map_or(StateSource::Initial, |newest| {
            StateSource::Checkpoint(newest.name.clone())
        }))
    }

    /// Returns the steps from which the run can continue to its result without a device's memory, oldest first.
    pub fn steps_on_disk(&self) -> BTreeSet<Step> {
        let mut steps = BTreeSet::from_iter(self.checkpoints.keys().map(CheckpointName::step));
        steps.extend((self.random_init() != Some(false)).then_some(Step(0)));
        steps.retain(|step| self.extended.last() <= Some(step));
        steps
    }

    /// Whether a group is to write a checkpoint and end, instead of training.
    pub fn halts_training(&self) -> bool {
        self.paused || self.is_unsettled()
    }

    pub fn newest_checkpoint(&self) -> Option<&CheckpointReport> {
        self.checkpoints.values().next_back()
    }

    /// Returns the step of the newest checkpoint, or 0 without one.
    pub fn start_step(&self) -> Step {
        self.newest_checkpoint().map_or(Step(0), |report| report.step)
    }
}

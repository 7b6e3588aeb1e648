//! Model of the coordinator's process: core, journal and shell. The invariants check each of its events.

mod survey;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use m2t_common::protocol::machine::{RunOutcome, StateSource};
use m2t_common::protocol::report::CheckpointReport;
use m2t_common::protocol::status::Status;
use m2t_common::quality::Measures;
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::quality::verdict::MeasureHistory;
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{OnCollapse, resolve};
use m2t_common::records::ledger::{Deadline, RunLedger};
use m2t_common::{DeviceId, Generation, MachineName, Step, Timestamp};
use m2t_coordinator_core::{
    Core, CoreSettings, DiskState, Effect, EndCause, HaltCause, Input, JournalRecord, Notice, RunFailure,
    Survey, extend,
};

use crate::history::Setting;
use crate::invariants::{Violation, violated};
use crate::mutations::{HealthBug, Mutation, StorageBug};
use crate::network::{Network, Packet};
use crate::observed::{Event, Handled, Observed, Over, Settled};
use crate::seen::Seen;
use crate::spool::Parcel;
use crate::storage;
use crate::timing::Timing;
use crate::trainer::Cluster;
pub(crate) use survey::answer_on;

/// Its state is as large as a ResNet-50's. It has fewer layers, which each of the many rebuilt cores counts.
const NETWORK: &str = "arch = \"resnet18\"\nchannels = 104\n";

/// Images in the data set: three steps per epoch.
pub(crate) const N_SAMPLES: u64 = 48;
pub(crate) const BATCH_PER_RANK: u32 = 4;

/// How the disk of journal and metrics takes records.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Disk {
    AtOnce,
    /// Only when a history lets it.
    Slowly,
    /// Not at all: it is full, read-only or broken.
    Not,
}

#[derive(Debug)]
pub(crate) struct Shell {
    settings: CoreSettings,
    pub(crate) core: Core,
    /// Gets the inputs until the recipe is decided.
    survey: Option<Survey>,
    /// The seconds of `--time`.
    time: Option<u64>,
    timing: Timing,
    /// Durable records.
    journal: Vec<JournalRecord>,
    /// Records that the disk has not taken yet. A crash loses them.
    unwritten: Vec<JournalRecord>,
    /// Number of durable records since the process started.
    n_durable: u64,
    pub(crate) disk: Disk,
    /// Last step of the metrics file.
    metrics: Step,
    /// Of the steps that the metrics file or a checkpoint has, or had before they were undone.
    pub(crate) measures: BTreeMap<Step, Measures>,
    /// The step after which the newest generation began, unless that is the start.
    begun_at: Option<Step>,
    /// The file of evaluations.
    evaluations: Vec<EvaluationLine>,
    observed: Observed,
    /// Length of the journal when it was last reloaded, and the status of the core that was rebuilt from it.
    reloaded: (usize, Status),
    mutation: Option<Mutation>,
    /// Number of effects until the coordinator crashes.
    pub(crate) fuse: Option<usize>,
    pub(crate) verifying: Vec<CheckpointReport>,
    has_weights: bool,
    pub(crate) is_importing: bool,
    /// Undone checkpoints that are to replace the steps after one.
    pub(crate) restoring: Option<(Step, Vec<CheckpointReport>)>,
    pub(crate) ended: Option<RunOutcome>,
    pub(crate) crashed: bool,
    /// Violations by the first faulty event.
    pub(crate) broken: Vec<Violation>,
    pub(crate) seen: Seen,
    /// Machines that have failed a trial of their own.
    pub(crate) blamed: BTreeSet<MachineName>,
    recovering: bool,
}

impl Shell {
    pub(crate) fn new(run: &str, setting: &Setting, mutation: Option<Mutation>) -> Self {
        let (total, restarts, every) = (setting.total, setting.restarts, setting.verify_every);
        let keep_every = match mutation {
            Some(Mutation::Storage(StorageBug::KeepsNoEpoch)) => 0,
            _ => setting.keep_every,
        };
        let pause_limit = match mutation {
            Some(Mutation::Health(HealthBug::PausesForEver | HealthBug::WaitsForEver)) => 0,
            Some(Mutation::Health(HealthBug::EndsEveryPause)) => 1,
            _ => setting.pause_limit,
        };
        let Setting {
            world, on_collapse, ..
        } = setting;
        let evaluate = if setting.measure_every > 0 { "light" } else { "off" };
        let toml = format!(
            "{NETWORK}world = {world}\nbatch = 16\nsteps = {total}\nwarmup_epochs = 1\n[run]\nkeep_checkpoints = 2\nrestarts = {restarts}\nverify_every = {every}\nkeep_every = {keep_every}\n\
             pause_limit = \"{pause_limit}s\"\non_collapse = \"{on_collapse}\"\nevaluate = \"{evaluate}\""
        );
        let toml = toml.as_str();
        let settings = CoreSettings {
            recipe: resolve(RecipeSource::Experiment { name: "test", toml }, &[], None).unwrap(),
            start_devices: setting.min_devices,
            is_minimum_given: false,
            n_machines: None,
            min_devices: setting.min_devices,
            replace_wait: setting.replace_wait,
            deadline: None,
            job_stop: None,
            continuation: Some("m2t train --init ".into()),
            data: "/data".into(),
            output: "/output".into(),
            probe: run.into(),
            version: "1".into(),
        };
        let core = Core::new(settings.clone(), Vec::new()).unwrap();
        let plan = settings.recipe.plan(N_SAMPLES).unwrap();
        let mut observed = Observed::new(plan, setting.min_devices as usize);
        observed.suspects.verify_every = every;
        observed.stored.keep_every = setting.keep_every;
        // A mutation must violate one invariant only.
        if mutation != Some(Mutation::Health(HealthBug::WaitsForEver)) {
            observed.health.pause_limit = Duration::from_secs(setting.pause_limit);
        }

        let mut timing = Timing::default();
        timing.is_timed = setting.time.is_some();
        Self {
            survey: None,
            time: setting.time,
            timing,
            reloaded: (0, core.status()),
            observed,
            settings,
            core,
            journal: Vec::new(),
            unwritten: Vec::new(),
            n_durable: 0,
            disk: Disk::AtOnce,
            metrics: Step(0),
            measures: BTreeMap::new(),
            evaluations: Vec::new(),
            begun_at: None,
            mutation,
            fuse: None,
            verifying: Vec::new(),
            has_weights: setting.has_weights,
            is_importing: false,
            restoring: None,
            ended: None,
            crashed: false,
            broken: Vec::new(),
            blamed: BTreeSet::new(),
            seen: Seen::default(),
            recovering: false,
        }
    }

    /// Starts the process, for the first time or after a crash or an exit, and reads the disk. A process cannot
    /// start before the disk works.
    pub(crate) fn start(&mut self, now: Timestamp, network: &mut Network, cluster: &mut Cluster) {
        // Whoever is refused gives more time.
        if self.ended == Some(RunOutcome::Refused) {
            self.time = self.time.map(|seconds| seconds + 40);
        }
        let today = Timestamp(now.0.saturating_add_signed(cluster.clock_lag));
        self.settings.deadline = self.time.map(|seconds| {
            Deadline::new(
                today,
                Timestamp(today.0 + 1_000 * seconds),
                Some(seconds.to_string()),
            )
        });

        self.verifying.clear();
        self.is_importing = false;
        self.restoring = None;
        (self.ended, self.crashed) = (None, false);
        self.unwritten.clear();
        (self.n_durable, self.disk) = (0, Disk::AtOnce);
        self.reloaded.0 = usize::MAX;
        self.core = Core::new(self.settings.clone(), self.journal.clone()).unwrap();
        self.timing.restart(self.core.run_ledger().deadline);

        self.survey = (self.time.is_some() && self.journal.is_empty()).then(|| self.new_survey());
        if self.survey.is_none() {
            self.open(now, network, cluster);
        }
    }

    /// Lets the finished run train on at its next start.
    pub(crate) fn extend(&mut self) {
        self.journal.append(&mut self.unwritten);
        let extension = extend(&self.journal, &self.settings.recipe, true);
        self.journal.extend(extension.unwrap());
    }

    fn open(&mut self, now: Timestamp, network: &mut Network, cluster: &mut Cluster) {
        let (journal, metrics) = (std::mem::take(&mut self.journal), self.metrics);
        self.look(&Event::Started {
            journal: &journal,
            metrics,
        });
        self.journal = journal;
        let disk = DiskState {
            samples: self.metrics,
            metrics: self.metrics,
            measures: self.measures_up_to(self.metrics),
            evaluations: self.evaluations.clone(),
            ..cluster.storage.open(self.has_weights.then(storage::weights))
        };
        self.input(now, &Input::Started(disk), network, cluster);
        let lag_ms = cluster.clock_lag;
        if lag_ms != 0 {
            self.input(now, &Input::ClockMoved { lag_ms }, network, cluster);
        }
    }

    pub(crate) fn measures_up_to(&self, upto: Step) -> MeasureHistory {
        let mut history = MeasureHistory::default();
        for (step, measures) in self.measures.range(..=upto) {
            history.add(*step, measures.clone(), &self.settings.recipe);
        }
        history
    }

    /// Passes an input to the core and carries out its effects, unless the process crashes in between.
    pub(crate) fn input(
        &mut self,
        now: Timestamp,
        input: &Input,
        network: &mut Network,
        cluster: &mut Cluster,
    ) {
        self.handle(now, input, network, cluster);
        if self.disk == Disk::AtOnce {
            self.sync(now, network, cluster);
        }
    }

    /// Lets the disk take everything that waits for it, unless it cannot.
    pub(crate) fn sync(&mut self, now: Timestamp, network: &mut Network, cluster: &mut Cluster) {
        while !self.is_down() && self.disk != Disk::Not {
            self.metrics = self.observed.metrics;
            if self.unwritten.is_empty() {
                return;
            }
            for record in std::mem::take(&mut self.unwritten) {
                self.look(&Event::Durable(&record));
                if let JournalRecord::Ruled(ruling) = &record {
                    cluster
                        .arithmetic
                        .wrong
                        .retain(|device| !ruling.report.cause.contains(&device.to_string()));
                }
                self.journal.push(record);
                self.n_durable += 1;
            }
            let n_records = self.n_durable;
            self.handle(now, &Input::Persisted { n_records }, network, cluster);
        }
    }

    fn handle(&mut self, now: Timestamp, input: &Input, network: &mut Network, cluster: &mut Cluster) {
        if self.is_down() {
            return;
        }
        if self.survey.is_some() {
            return self.hold_survey(now, input, network, cluster);
        }

        self.look(&Event::Input(input));
        let before = self.core.next_deadline();
        let mut effects = Vec::new();
        if self.mutation.is_none_or(|mutation| !mutation.hides(input)) {
            let heard = self
                .mutation
                .map_or_else(|| input.clone(), |mutation| mutation.distort(input));
            self.core.handle(now, heard, &mut effects);
        }
        if let Some(mutation) = self.mutation {
            mutation.tamper(&self.observed, &mut effects);
        }
        self.look(&Event::Handled(Handled {
            now,
            input,
            effects: &effects,
            before: self.mutation.map_or(before, |mutation| mutation.delay(before)),
            after: self.core.next_deadline(),
        }));
        self.check_timing(input, &effects, cluster);
        self.seen.mark(self.core.marks());

        for effect in effects {
            if self.fuse == Some(0) {
                self.fuse = None;
                self.seen.crashes += 1;
                self.crashed = true;
                return;
            }
            self.fuse = self.fuse.map(|left| left - 1);
            self.look(&Event::Effect(&effect));
            self.carry_out(effect, network, cluster);
        }
        self.settled(cluster);
    }

    fn check_timing(&mut self, input: &Input, effects: &[Effect], cluster: &Cluster) {
        let today = Timestamp(cluster.now.saturating_add_signed(cluster.clock_lag));
        let of_streams = self.timing.check_streams(Timestamp(cluster.now), input, effects);
        let of_deadline = effects
            .iter()
            .try_for_each(|effect| self.timing.check_deadline(today, effect));
        if let Err(violation) = of_streams.and(of_deadline) {
            self.fail(violation.invariant, violation.what);
        }
    }

    pub(crate) fn break_device(&mut self, device: &DeviceId, cluster: &mut Cluster) {
        if cluster.arithmetic.ever_wrong.insert(device.clone()) {
            cluster.arithmetic.wrong.insert(device.clone());
            self.look(&Event::WentWrong(device));
        }
    }

    pub(crate) fn note_starts(&mut self, cluster: &mut Cluster) {
        for (device, generation) in cluster.starts.drain(..) {
            self.look(&Event::Joined(&device, generation));
        }
    }

    pub(crate) fn note_leftover(&mut self, parcel: &Parcel) {
        self.look(&Event::Leftover(parcel.generation, parcel.report.step));
    }

    /// Takes effect at the next start.
    pub(crate) fn accept_collapse(&mut self) {
        self.settings.recipe.run.on_collapse = OnCollapse::Warn;
    }

    pub(crate) fn data_wait(&self) -> Duration {
        self.settings.recipe.run.data_wait
    }

    pub(crate) fn has_durable_generation(&self) -> bool {
        self.observed.durable > Generation(0)
    }

    pub(crate) fn is_down(&self) -> bool {
        self.ended.is_some() || self.crashed || self.is_broken()
    }

    /// Whether an invariant was violated. Later events then mean nothing.
    pub(crate) fn is_broken(&self) -> bool {
        !self.broken.is_empty()
    }

    pub(crate) fn over(&mut self, cluster: &Cluster) {
        let account = self.core.run_ledger();
        self.look(&Event::Over(Over {
            account: &account,
            disk: &cluster.storage.own_steps(),
        }));
    }

    /// Reports a violation that no single event caused.
    pub(crate) fn fail(&mut self, invariant: &'static str, what: String) {
        if !self.is_broken() {
            self.broken.push(Violation { invariant, what });
        }
    }

    pub(crate) fn status(&self) -> Status {
        self.survey
            .as_ref()
            .map_or_else(|| self.core.status(), Survey::status)
    }

    fn look(&mut self, event: &Event<'_>) {
        if !self.is_broken() {
            self.broken = violated(&self.observed, event);
            self.observed.fold(event);
        }
    }

    /// Compares the core with one rebuilt from all its records. Rebuilds it only if there are new ones.
    fn settled(&mut self, cluster: &Cluster) {
        let mut account: Option<RunLedger> = None;
        let n_records = self.journal.len() + self.unwritten.len();
        if self.reloaded.0 != n_records {
            let records = self.journal.iter().chain(&self.unwritten).cloned();
            let reloaded = Core::new(self.settings.clone(), records).unwrap();
            self.reloaded = (n_records, reloaded.status());
            account = Some(reloaded.run_ledger());
        }
        let mut status = self.core.status();
        if let Some(mutation) = self.mutation {
            mutation.misreport(&mut status);
        }
        let reloaded = self.reloaded.1.clone();
        self.look(&Event::Settled(Settled {
            status: &status,
            reloaded: &reloaded,
            deadline: self.core.next_deadline(),
            account: account.as_ref(),
            disk: &cluster.storage.disk,
        }));
    }

    fn carry_out(&mut self, effect: Effect, network: &mut Network, cluster: &mut Cluster) {
        match effect {
            Effect::Persist(record) => {
                if let JournalRecord::Generation {
                    start_from,
                    placement,
                    ..
                } = &record
                {
                    self.seen.sliced += u64::from(placement.is_elastic());
                    self.seen.generations += 1;
                    self.begun_at = Some(start_from.step()).filter(|step| *step > Step(0));
                    match start_from {
                        StateSource::Initial => {}
                        StateSource::Checkpoint(_) => self.seen.from_checkpoint += 1,
                        StateSource::Peer { .. } => self.seen.from_memory += 1,
                    }
                }
                self.seen.set_aside += u64::from(matches!(record, JournalRecord::SetAside { .. }));
                self.unwritten.push(record);
            }
            Effect::Send { stream, message } => network.send(Packet::Down(stream, message)),
            Effect::Close { stream } => network.send(Packet::DownEnded(stream)),
            Effect::WriteMetrics(line) => {
                self.seen.steps += 1;
                self.measures.insert(line.report.step, line.report.measures);
            }
            Effect::VerifyCheckpoint(report) => self.verifying.push(report),
            Effect::ImportWeights(_) => self.is_importing = true,
            Effect::SetAsideLate { name, generation }
                if cluster.storage.writer_of(name.step().0) > Some(generation) => {}
            Effect::SetAsideCheckpoint(name) | Effect::SetAsideLate { name, .. } => {
                if let Some(writer) = cluster.storage.writer_of(name.step().0) {
                    self.look(&Event::Discarded(name.step(), writer));
                }
                cluster.storage.disk.remove(&name.step().0);
            }
            Effect::DeleteCheckpoint(name) => {
                cluster.storage.disk.remove(&name.step().0);
            }
            Effect::Restore { after, checkpoints } => {
                self.seen.restored += 1;
                self.restoring = Some((after, checkpoints));
            }
            Effect::UndoAfter { after } => cluster.storage.undo_after(after),
            Effect::Notify { notice, .. } => self.notice(&notice),
            Effect::TruncateAfter { after } => self.evaluations.retain(|line| line.step <= after),
            Effect::WriteEvaluation(line) => {
                let is_saved = cluster.storage.disk.contains(&line.step.0);
                self.seen.evaluated_again += u64::from(is_saved && self.begun_at == Some(line.step));
                self.evaluations.push(*line);
            }
            Effect::WriteSamples(_) | Effect::Reply { .. } => {}
            Effect::Exit(outcome) | Effect::GiveUp(outcome) => self.ended = Some(outcome),
        }
    }

    fn notice(&mut self, notice: &Notice) {
        match notice {
            Notice::Recovering { .. } => self.recovering = true,
            Notice::Training { .. } if self.recovering => {
                self.recovering = false;
                self.seen.went_on += 1;
            }
            Notice::Ruled(ruling) => {
                self.seen.discarded += u64::from(!ruling.report.is_open);
                self.seen.undecided += u64::from(notice.kind() == "results_without_majority");
            }
            Notice::Rebalanced { .. } => self.seen.rebalanced += 1,
            Notice::LastHealthy { advice } => {
                self.seen.healthy_named += u64::from(advice.contains("#branch"));
            }
            Notice::Failed(RunFailure::Halted { cause, .. }) => match cause {
                HaltCause::Paused { .. } => self.seen.pauses_ended += 1,
                HaltCause::Collapsed => self.seen.collapses_ended += 1,
                HaltCause::Idle { .. } => self.seen.idle_ended += 1,
            },
            Notice::Retimed { .. } => self.seen.retimed += 1,
            Notice::WentBack { .. } => self.seen.went_back += 1,
            Notice::CutOff { .. } => self.seen.cut_off += 1,
            Notice::TrainersRestart => self.seen.restarted += 1,
            Notice::TryingWithout { .. } => self.seen.searched += 1,
            Notice::Isolated { machine, .. } => {
                self.seen.left_out += 1;
                self.blamed.insert(machine.clone());
            }
            Notice::Damaged { .. } => self.seen.damaged += 1,
            Notice::ImportingAgain { .. } => self.seen.imported += 1,
            Notice::Unable { .. } => self.seen.other_versions += 1,
            Notice::Ended { cause, .. } => {
                self.recovering = false;
                self.seen.other_writer += u64::from(matches!(cause, EndCause::CannotWrite { .. }));
            }
            _ => {}
        }
    }
}

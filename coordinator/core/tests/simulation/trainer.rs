//! Model trainer: steps in lockstep with its group, and keeps its state across generations.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use m2t_common::protocol::machine::{GroupSpec, StateSource, StopRequest};
use m2t_common::protocol::report::{DeviceEvent, Rendezvous, StepReport};
use m2t_common::protocol::status::ALONE_INTERVAL;
use m2t_common::quality::evaluation::{Counts, EvaluationLine, Method};
use m2t_common::quality::{EFFECTIVE_RANK, FEATURE_SPREAD, MeasureLog, Measures};
use m2t_common::recipe::schedule::Stretch;
use m2t_common::{DeviceId, Generation, MachineName, Step};

use crate::arithmetic::{Arithmetic, Outcome, Spoilers, digest, spoilers};
use crate::history::Setting;
use crate::machine::{Machine, members};
use crate::rdma::{self, Rdma};
use crate::shell::BATCH_PER_RANK;
use crate::storage::Storage;
use crate::timing::STEP_TIME;

/// The last step is checkpointed as well.
const CHECKPOINT_EVERY: u64 = 3;
/// Milliseconds between two attempts to write the last checkpoint of a group.
const RETRY_DELAY: u64 = 2_000;

pub(crate) const HEALTHY_RANK: f64 = 50.0;

/// State shared by the trainers of one generation, in place of Gloo's collectives.
#[derive(Debug, Default)]
pub(crate) struct Shared {
    /// Step of each device that has a complete state.
    at: BTreeMap<DeviceId, u64>,
    /// Devices that have reached the rendezvous.
    met: BTreeSet<DeviceId>,
    broken: bool,
    /// Step after which the group agreed to stop, and the request.
    agreed: Option<(u64, StopRequest)>,
    /// Of the source's state, and of all members' states.
    given: Spoilers,
    spoilers: Spoilers,
    /// By the step that they begin from.
    outcomes: BTreeMap<u64, Outcome>,
}

#[derive(Debug, Default)]
pub(crate) struct Cluster {
    pub(crate) groups: BTreeMap<Generation, Shared>,
    /// The length in the recipe.
    total: u64,
    world: u32,
    is_large: bool,
    /// Whether steps report the time that has passed.
    is_timed: bool,
    /// Describes a state in memory that a generation took for its own, although it had other rates.
    pub(crate) other_schedule: Option<String>,
    /// Devices that cannot read their data.
    pub(crate) without_data: BTreeSet<DeviceId>,
    pub(crate) slow: BTreeSet<DeviceId>,
    /// Devices with memory for one rank only.
    pub(crate) small: BTreeSet<DeviceId>,
    /// Pairs of machines of which the first cannot connect to the second.
    pub(crate) cut: BTreeSet<(MachineName, MachineName)>,
    /// Whether every trainer fails to connect with its peers, although the machines reach each other.
    pub(crate) cannot_connect: bool,
    pub(crate) rdma: Rdma,
    pub(crate) n_slow_aborts: u64,
    /// Whether steps that are measured for the first time show a collapse, and whether the next step is not finite.
    pub(crate) is_collapsed: bool,
    pub(crate) is_diverged: bool,
    /// Steps between measures; 0 for none.
    measure_every: u64,
    ranks: BTreeMap<u64, f64>,
    pub(crate) storage: Storage,
    pub(crate) arithmetic: Arithmetic,
    /// The time in milliseconds.
    pub(crate) now: u64,
    /// What the time of day is ahead of it.
    pub(crate) clock_lag: i64,
    /// Steps that all devices of a generation have done. A step that was undone and done again counts twice.
    pub(crate) n_done: u64,
    /// Trainers that have begun a generation since the invariants last looked.
    pub(crate) starts: Vec<(DeviceId, Generation)>,
}

#[derive(Debug)]
pub(crate) struct Process {
    device: DeviceId,
    /// Newest generation that it was part of.
    pub(crate) generation: Generation,
    /// Step of its state; `None` without a complete one.
    pub(crate) state: Option<u64>,
    /// With which that state was computed.
    stretches: Vec<Stretch>,
    spoilers: Spoilers,
    /// Whether it has reported in its generation that it cannot read its data.
    lacks_data: bool,
    /// Whether a port that it listed at its start is down.
    pub(crate) has_dead_port: bool,
    retry_at: u64,
    stepped_at: u64,
    /// Time of its steps since the last checkpoint.
    unsaved: Duration,
    stage: Stage,
}

#[derive(Debug)]
enum Stage {
    Preparing,
    Idle,
    /// In a group, before the first step. `said` means that the rendezvous was reported.
    Meeting {
        group: GroupSpec,
        said: bool,
    },
    Stepping {
        group: GroupSpec,
    },
    Done,
}

impl Cluster {
    pub(crate) fn new(run: &'static str, setting: &Setting) -> Self {
        let mut cluster = Self {
            total: setting.total,
            world: setting.world,
            is_large: setting.is_large,
            is_timed: setting.time.is_some(),
            measure_every: setting.measure_every,
            now: 1_000,
            ..Self::default()
        };
        cluster.arithmetic.verify_every = setting.verify_every;
        cluster.storage.run = run;

        let machines = (0..setting.n_machines).map(|index| Machine::new(index, setting));
        cluster.storage.spooling = machines
            .filter(|machine| machine.has_spool)
            .map(|machine| machine.name)
            .collect();
        cluster
    }

    /// Times are reported only while a device is slow, or in a large run. An image takes 100 ms, five times that on a slow
    /// device, and ten times that in a large run.
    fn timed_report(&self, group: &GroupSpec, device: &DeviceId, step: u64) -> StepReport {
        if self.slow.is_empty() && !self.is_large {
            return report(step, self.world);
        }

        let scale = if self.is_large { 10 } else { 1 };
        let times = Vec::from_iter(group.placement.devices.iter().map(|placed| {
            let per_image = if self.slow.contains(&placed.device) {
                500
            } else {
                100
            };
            Duration::from_millis(scale * per_image * placed.n_images(BATCH_PER_RANK))
        }));
        let duration = *times.iter().max().unwrap();
        let own = times[group.placement.index_of(device).unwrap()];
        StepReport {
            duration,
            peer_wait: duration.checked_sub(own),
            ..report(step, self.world)
        }
    }

    /// A step that is repeated has the same measures.
    fn measure(&mut self, step: u64) -> Measures {
        if !step.is_multiple_of(self.measure_every) {
            return Measures::new();
        }

        let rank = if self.is_collapsed { 1.0 } else { HEALTHY_RANK };
        measures_with(*self.ranks.entry(step).or_insert(rank))
    }

    pub(crate) fn measures_up_to(&self, last: Step) -> MeasureLog {
        let ranks = self.ranks.range(..=last.0);
        ranks
            .map(|(step, rank)| (Step(*step), measures_with(*rank)))
            .collect()
    }

    fn last_step(&self, group: &GroupSpec) -> u64 {
        group
            .stretches
            .last()
            .map_or(self.total, |stretch| stretch.last.0)
    }

    fn is_cut(&self, group: &GroupSpec) -> bool {
        let has = |machine: &MachineName| group.placement.of_machine(machine).next().is_some();
        self.cut.iter().any(|(from, to)| has(from) && has(to))
    }
}

impl Process {
    pub(crate) fn new(device: &DeviceId) -> Self {
        Self {
            device: device.clone(),
            generation: Generation(0),
            state: None,
            stretches: Vec::new(),
            spoilers: Spoilers::new(),
            lacks_data: false,
            has_dead_port: false,
            retry_at: 0,
            stepped_at: 0,
            unsaved: Duration::ZERO,
            stage: Stage::Preparing,
        }
    }

    pub(crate) fn is_done(&self) -> bool {
        matches!(self.stage, Stage::Done)
    }

    pub(crate) fn is_in_group(&self) -> bool {
        matches!(self.stage, Stage::Meeting { .. } | Stage::Stepping { .. })
    }

    pub(crate) fn is_on_standby(&self) -> bool {
        matches!(self.stage, Stage::Idle) && self.state.is_none()
    }

    /// Reports the state that it keeps in no group.
    pub(crate) fn state_on_standby(&self) -> Option<DeviceEvent> {
        let step = self.state.filter(|_| matches!(self.stage, Stage::Idle))?;
        let broken = None;
        Some(DeviceEvent::Quiesced {
            step: Step(step),
            broken,
        })
    }

    /// Joins a group. Keeps its state only if the generation starts from the same step.
    pub(crate) fn start(&mut self, generation: Generation, group: GroupSpec) {
        self.generation = generation;
        self.lacks_data = false;
        self.retry_at = 0;
        match &group.start_from {
            StateSource::Peer { step, desynced, .. } if !desynced.contains(&self.device) => {
                self.state = self.state.filter(|state| *state == step.0);
            }
            _ => self.state = None,
        }
        self.stage = Stage::Meeting { group, said: false };
    }

    /// Applies a repeated assignment. Stop request and rendezvous are never taken back.
    pub(crate) fn catch_up(&mut self, generation: Generation, newer: &GroupSpec) {
        if generation != self.generation {
            return;
        }
        if let Stage::Meeting { group, .. } | Stage::Stepping { group } = &mut self.stage {
            group.stop_request = group.stop_request.max(newer.stop_request);
            group.rendezvous = group.rendezvous.take().or_else(|| newer.rendezvous.clone());
        }
    }

    /// Leaves its group, if it is in one, and reports its step.
    pub(crate) fn hold(&mut self, cluster: &mut Cluster) -> Option<DeviceEvent> {
        match self.stage {
            Stage::Meeting { .. } | Stage::Stepping { .. } => Some(self.leave(cluster, None)),
            Stage::Preparing | Stage::Idle | Stage::Done => None,
        }
    }

    fn leave(&mut self, cluster: &mut Cluster, broken: Option<String>) -> DeviceEvent {
        cluster.groups.entry(self.generation).or_default().broken = true;
        self.stage = Stage::Idle;
        match self.state {
            Some(step) => DeviceEvent::Quiesced {
                step: Step(step),
                broken,
            },
            None => DeviceEvent::Standby,
        }
    }

    pub(crate) fn die(&mut self, cluster: &mut Cluster) {
        if self.is_in_group() {
            cluster.groups.entry(self.generation).or_default().broken = true;
        }
        self.stage = Stage::Done;
    }

    /// Takes its next possible action, and returns the resulting events.
    pub(crate) fn work(&mut self, cluster: &mut Cluster) -> Vec<DeviceEvent> {
        if let Stage::Meeting { group, .. } | Stage::Stepping { group } = &self.stage
            && rdma::is_used_by(group)
            && (self.has_dead_port || cluster.rdma.fails_on(&self.device.machine, cluster.now))
        {
            return vec![self.leave(cluster, Some("a transfer failed".to_owned()))];
        }

        match std::mem::replace(&mut self.stage, Stage::Idle) {
            Stage::Preparing => vec![DeviceEvent::Standby],
            Stage::Idle => Vec::new(),
            Stage::Done => {
                self.stage = Stage::Done;
                Vec::new()
            }
            Stage::Meeting { group, said } => self.meet(group, said, cluster),
            Stage::Stepping { group } => self.step(group, cluster),
        }
    }

    fn meet(&mut self, group: GroupSpec, said: bool, cluster: &mut Cluster) -> Vec<DeviceEvent> {
        let shared = cluster.groups.entry(self.generation).or_default();
        if shared.broken {
            self.stage = Stage::Meeting { group, said };
            return vec![self.leave(cluster, Some("a peer is gone".to_owned()))];
        }
        if !said && group.placement.first() == Some(&self.device) {
            let rendezvous = Rendezvous(self.generation.0.to_be_bytes().to_vec());
            self.stage = Stage::Meeting { group, said: true };
            return vec![DeviceEvent::Rendezvous { rendezvous }];
        }
        if group.rendezvous.is_none() {
            self.stage = Stage::Meeting { group, said };
            return Vec::new();
        }
        if cluster.cannot_connect && group.placement.devices.len() > 1 {
            let reason = "no route".to_owned();
            let left = self.leave(cluster, Some(reason.clone()));
            return vec![DeviceEvent::NotConnected { reason }, left];
        }
        if cluster.is_cut(&group) {
            self.stage = Stage::Meeting { group, said };
            return vec![self.leave(cluster, Some("a peer cannot be reached".to_owned()))];
        }
        let shared = cluster.groups.entry(self.generation).or_default();
        if shared.met.insert(self.device.clone()) {
            if let StateSource::Peer { device, step, .. } = &group.start_from
                && *device == self.device
                && self.state != Some(step.0)
            {
                // The trainer with the state died while the report of that state was in transit.
                self.die(cluster);
                cluster.groups.entry(self.generation).or_default().broken = true;
                let reason = "there is no state to give".to_owned();
                return vec![DeviceEvent::Failed { reason }];
            }
            if matches!(&group.start_from, StateSource::Peer { device, .. } if *device == self.device) {
                shared.given.clone_from(&self.spoilers);
            }
            self.stage = Stage::Meeting { group, said };
            return Vec::new();
        }
        if !members(&group).is_subset(&shared.met) {
            self.stage = Stage::Meeting { group, said };
            return Vec::new();
        }
        self.begin(group, cluster)
    }

    /// Gets the state from the checkpoint or the peer, once all devices have reached the rendezvous.
    fn begin(&mut self, group: GroupSpec, cluster: &mut Cluster) -> Vec<DeviceEvent> {
        if let StateSource::Checkpoint(name) = &group.start_from
            && let Some(reason) =
                cluster
                    .storage
                    .load_failure(&self.device.machine, name.step().0, group.start_digest.as_ref())
        {
            // A late assignment of an old generation may name a checkpoint that was deleted since.
            self.die(cluster);
            cluster.groups.entry(self.generation).or_default().broken = true;
            let reason = reason.to_owned();
            return vec![DeviceEvent::Failed { reason }];
        }
        let step = group.start_from.step();
        let is_past = |stretch: &&Stretch| stretch.from < step;
        let is_alike = self
            .stretches
            .iter()
            .filter(is_past)
            .eq(group.stretches.iter().filter(is_past));
        if self.state.is_some() && !is_alike {
            let device = &self.device;
            cluster.other_schedule = Some(format!("{device} brings {:?} to {group:?}", self.stretches));
        }
        self.stretches.clone_from(&group.stretches);

        let shared = cluster.groups.entry(self.generation).or_default();
        match &group.start_from {
            StateSource::Peer { .. } if self.state.is_some() => {}
            StateSource::Checkpoint(_) => {
                self.spoilers = spoilers(&cluster.storage.stored[&step.0].state_digest);
            }
            _ => self.spoilers.clone_from(&shared.given),
        }
        shared.spoilers.extend(self.spoilers.iter().cloned());
        self.state = Some(step.0);
        self.stepped_at = cluster.now;
        shared.at.insert(self.device.clone(), step.0);
        let mut events = vec![DeviceEvent::Ready { step }];
        events.extend(self.evaluation(&group, step, cluster));
        self.stage = Stage::Stepping { group };
        events
    }

    fn step(&mut self, group: GroupSpec, cluster: &mut Cluster) -> Vec<DeviceEvent> {
        let at = self.state.unwrap();
        let last = cluster.last_step(&group);
        let shared = cluster.groups.entry(self.generation).or_default();
        if group.stop_request > StopRequest::Continue && shared.agreed.is_none() {
            shared.agreed = shared.at.values().max().map(|at| (*at, group.stop_request));
        }
        let ends = at == last || shared.agreed.is_some_and(|(step, _)| step == at);
        if ends {
            return self.end(group, at, cluster);
        }
        // A device commits after all others have computed the step, so none is more than one step ahead.
        let everywhere = members(&group)
            .iter()
            .map(|device| shared.at.get(device).copied())
            .min()
            .flatten();
        if everywhere.is_none_or(|lowest| lowest < at) {
            self.stage = Stage::Stepping { group };
            let broken = shared.broken;
            return if broken {
                vec![self.leave(cluster, Some("a peer is gone".to_owned()))]
            } else {
                Vec::new()
            };
        }
        // A device notices the loss of a peer only if it still needs that peer for this step. Some learn of a mismatch
        // before the group breaks over it.
        let learns = shared
            .outcomes
            .get(&at)
            .is_some_and(|outcome| outcome.mismatch.is_some())
            && self.device.index.0 == 0;
        if shared.broken && everywhere == Some(at) && !learns {
            self.stage = Stage::Stepping { group };
            return vec![self.leave(cluster, Some("a peer is gone".to_owned()))];
        }
        if cluster.is_cut(&group) {
            // Nothing ends the connections, so all wait.
            self.stage = Stage::Stepping { group };
            return Vec::new();
        }
        let shared = cluster.groups.entry(self.generation).or_default();
        // A device without data does not compute the step, so nobody commits it.
        let waits =
            |device: &DeviceId| shared.at.get(device) == Some(&at) && cluster.without_data.contains(device);
        if members(&group).iter().any(waits) {
            let is_own = waits(&self.device);
            return self.wait_for_data(group, is_own, cluster);
        }

        let own = &group.placement.devices[group.placement.index_of(&self.device).unwrap()];
        if let Some(&n_images) = own.slices.first()
            && n_images > BATCH_PER_RANK
            && cluster.small.contains(&self.device)
        {
            return vec![
                DeviceEvent::OutOfMemory { n_images },
                self.leave(cluster, Some("no memory".to_owned())),
            ];
        }
        self.commit(group, at, cluster)
    }

    /// Commits the step after `at`, unless its check fails.
    fn commit(&mut self, group: GroupSpec, at: u64, cluster: &mut Cluster) -> Vec<DeviceEvent> {
        let last = cluster.last_step(&group);
        let shared = cluster.groups.entry(self.generation).or_default();
        if cluster.is_diverged && !shared.outcomes.contains_key(&at) {
            shared.agreed = Some((at, StopRequest::Stop));
            self.stage = Stage::Stepping { group };
            return vec![DeviceEvent::NotFinite {
                step: Step(at + 1),
                reason: Some("the loss is not finite".to_owned()),
                is_skipped: false,
            }];
        }

        let compute = || {
            cluster
                .arithmetic
                .step(&group.placement, at + 1, at + 1 == last, &shared.spoilers)
        };
        let outcome = shared.outcomes.entry(at).or_insert_with(compute).clone();
        if let Some(mismatch) = outcome.mismatch {
            let reason = Some(mismatch.to_string());
            return vec![DeviceEvent::Mismatch(mismatch), self.leave(cluster, reason)];
        }
        shared.spoilers.extend(outcome.spoilers.iter().cloned());
        self.spoilers = outcome.spoilers;
        shared.at.insert(self.device.clone(), at + 1);
        let is_last = members(&group)
            .iter()
            .all(|device| shared.at.get(device) > Some(&at));
        cluster.n_done += u64::from(is_last);
        self.state = Some(at + 1);
        let needs_fallback = outcome.check.is_some() && cluster.arithmetic.verify_every > 1;
        let mut report = StepReport {
            check: outcome.check,
            measures: cluster.measure(at + 1),
            ..cluster.timed_report(&group, &self.device, at + 1)
        };
        if cluster.is_timed {
            let elapsed = cluster.now - std::mem::replace(&mut self.stepped_at, cluster.now);
            report.duration = Duration::from_millis(elapsed);
            report.data_wait = Duration::from_millis(elapsed.saturating_sub(2 * STEP_TIME));
        }
        self.unsaved += report.duration;

        let n_epochs = if cluster.is_timed { 10 } else { 1 };
        let ends_epoch = (at + 1).is_multiple_of(n_epochs * CHECKPOINT_EVERY) && !cluster.is_large;
        let is_due_by_time = group.is_left_alone && self.unsaved + report.duration >= ALONE_INTERVAL;
        let mut event = vec![DeviceEvent::Stepped(report)];
        event.extend(self.evaluation(&group, Step(at + 1), cluster));
        if ends_epoch || needs_fallback || is_due_by_time {
            self.unsaved = Duration::ZERO;
            event.extend(self.checkpoint(&group, at + 1, cluster));
        }
        self.stage = Stage::Stepping { group };
        event
    }

    fn wait_for_data(&mut self, group: GroupSpec, is_own: bool, cluster: &mut Cluster) -> Vec<DeviceEvent> {
        let stop_request = group.stop_request;
        self.stage = Stage::Stepping { group };
        if !is_own {
            return Vec::new();
        }
        let reason = Some("no data".to_owned());
        if stop_request > StopRequest::Continue {
            return vec![self.leave(cluster, reason)];
        }
        let is_news = !std::mem::replace(&mut self.lacks_data, true);
        is_news
            .then_some(DeviceEvent::DataAway { reason })
            .into_iter()
            .collect()
    }

    /// Stops after the agreed step. Every device waits for a required checkpoint before it leaves.
    fn end(&mut self, group: GroupSpec, at: u64, cluster: &mut Cluster) -> Vec<DeviceEvent> {
        let shared = cluster.groups.entry(self.generation).or_default();
        let (broken, agreed) = (shared.broken, shared.agreed);
        let step = Step(at);
        let last = cluster.last_step(&group);
        if at < last && agreed.is_some_and(|(_, stop_request)| stop_request == StopRequest::Quiesce) {
            return vec![DeviceEvent::Quiesced { step, broken: None }];
        }
        let mut event = Vec::new();
        if self.retry_at <= cluster.now {
            self.retry_at = cluster.now + RETRY_DELAY;
            event.extend(self.checkpoint(&group, at, cluster));
        }
        // A first device with a spool believes its daemon, also if the core did not want the checkpoint.
        if !cluster.storage.delivered.contains(&(self.generation, at)) {
            let broken = broken || cluster.storage.undeliverable.contains(&(self.generation, at));
            self.stage = Stage::Stepping { group };
            if broken {
                event.push(self.leave(cluster, Some("a peer is gone".to_owned())));
            }
            return event;
        }
        self.stage = Stage::Done;
        let state_digest = digest(at, &self.spoilers);
        event.push(if at == last {
            DeviceEvent::Finished { step, state_digest }
        } else {
            DeviceEvent::Stopped { step }
        });
        event
    }

    /// A run that measures its features also evaluates its first and its last state.
    fn evaluation(&self, group: &GroupSpec, step: Step, cluster: &Cluster) -> Option<DeviceEvent> {
        let is_due = cluster.measure_every > 0 && [0, cluster.last_step(group)].contains(&step.0);
        let evaluation = EvaluationLine {
            step,
            n_memory: 24,
            seconds: 1.0,
            ..EvaluationLine::new(
                Method::Knn,
                Counts {
                    n_classified: 10,
                    n_correct: 5,
                    n_correct5: 9,
                },
            )
        };
        (is_due && group.placement.first() == Some(&self.device)).then_some(DeviceEvent::Evaluated {
            line: Box::new(evaluation),
        })
    }

    fn checkpoint(&self, group: &GroupSpec, at: u64, cluster: &mut Cluster) -> Option<DeviceEvent> {
        if group.placement.first() != Some(&self.device) {
            return None;
        }
        cluster
            .storage
            .write(&self.device.machine, self.generation, at, &self.spoilers)
    }
}

fn report(step: u64, world: u32) -> StepReport {
    StepReport {
        step: Step(step),
        loss: 1.0 / step as f64,
        loss_by_rank: vec![1.0; world as usize],
        gradient_norm: 1.0,
        duration: Duration::from_millis(100),
        data_wait: Duration::from_millis(1),
        ..StepReport::default()
    }
}

fn measures_with(rank: f64) -> Measures {
    Measures::from([
        (EFFECTIVE_RANK.to_owned(), rank),
        (FEATURE_SPREAD.to_owned(), 0.5),
    ])
}

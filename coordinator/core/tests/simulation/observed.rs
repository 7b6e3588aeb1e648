//! Observations from inputs and effects, independent of the core, so that the invariants need not trust it.

mod health;
mod schedule;
mod stored;
mod suspects;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use m2t_common::protocol::machine::{Assignment, FromMachine, ToMachine, Work};
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::status::Status;
use m2t_common::recipe::TrainingPlan;
use m2t_common::recipe::sampler::DistributedSampler;
use m2t_common::records::journal::RulingKind;
use m2t_common::records::ledger::{RunLedger, UnloggedSteps};
use m2t_common::{DeviceId, DeviceIndex, Generation, MachineName, Placement, Step, Timestamp};
use m2t_coordinator_core::{Effect, Input, JournalRecord, Notice, RequestId, StreamId};

use crate::machine::DEVICES;
use health::Health;
use schedule::Schedules;
use stored::Stored;
use suspects::Suspects;

#[derive(Clone, Copy, Debug)]
pub(crate) enum Event<'a> {
    /// A coordinator starts with these records and the last step of the metrics.
    Started {
        journal: &'a [JournalRecord],
        metrics: Step,
    },
    /// A device begins to compute wrongly.
    WentWrong(&'a DeviceId),
    /// A trainer begins a generation from its first state.
    Joined(&'a DeviceId, Generation),
    /// A whole checkpoint, which this generation of the run wrote, is set aside.
    Discarded(Step, Generation),
    /// A daemon offers a whole checkpoint that an earlier one has left in its spool.
    Leftover(Generation, Step),
    /// The journal took a record.
    Durable(&'a JournalRecord),
    /// An input, before the core handles it.
    Input(&'a Input),
    /// The effects of an input, before any is carried out.
    Handled(Handled<'a>),
    /// An effect, before it is carried out.
    Effect(&'a Effect),
    /// The state after all effects of an input.
    Settled(Settled<'a>),
    /// The run has finished after all faults were repaired.
    Over(Over<'a>),
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Handled<'a> {
    pub(crate) now: Timestamp,
    pub(crate) input: &'a Input,
    pub(crate) effects: &'a [Effect],
    /// Next deadline before the input; `after` is the one after it.
    pub(crate) before: Option<Timestamp>,
    pub(crate) after: Option<Timestamp>,
}

/// State of the core after an input, and of a core rebuilt from the journal.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Settled<'a> {
    pub(crate) status: &'a Status,
    pub(crate) reloaded: &'a Status,
    /// When the next tick is due.
    pub(crate) deadline: Option<Timestamp>,
    /// Ledger of the rebuilt core; `None` if the journal has not grown.
    pub(crate) account: Option<&'a RunLedger>,
    /// Steps of the checkpoints on disk.
    pub(crate) disk: &'a BTreeSet<u64>,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Over<'a> {
    pub(crate) account: &'a RunLedger,
    /// Steps of the checkpoints on disk that this run wrote. A user may copy others there at any time.
    pub(crate) disk: &'a BTreeSet<u64>,
}

#[derive(Debug)]
pub(crate) struct Observed {
    /// Maps steps to positions in the data set.
    pub(crate) shards: DistributedSampler,
    pub(crate) schedules: Schedules,
    /// Fewest devices that continue the run.
    pub(crate) min_devices: usize,
    pub(crate) placements: BTreeMap<Generation, Placement>,
    /// The newest generation that a restarted coordinator would know.
    pub(crate) durable: Generation,
    /// Checkpoints in the journal.
    pub(crate) checkpoints: BTreeSet<CheckpointName>,
    pub(crate) stored: Stored,
    /// The newest step from a spool that nothing has cast doubt on since.
    pub(crate) offered: Step,
    pub(crate) health: Health,
    pub(crate) suspects: Suspects,
    /// Last step that counts, according to the journal.
    pub(crate) counted: Step,
    /// Last step in the metrics.
    pub(crate) metrics: Step,
    pub(crate) unlogged: UnloggedSteps,
    /// The newest generation when steps were last undone or restored.
    pub(crate) rolled_back: Generation,
    /// Whether the run is elastic, or its schedule was stretched.
    pub(crate) may_repeat_differently: bool,
    pub(crate) paused: bool,
    /// Time of this generation's steps since the newest checkpoint, or since the last attempt at one.
    pub(crate) unsaved: Duration,
    /// Machines with a device that was left out for its speed.
    pub(crate) standing_by: BTreeSet<MachineName>,
    pub(crate) set_aside: BTreeSet<MachineName>,
    /// Open streams, and the machine at the other end.
    pub(crate) streams: BTreeMap<StreamId, MachineName>,
    /// Devices that reported a state which they keep, with its step, as long as it is not lost.
    pub(crate) survivors: BTreeMap<DeviceId, Step>,
    /// Machines that the coordinator has called cut off.
    pub(crate) cut_off: BTreeSet<MachineName>,
    /// Devices that cannot read their data.
    pub(crate) without_data: BTreeSet<DeviceId>,
    /// The last state that each device reported, even if it was lost later.
    pub(crate) said: BTreeMap<DeviceId, Step>,
    /// The newest generation that each device was told to join.
    joined: BTreeMap<DeviceId, Generation>,
    /// Devices whose trainers failed since the last committed step.
    failed: BTreeSet<DeviceId>,
    /// Commands without a reply, each with the number of its record; 0 without one.
    pub(crate) asked: BTreeMap<RequestId, u64>,
    pub(crate) n_durable_records: u64,
    pub(crate) is_disk_failing: bool,
    n_records: u64,
    /// Whether the input is a dismissal. Other causes write its record too, and no reply waits for that.
    is_dismissing: bool,
    /// Whether the last input was a command. A measurement journals deadlines, too.
    is_commanded: bool,
    /// Whether no device keeps the state of the newest generation, according to the journal.
    ended: bool,
}

impl Observed {
    pub(crate) fn new(plan: TrainingPlan, min_devices: usize) -> Self {
        Self {
            shards: plan.sampler,
            schedules: Schedules::new(plan.schedule),
            min_devices,
            placements: BTreeMap::new(),
            durable: Generation(0),
            checkpoints: BTreeSet::new(),
            stored: Stored::default(),
            offered: Step(0),
            health: Health::default(),
            suspects: Suspects::default(),
            counted: Step(0),
            metrics: Step(0),
            unlogged: UnloggedSteps::default(),
            rolled_back: Generation(0),
            may_repeat_differently: false,
            paused: false,
            unsaved: Duration::ZERO,
            standing_by: BTreeSet::new(),
            set_aside: BTreeSet::new(),
            streams: BTreeMap::new(),
            survivors: BTreeMap::new(),
            cut_off: BTreeSet::new(),
            without_data: BTreeSet::new(),
            said: BTreeMap::new(),
            joined: BTreeMap::new(),
            failed: BTreeSet::new(),
            asked: BTreeMap::new(),
            n_durable_records: 0,
            is_disk_failing: false,
            n_records: 0,
            is_dismissing: false,
            is_commanded: false,
            ended: true,
        }
    }

    pub(crate) fn newest_generation(&self) -> Generation {
        self.placements.keys().next_back().copied().unwrap_or_default()
    }

    /// Step of the newest checkpoint in the journal.
    pub(crate) fn on_disk(&self) -> Step {
        self.checkpoints.last().map_or(Step(0), CheckpointName::step)
    }

    pub(crate) fn has_set_aside(&self, placement: &Placement) -> bool {
        let mut machines = placement.devices.iter().map(|placed| &placed.device.machine);
        machines.any(|machine| self.set_aside.contains(machine))
    }

    pub(crate) fn healthy_devices(&self) -> Vec<DeviceId> {
        let machines = self
            .streams
            .values()
            .filter(|machine| !self.set_aside.contains(*machine) && !self.stored.has_other_versions(machine));
        let devices = machines.flat_map(|machine| {
            (0..DEVICES as u32).map(|index| DeviceId {
                machine: machine.clone(),
                index: DeviceIndex(index),
            })
        });
        devices.filter(|device| !self.failed.contains(device)).collect()
    }

    fn fold_risk(&mut self, event: &Event<'_>) {
        let Event::Effect(effect) = event else {
            return;
        };
        match effect {
            Effect::WriteMetrics(step) => self.unsaved += step.report.duration,
            Effect::Persist(JournalRecord::Checkpoint(_) | JournalRecord::Generation { .. })
            | Effect::Notify {
                notice: Notice::CheckpointFailed { .. },
                ..
            } => self.unsaved = Duration::ZERO,
            Effect::Notify {
                notice: Notice::Rebalanced { standing_by, .. },
                ..
            } => {
                self.standing_by
                    .extend(standing_by.iter().map(|device| device.machine.clone()));
            }
            _ => {}
        }
    }

    pub(crate) fn fold(&mut self, event: &Event<'_>) {
        self.stored.fold(event, &self.streams);
        self.fold_risk(event);
        self.health.fold(event);
        match event {
            Event::Started { journal, metrics } => {
                let plan = TrainingPlan {
                    sampler: self.shards,
                    schedule: self.schedules.planned.clone(),
                };
                let mut known = Self::new(plan, self.min_devices);
                known.schedules.sent = std::mem::take(&mut self.schedules.sent);
                known.health.pause_limit = self.health.pause_limit;
                known.suspects.verify_every = self.suspects.verify_every;
                known.suspects.ever_wrong = std::mem::take(&mut self.suspects.ever_wrong);
                *self = Self {
                    stored: std::mem::take(&mut self.stored),
                    metrics: *metrics,
                    ..known
                };
                for record in *journal {
                    self.fold_record(record);
                }
                self.durable = self.newest_generation();
            }
            Event::Durable(record) => {
                if let JournalRecord::Generation { generation, .. } = record {
                    self.durable = *generation;
                }
                self.n_durable_records += 1;
            }
            Event::WentWrong(device) => drop(self.suspects.ever_wrong.insert((*device).clone())),
            Event::Leftover(generation, step) => {
                let is_sound = self.suspects.ever_wrong.is_empty() && self.rolled_back < *generation;
                if is_sound && !self.may_repeat_differently {
                    self.offered = self.offered.max(*step);
                }
            }
            Event::Input(input) => self.fold_input(input),
            Event::Effect(effect) => self.fold_effect(effect),
            Event::Handled(_)
            | Event::Settled(_)
            | Event::Over(_)
            | Event::Joined(..)
            | Event::Discarded(..) => {}
        }
    }

    fn fold_input(&mut self, input: &Input) {
        self.is_dismissing = false;
        self.is_commanded = matches!(input, Input::Command { .. });
        match input {
            Input::StreamEnded { stream } => self.gone(*stream),
            Input::Command { request, command } => {
                self.asked.insert(*request, 0);
                self.is_dismissing = matches!(command, OperatorCommand::Dismiss(_));
            }
            Input::CheckpointBroken { .. } => self.offered = Step(0),
            Input::Backlog(backlog) => self.is_disk_failing = backlog.is_some(),
            Input::Message { stream, message } => match message {
                FromMachine::Hello(hello) => {
                    self.streams.insert(*stream, hello.machine.clone());
                }
                FromMachine::DeviceEvent {
                    generation,
                    device,
                    event,
                } => {
                    if let Some(machine) = self.streams.get(stream).cloned() {
                        let index = *device;
                        self.fold_news(DeviceId { machine, index }, *generation, event);
                    }
                }
                _ => {}
            },
            _ => {}
        }
    }

    fn fold_news(&mut self, device: DeviceId, generation: Generation, event: &DeviceEvent) {
        let is_newest = self
            .joined
            .get(&device)
            .is_none_or(|joined| generation >= *joined);
        let newest = self.placements.last_key_value();
        let is_member = newest.is_some_and(|(newest, placement)| {
            *newest == self.durable && placement.index_of(&device).is_some()
        });
        match event {
            DeviceEvent::DataAway { reason: Some(_) }
                if generation == self.newest_generation() && !self.ended =>
            {
                self.without_data.insert(device);
            }
            DeviceEvent::DataAway { .. } | DeviceEvent::Stepped(_) => drop(self.without_data.remove(&device)),
            DeviceEvent::Quiesced { step, .. } if is_newest => {
                // Steps beyond the metrics were discarded while this device could not be reached.
                let is_useful = is_member || *step <= self.metrics;
                if is_useful && !self.ended && self.suspects.is_trusted(&device) {
                    self.survivors.insert(device.clone(), *step);
                }
                self.said.insert(device, *step);
            }
            DeviceEvent::Mismatch(mismatch) => self.suspects.hear(mismatch),
            DeviceEvent::Standby => {
                self.survivors.remove(&device);
            }
            DeviceEvent::Failed { .. } => {
                self.survivors.remove(&device);
                self.failed.insert(device);
            }
            // The state of that step is on disk, even if the report of the checkpoint was lost.
            DeviceEvent::Stopped { step } | DeviceEvent::Finished { step, .. } => {
                self.survivors.retain(|_, held| *held > *step);
            }
            _ => {}
        }
    }

    fn gone(&mut self, stream: StreamId) {
        self.streams.remove(&stream);
        let streams = &self.streams;
        let is_here = |device: &DeviceId| streams.values().any(|machine| *machine == device.machine);
        self.survivors.retain(|device, _| is_here(device));
        self.without_data.retain(is_here);
    }

    fn fold_effect(&mut self, effect: &Effect) {
        match effect {
            Effect::Persist(record) => {
                self.n_records += 1;
                if std::mem::take(&mut self.is_dismissing)
                    || (is_order(record) && std::mem::take(&mut self.is_commanded))
                {
                    // A start readmits machines without a command.
                    if let Some(mut command) = self.asked.last_entry() {
                        command.insert(self.n_records);
                    }
                }
                self.fold_record(record);
                if let JournalRecord::Restored { .. } = record {
                    self.metrics = self.counted;
                }
            }
            Effect::Reply { request, .. } => drop(self.asked.remove(request)),
            Effect::Close { stream } => self.gone(*stream),
            Effect::Send {
                stream,
                message: ToMachine::Assign(assignment),
            } => self.fold_assignment(*stream, assignment),
            Effect::Notify {
                notice: Notice::CutOff { machine, .. },
                ..
            } => {
                self.cut_off.insert(machine.clone());
            }
            Effect::Notify {
                notice: Notice::BackInReach { machine },
                ..
            } => {
                self.cut_off.remove(machine);
            }
            Effect::WriteMetrics(step) => {
                self.metrics = step.report.step;
                self.failed.clear();
            }
            Effect::TruncateAfter { after } => {
                self.metrics = self.metrics.min(*after);
                self.without_data.clear();
            }
            _ => {}
        }
    }

    /// A trainer gives up its state when it joins another generation, or ends.
    fn fold_assignment(&mut self, stream: StreamId, assignment: &Assignment) {
        self.schedules.fold(assignment);
        let Some(machine) = self.streams.get(&stream) else {
            return;
        };
        match &assignment.work {
            Work::Idle => self.survivors.retain(|device, _| device.machine != *machine),
            Work::Train(group) => {
                for placed in group.placement.of_machine(machine) {
                    let before = self.joined.insert(placed.device.clone(), assignment.generation);
                    if before != Some(assignment.generation) {
                        self.survivors.remove(&placed.device);
                        self.said.remove(&placed.device);
                    }
                }
            }
            Work::StandBy | Work::Quiesce { .. } => {}
        }
    }

    fn continue_from(&mut self, step: Step) {
        self.counted = step;
        self.offered = Step(0);
        self.rolled_back = self.newest_generation();
        self.suspects.settle(step, &self.placements);
        self.fold_record(&JournalRecord::Ended);
    }

    fn fold_record(&mut self, record: &JournalRecord) {
        match record {
            JournalRecord::Generation {
                generation,
                placement,
                start_from,
                last_step,
                ..
            } => {
                self.may_repeat_differently |= last_step.is_some();
                self.placements.insert(*generation, placement.clone());
                self.counted = self.counted.min(start_from.step());
                self.suspects.begin(placement, start_from);
                self.ended = false;
            }
            JournalRecord::Checkpoint(report) => {
                self.checkpoints.insert(report.name.clone());
            }
            JournalRecord::Ended | JournalRecord::Extended { .. } => {
                self.ended = true;
                self.survivors.clear();
            }
            JournalRecord::CheckpointDropped { name, .. } => {
                self.checkpoints.remove(name);
            }
            JournalRecord::Committed { upto } => self.counted = *upto,
            JournalRecord::SetAside { machine, .. } => {
                self.set_aside.insert(machine.clone());
            }
            JournalRecord::Readmitted { machine } => {
                self.set_aside.remove(machine);
            }
            JournalRecord::Paused | JournalRecord::PausedBy { .. } | JournalRecord::NoMajority { .. } => {
                self.paused = true;
            }
            JournalRecord::Resumed => {
                self.paused = false;
                self.without_data.clear();
            }
            JournalRecord::ResumedFrom { .. } => {
                self.suspects.is_asked = true;
                self.fold_record(&JournalRecord::Resumed);
            }
            JournalRecord::Ruled(ruling) => {
                self.suspects.rule(ruling);
                self.survivors
                    .retain(|device, _| self.suspects.is_trusted(device));
                self.paused |= matches!(
                    ruling.kind,
                    RulingKind::Fault {
                        is_undecided: true,
                        ..
                    }
                );
            }
            JournalRecord::WentBack { to, .. } => {
                if self.on_disk() > *to {
                    self.suspects.undone_after = *to;
                }
                self.checkpoints.retain(|name| name.step() <= *to);
                self.continue_from(*to);
            }
            JournalRecord::Restored { checkpoints } => {
                self.checkpoints
                    .retain(|name| name.step() <= self.suspects.undone_after);
                self.checkpoints
                    .extend(checkpoints.iter().map(|report| report.name.clone()));
                self.suspects.undone_after = self.on_disk();
                self.continue_from(self.on_disk());
            }
            JournalRecord::Acquitted { device } => drop(self.suspects.quarantined.remove(device)),
            JournalRecord::Outdated { device } => {
                self.suspects.outdated.insert(device.clone());
                self.survivors.remove(device);
            }
            JournalRecord::Unlogged(gap) => drop(self.unlogged.0.insert(*gap)),
            JournalRecord::Elastic => self.may_repeat_differently = true,
            JournalRecord::Renewed => self.suspects.renew(self.placements.values().next_back()),
            JournalRecord::Run { .. }
            | JournalRecord::Spooled
            | JournalRecord::Speeds { .. }
            | JournalRecord::Deadline { .. }
            | JournalRecord::DeadlineRemoved
            | JournalRecord::Verified { .. }
            | JournalRecord::InitialWeights(_)
            | JournalRecord::Branched(_)
            | JournalRecord::StartCopied
            | JournalRecord::Rebuilt { .. }
            | JournalRecord::Data(_)
            | JournalRecord::Versions(_)
            | JournalRecord::WriterFailed { .. }
            | JournalRecord::Replaced(_)
            | JournalRecord::Skipped { .. }
            | JournalRecord::Roster(_)
            | JournalRecord::Chained { .. }
            | JournalRecord::Sealed { .. }
            | JournalRecord::InstructionSet { .. }
            | JournalRecord::Libtorch { .. }
            | JournalRecord::Finished { .. } => {}
            JournalRecord::StatesAgreed { .. } | JournalRecord::StatesDiffered { .. } => {}
        }
    }
}

/// Whether a record holds the command of an operator.
pub(crate) fn is_order(record: &JournalRecord) -> bool {
    matches!(
        record,
        JournalRecord::Paused
            | JournalRecord::Elastic
            | JournalRecord::Deadline { .. }
            | JournalRecord::DeadlineRemoved
            | JournalRecord::Resumed
            | JournalRecord::ResumedFrom { .. }
            | JournalRecord::Readmitted { .. }
    )
}

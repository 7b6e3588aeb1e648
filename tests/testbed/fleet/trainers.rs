//! The trainers of all simulated machines. They have the fake trainer's states, losses and checkpoints, and step together.

use std::collections::BTreeMap;
use std::time::Duration;

use m2t_common::protocol::machine::{StateSource, StopRequest};
use m2t_common::protocol::report::{DeviceEvent, Rendezvous, StepReport};
use m2t_common::protocol::trainer::{FromTrainer, GenerationConfig, ToTrainer};
use m2t_common::{Generation, Step};
use m2t_worker::daemon::Events;
use m2t_worker::supervisor::{ExitKind, Input, TrainerEvent, TrainerKey};
use tokio::sync::mpsc::UnboundedReceiver;
use tokio::time::{Instant, sleep_until};

use crate::fake::{State, checkpoint, load, losses};

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct TrainerId {
    pub(super) machine: usize,
    pub(super) key: TrainerKey,
}

pub(super) enum Order {
    Line(TrainerId, ToTrainer),
    End(TrainerId),
    Lose { machine: usize },
    SlowDown { machine: usize, factor: f64 },
    TrainUntil(Step),
}

pub(super) struct Trainers {
    inboxes: Vec<Events>,
    trainers: BTreeMap<TrainerId, Trainer>,
    /// `None` between generations.
    group: Option<Group>,
    /// The time that each machine needs for a rank.
    rank_durations: Vec<Duration>,
    until: Step,
}

#[derive(Clone, Copy, Default)]
struct Trainer {
    generation: Generation,
    state: Option<(Step, State)>,
    /// Whether the generation starts from its state.
    is_donor: bool,
    load: f64,
}

struct Group {
    /// That of the first device.
    config: Box<GenerationConfig>,
    first: TrainerId,
    members: Vec<TrainerId>,
    stop_request: StopRequest,
    /// `None` until all members have joined.
    state: Option<(Step, State)>,
    stepped_at: Instant,
    /// The slowest member's time for the current step.
    step_duration: Duration,
}

impl Trainers {
    pub(super) fn new(inboxes: Vec<Events>, step_duration: Duration) -> Self {
        Self {
            rank_durations: vec![step_duration; inboxes.len()],
            inboxes,
            trainers: BTreeMap::new(),
            group: None,
            until: Step(0),
        }
    }

    pub(super) async fn run(mut self, mut orders: UnboundedReceiver<Order>) {
        loop {
            let boundary = self.next_boundary();
            tokio::select! {
                biased;
                Some(order) = orders.recv() => self.obey(order),
                () = sleep_until(boundary.unwrap_or_else(Instant::now)), if boundary.is_some() => self.cross_boundary(),
                else => return,
            }
        }
    }

    fn next_boundary(&self) -> Option<Instant> {
        let group = self.group.as_ref()?;
        let (step, _) = group.state?;
        let is_held = step >= self.until && group.stop_request == StopRequest::Continue;
        (!is_held).then(|| group.stepped_at + group.step_duration)
    }

    fn obey(&mut self, order: Order) {
        match order {
            Order::Line(id, line) => self.read(id, line),
            Order::End(id) => self.exit(id),
            Order::TrainUntil(step) => self.until = step,
            Order::SlowDown { machine, factor } => {
                self.rank_durations[machine] = self.rank_durations[machine].mul_f64(factor);
            }
            Order::Lose { machine } => {
                self.trainers.retain(|id, _| id.machine != machine);
                let has_member = |group: &mut Group| group.members.iter().any(|id| id.machine == machine);
                for id in self
                    .group
                    .take_if(has_member)
                    .into_iter()
                    .flat_map(|group| group.members)
                {
                    self.report_state(id, Some("a peer closed its connection".to_owned()));
                }
            }
        }
    }

    fn read(&mut self, id: TrainerId, line: ToTrainer) {
        let trainer = self.trainers.entry(id).or_default();
        let current = self.group.as_ref().map(|group| group.config.generation);
        match line {
            ToTrainer::Prepare(_) => self.say(id, DeviceEvent::Standby),
            ToTrainer::Start(config) => {
                trainer.generation = config.generation;
                trainer.load = load(&config);
                trainer.is_donor = matches!(&config.start_from, StateSource::Peer { device, .. } if *device == config.device);
                if config.placement.first() == Some(&config.device) {
                    self.open_group(id, config);
                }
            }
            ToTrainer::Join { generation, .. } if current == Some(generation) => self.join(id),
            ToTrainer::RequestStop {
                generation,
                stop_request,
            } => {
                if let Some(group) = self.group.as_mut().filter(|_| current == Some(generation)) {
                    group.stop_request = group.stop_request.max(stop_request);
                }
            }
            ToTrainer::Quiesce { generation } => {
                self.group.take_if(|_| current == Some(generation));
                self.report_state(id, None);
            }
            ToTrainer::Join { .. } | ToTrainer::Delivered { .. } => {}
        }
    }

    fn open_group(&mut self, first: TrainerId, config: Box<GenerationConfig>) {
        self.group = Some(Group {
            config,
            first,
            members: Vec::new(),
            stop_request: StopRequest::Continue,
            state: None,
            stepped_at: Instant::now(),
            step_duration: Duration::ZERO,
        });
        let rendezvous = Rendezvous(b"simulated".to_vec());
        self.say(first, DeviceEvent::Rendezvous { rendezvous });
    }

    fn join(&mut self, id: TrainerId) {
        let Some(mut group) = self.group.take() else {
            return;
        };
        group.members.push(id);
        if group.members.len() == group.config.placement.devices.len() {
            let mut members = group.members.iter().filter_map(|id| self.trainers.get(id));
            let of_donor = members
                .find(|trainer| trainer.is_donor)
                .and_then(|donor| donor.state);
            let loaded = checkpoint::start_state(&group.config).expect("the checkpoint can be read");
            let (step, state) = loaded.or(of_donor).expect("the donor has a state");
            self.set_state(&mut group, step, state);
            self.say_all(&group, &DeviceEvent::Ready { step });
        }
        self.group = Some(group);
    }

    fn cross_boundary(&mut self) {
        let mut group = self.group.take().expect("only a group has a boundary");
        let (step, state) = group.state.expect("the group trains");
        match group.stop_request {
            StopRequest::Continue => {}
            StopRequest::Quiesce => {
                return self.say_all(&group, &DeviceEvent::Quiesced { step, broken: None });
            }
            StopRequest::Stop => return self.end(&group, &DeviceEvent::Stopped { step }),
        }
        let state = state.after(step);
        let report = Self::report(&group, step, &state);
        let step = report.step;
        self.set_state(&mut group, step, state);
        for &id in &group.members {
            let own = StepReport {
                peer_wait: Some(report.duration.saturating_sub(self.own_time(id))),
                ..report.clone()
            };
            self.say(id, DeviceEvent::Stepped(own));
        }

        let plan = group
            .config
            .recipe
            .plan(group.config.n_samples)
            .expect("the run has begun");
        if step.0 == plan.schedule.total_steps {
            let state_digest = state.digest();
            return self.end(&group, &DeviceEvent::Finished { step, state_digest });
        }
        if plan.sampler.step_in_epoch(step) == 0 {
            self.write_checkpoint(&group);
        }
        self.group = Some(group);
    }

    fn own_time(&self, id: TrainerId) -> Duration {
        let load = self.trainers.get(&id).map_or(0.0, |trainer| trainer.load);
        self.rank_durations[id.machine].mul_f64(load)
    }

    fn report(group: &Group, taken: Step, after: &State) -> StepReport {
        let config = &group.config;
        let (loss_by_rank, loss) = losses(taken, config.recipe.training.world);
        StepReport {
            step: taken.next(),
            loss,
            loss_by_rank,
            gradient_norm: 1.0,
            duration: group.step_duration,
            data_wait: group.step_duration / 200,
            state_digest: config
                .recipe
                .is_desync_check(taken.next())
                .then(|| after.digest()),
            ..StepReport::default()
        }
    }

    fn set_state(&mut self, group: &mut Group, step: Step, state: State) {
        group.state = Some((step, state));
        group.stepped_at = Instant::now();
        let times = group.members.iter().map(|id| self.own_time(*id));
        group.step_duration = times.max().unwrap_or_default();

        for id in &group.members {
            self.trainers.entry(*id).or_default().state = group.state;
        }
    }

    fn write_checkpoint(&self, group: &Group) {
        let (step, state) = group.state.expect("the group trains");
        let report =
            checkpoint::write(&group.config, step, &state, 0).expect("the output folder can be written");
        self.say(group.first, DeviceEvent::Checkpointed(report));
    }

    fn end(&mut self, group: &Group, last_event: &DeviceEvent) {
        self.write_checkpoint(group);
        self.say_all(group, last_event);
        group.members.iter().for_each(|id| self.exit(*id));
    }

    fn exit(&mut self, id: TrainerId) {
        self.trainers.remove(&id);
        let exited = TrainerEvent::Exited {
            how: "the simulated trainer exited".to_owned(),
            kind: ExitKind::Plain,
        };
        self.inboxes[id.machine].send(Input::Trainer(id.key, exited));
    }

    fn report_state(&self, id: TrainerId, broken: Option<String>) {
        let state = self.trainers.get(&id).and_then(|trainer| trainer.state);
        self.say(
            id,
            state.map_or(DeviceEvent::Standby, |(step, _)| DeviceEvent::Quiesced {
                step,
                broken,
            }),
        );
    }

    fn say_all(&self, group: &Group, event: &DeviceEvent) {
        group.members.iter().for_each(|id| self.say(*id, event.clone()));
    }

    fn say(&self, id: TrainerId, event: DeviceEvent) {
        if let Some(&Trainer { generation, .. }) = self.trainers.get(&id) {
            let message = TrainerEvent::Message(FromTrainer { generation, event });
            self.inboxes[id.machine].send(Input::Trainer(id.key, message));
        }
    }
}

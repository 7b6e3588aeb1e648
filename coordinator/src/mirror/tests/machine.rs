//! A machine with one device, whose checkpoints wait in a spool. Its state is a hash of all steps and their schedules.

use std::collections::VecDeque;
use std::fs;
use std::path::Path;
use std::time::Duration;

use m2t_common::protocol::machine::{
    Assignment, DatasetInfo, DeviceInfo, FromMachine, Hello, StateSource, StopRequest, ToMachine, Welcome,
    Work,
};
use m2t_common::protocol::manifest::{CheckpointName, FORMAT, FileEntry, Manifest, STATE_FILE};
use m2t_common::protocol::report::{CheckpointCost, CheckpointReport, DeviceEvent, Rendezvous, StepReport};
use m2t_common::quality::evaluation::{Counts, EvaluationLine, Method};
use m2t_common::{DeviceIndex, Generation, Recipe, Step};
use m2t_run_files::checkpoints::{CheckpointFolder, VerifyDepth};

use crate::mirror::head::hash;

pub(super) const N_SAMPLES: u64 = 1000;
const CHECKPOINT_EVERY: u64 = 2;
/// The only state that is evaluated, so that the run keeps its checkpoint.
pub(super) const BEST: Step = Step(2);

/// The state after a step. It is also the content of a checkpoint, and its own digest.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct State {
    pub(super) step: Step,
    pub(super) digest: String,
}

pub(super) struct Machine {
    /// Tells the runs of one recipe apart.
    data: &'static str,
    /// Differs between machines, as the hash chains of two runs do.
    step_time: Duration,
    welcome: Option<Welcome>,
    generation: Generation,
    stop_request: StopRequest,
    /// `None` unless it is in a group.
    state: Option<State>,
    /// A checkpoint that is still to be delivered, and its bytes.
    pub(super) spool: Option<(State, Vec<u8>)>,
    pub(super) sent: VecDeque<FromMachine>,
}

impl State {
    pub(super) fn initial(data: &str) -> Self {
        Self {
            step: Step(0),
            digest: hash(data.as_bytes()),
        }
    }

    pub(super) fn next(&self, total_steps: u64) -> Self {
        Self {
            step: Step(self.step.0 + 1),
            digest: hash(format!("{} {total_steps}", self.digest).as_bytes()),
        }
    }

    pub(super) fn write(&self, output: &Path, recipe: &Recipe) -> std::io::Result<()> {
        let draft = CheckpointFolder::of(output).draft("delivered")?;
        fs::write(draft.path().join(STATE_FILE), &self.digest)?;
        draft.commit(&Manifest {
            format: FORMAT,
            step: self.step,
            n_samples: N_SAMPLES,
            recipe_digest: recipe.digest(),
            recipe: recipe.clone(),
            state_digest: self.digest.clone(),
            files: vec![FileEntry {
                name: STATE_FILE.to_owned(),
                size: self.digest.len() as u64,
                blake3: hash(self.digest.as_bytes()),
            }],
            network_digests: None,
            measures: std::collections::BTreeMap::new(),
            chain: None,
            origin: None,
        })
    }
}

impl Machine {
    pub(super) fn new(data: &'static str, instance: u64) -> Self {
        let hello = Hello {
            machine: "a".parse().unwrap(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            instance,
            instruction_set: "AMD AVX2".to_owned(),
            libtorch: String::new(),
            devices: vec![DeviceInfo {
                index: DeviceIndex(0),
                kind: "cpu".to_owned(),
                uuid: None,
                memory: None,
            }],
            network: None,
            address: [127, 0, 0, 1].into(),
            is_address_chosen: false,
            probe_port: 7,
            trainers: Default::default(),
            run: None,
        };
        Self {
            data,
            step_time: Duration::from_millis(100 + instance),
            welcome: None,
            generation: Generation(0),
            stop_request: StopRequest::Continue,
            state: None,
            spool: None,
            sent: [FromMachine::Hello(hello)].into(),
        }
    }

    pub(super) fn receive(&mut self, message: ToMachine) {
        match message {
            ToMachine::Welcome(welcome) => {
                self.welcome = Some(*welcome);
                self.sent.push_back(FromMachine::Ready(DatasetInfo {
                    n_samples: N_SAMPLES,
                    fingerprint: self.data.to_owned(),
                }));
                self.report(DeviceEvent::Standby);
            }
            ToMachine::Assign(assignment) => self.take(assignment),
            _ => {}
        }
    }

    /// Does a step, unless the group is to stop.
    pub(super) fn step(&mut self) {
        let total_steps = self.total_steps();
        let Some(state) = self.state.clone() else { return };
        if self.stop_request != StopRequest::Continue || state.step.0 == total_steps {
            return self.end(state);
        }
        let state = state.next(total_steps);
        self.report(DeviceEvent::Stepped(StepReport {
            step: state.step,
            loss: 1.0,
            loss_by_rank: vec![1.0],
            duration: self.step_time,
            ..StepReport::default()
        }));
        if state.step == BEST {
            self.report(DeviceEvent::Evaluated {
                line: Box::new(EvaluationLine {
                    step: BEST,
                    n_memory: 2,
                    ..EvaluationLine::new(
                        Method::Knn,
                        Counts {
                            n_classified: 2,
                            n_correct: 1,
                            n_correct5: 2,
                        },
                    )
                }),
            });
        }
        if state.step.0.is_multiple_of(CHECKPOINT_EVERY) {
            self.spool = Some((state.clone(), state.digest.clone().into_bytes()));
        }
        self.state = Some(state);
    }

    /// Moves the spool's checkpoint to the output folder, which takes only a whole one.
    pub(super) fn deliver(&mut self) {
        let (Some((state, bytes)), Some(welcome)) = (self.spool.take(), &self.welcome) else {
            return;
        };
        let step = state.step;
        if bytes != state.digest.as_bytes() || state.write(&welcome.output, &welcome.recipe).is_err() {
            let reason = "it was damaged in the spool".to_owned();
            return self.report(DeviceEvent::CheckpointFailed { step, reason });
        }
        self.report(DeviceEvent::Checkpointed(CheckpointReport {
            name: CheckpointName::new(step),
            step,
            state_digest: state.digest,
            is_fallback: false,
            cost: CheckpointCost::default(),
        }));
    }

    /// Loses the state in memory.
    pub(super) fn fail(&mut self, reason: &str) {
        self.state = None;
        let reason = reason.to_owned();
        self.report(DeviceEvent::Failed { reason });
        self.report(DeviceEvent::Standby);
    }

    fn take(&mut self, assignment: Assignment) {
        let Work::Train(group) = assignment.work else {
            if self.state.take().is_some() {
                self.report(DeviceEvent::Standby);
            }
            return;
        };
        self.stop_request = group.stop_request;
        if assignment.generation <= self.generation {
            return;
        }
        self.generation = assignment.generation;
        self.spool = None;
        self.state = self.load(&group.start_from);
        if group.start_digest.is_some()
            && group.start_digest != self.state.as_ref().map(|state| state.digest.clone())
        {
            self.state = None;
        }
        let Some(step) = self.state.as_ref().map(|state| state.step) else {
            return self.fail("the checkpoint is damaged");
        };
        let rendezvous = Rendezvous(b"here".to_vec());
        self.report(DeviceEvent::Rendezvous { rendezvous });
        self.report(DeviceEvent::Ready { step });
    }

    fn load(&self, source: &StateSource) -> Option<State> {
        let StateSource::Checkpoint(name) = source else {
            return (*source == StateSource::Initial).then(|| State::initial(self.data));
        };
        let checkpoints = CheckpointFolder::of(&self.welcome.as_ref()?.output);
        checkpoints.whole(name, VerifyDepth::Bytes).ok()?;
        Some(State {
            step: name.step(),
            digest: fs::read_to_string(checkpoints.path(name).join(STATE_FILE)).ok()?,
        })
    }

    fn end(&mut self, state: State) {
        self.state = None;
        let step = state.step;
        if step > Step(0) {
            self.spool = Some((state.clone(), state.digest.clone().into_bytes()));
            self.deliver();
        }
        if step.0 == self.total_steps() {
            let state_digest = state.digest;
            self.report(DeviceEvent::Finished { step, state_digest });
        } else {
            self.report(DeviceEvent::Stopped { step });
        }
    }

    fn total_steps(&self) -> u64 {
        let plan = self
            .welcome
            .as_ref()
            .map(|welcome| welcome.recipe.plan(N_SAMPLES).unwrap());
        plan.map_or(0, |plan| plan.schedule.total_steps)
    }

    fn report(&mut self, event: DeviceEvent) {
        self.sent.push_back(FromMachine::DeviceEvent {
            generation: self.generation,
            device: DeviceIndex(0),
            event,
        });
    }
}

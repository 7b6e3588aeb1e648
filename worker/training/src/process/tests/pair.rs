//! Two devices that take single steps together, so that a test can step in before any collective operation.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use m2t_common::Rank;
use m2t_common::protocol::machine::StopRequest;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, Gloo, GlooTimeouts, Handle, Operation, Proof, RendezvousStore};
use tch::Tensor;

use super::experiment::Experiment;
use super::run::{Device, End, Run, id};
use crate::training::reduction::StepError;
use crate::training::step::{Committed, Trainer};

const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);
/// It only ends a hang.
const PATIENCE: Duration = Duration::from_secs(120);
const MACHINES: [&str; 2] = ["a", "b"];

/// Runs before a device starts an operation, with the number of that operation in the step. An error breaks the group.
pub(super) type Tap = Box<dyn Fn(usize) -> Result<(), TorchError> + Send + Sync>;

pub(super) struct Pair(Run);

struct Tapped {
    group: Gloo,
    tap: Tap,
    n_started: AtomicUsize,
}

pub(super) fn untapped() -> Tap {
    Box::new(|_| Ok(()))
}

impl Pair {
    /// Takes the run's first step, after which each device has a state and an objective.
    pub(super) fn of(experiment: &Experiment) -> Self {
        // Generated inputs are those of a rank, and a synchronised norm takes all images of a device at once.
        let world = if experiment.is_synchronised() {
            "world=2"
        } else {
            ""
        };
        let mut run = Run::of(&experiment.with(world));
        run.train(&MACHINES, End::Regroup(1));
        Self(run)
    }

    pub(super) fn digests(&self) -> [String; 2] {
        MACHINES.map(|machine| self.0.state(machine).digest().unwrap())
    }

    /// Takes a step on generated inputs, in a new group.
    pub(super) fn step(&mut self, taps: [Tap; 2]) -> [Result<Committed, StepError>; 2] {
        let store = RendezvousStore::open(HERE, PATIENCE).unwrap();
        let invitation = store.invitation().to_string();
        let [first_tap, second_tap] = taps;

        let mut second = self.0.devices.remove(&id("b")).unwrap();
        let results = std::thread::scope(|scope| {
            let of_second = scope.spawn(|| {
                let store = RendezvousStore::join(invitation.parse().unwrap(), PATIENCE).unwrap();
                step(&mut second, Tapped::connect(store, 1, second_tap))
            });
            let of_first = step(self.0.device("a"), Tapped::connect(store, 0, first_tap));
            [of_first, of_second.join().unwrap()]
        });
        self.0.devices.insert(id("b"), second);
        results.map(|(result, _)| result)
    }
}

/// Returns the group too, because its end would break the last operation of the other device.
fn step(device: &mut Device, group: Arc<Tapped>) -> (Result<Committed, StepError>, Arc<Tapped>) {
    let Device { process, config } = device;
    let recipe = &config.recipe;
    let kept = process.run.as_mut().unwrap();
    let objective = kept.objective.as_deref().unwrap();
    let ranks: &[Rank] = &config.placement.devices[group.index()].ranks;
    m2t_torch::set_threads(1);

    let inputs = |_| objective.generated_inputs(recipe, tch::Device::Cpu);
    let batch = Vec::from_iter(ranks.iter().map(inputs));
    let state = kept.state.as_mut().unwrap();
    let mut trainer = Trainer::new(recipe, ranks, state, objective, Arc::clone(&group) as _);
    trainer.classes = vec![vec![1.0; recipe.training.batch_per_rank() as usize]; ranks.len()];

    let schedule = config.plan().unwrap().schedule;
    (trainer.step(&batch, &schedule, StopRequest::Continue), group)
}

impl Tapped {
    fn connect(store: RendezvousStore, index: usize, tap: Tap) -> Arc<Self> {
        let timeouts = GlooTimeouts {
            connecting: PATIENCE,
            operation: PATIENCE,
        };
        Arc::new(Self {
            group: Gloo::connect(store, HERE, (index, 2), timeouts).unwrap(),
            tap,
            n_started: AtomicUsize::new(0),
        })
    }

    fn before_operation(&self) -> Result<(), TorchError> {
        let number = self.n_started.fetch_add(1, Ordering::SeqCst);
        (self.tap)(number).inspect_err(|_| self.abort())
    }
}

impl Collective for Tapped {
    fn size(&self) -> usize {
        self.group.size()
    }

    fn index(&self) -> usize {
        self.group.index()
    }

    fn tensor_device(&self) -> Option<tch::Device> {
        self.group.tensor_device()
    }

    fn start(&self, operation: Operation, tensor: &Tensor) -> Result<Handle, TorchError> {
        self.before_operation()?;
        self.group.start(operation, tensor)
    }

    fn prove(&self) -> Result<Proof, TorchError> {
        self.group.prove()
    }

    fn barrier(&self) -> Result<Handle, TorchError> {
        self.before_operation()?;
        self.group.barrier()
    }

    fn check_health(&self) -> Result<(), TorchError> {
        self.group.check_health()
    }

    fn abort(&self) {
        self.group.abort();
    }
}

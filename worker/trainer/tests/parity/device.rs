//! Runs a case on one device, or on several threads that Gloo connects.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use m2t_common::protocol::machine::StopRequest;
use m2t_common::recipe::{CpuKernels, Dtype, Reduction};
use m2t_encoder::hardware::Hardware;
use m2t_encoder::state::{State, kind};
use m2t_torch::collective::{Collective, Gloo, GlooTimeouts, RendezvousStore, SingleDevice};
use m2t_torch::norm::kernels::Operation;
use m2t_training::process::fused_norms::FusedNorms;
use m2t_training::training::objective::pretraining;
use m2t_training::training::step::{Share, Trainer};
use m2t_weights::state_spec::StateSpec;

use crate::case::{Case, worse};

const PATIENCE: Duration = Duration::from_secs(300);
const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

/// The slices of each device.
pub(crate) type Placement = Vec<Vec<usize>>;

#[derive(Clone, Copy)]
pub(crate) struct Settings {
    pub dtype: Dtype,
    pub reduction: Reduction,
    pub kernels: CpuKernels,
    pub n_steps: usize,
    /// Whether the device of the first slice has three threads, and m2t's kernels.
    pub is_mixed: bool,
}

pub(crate) struct Outcome {
    /// The worst of all steps and of the state.
    pub error: f64,
    pub place: String,
    pub digest: String,
}

impl Settings {
    pub(crate) fn of(case: &Case) -> Self {
        Self {
            dtype: Dtype::Float64,
            reduction: Reduction::Exact,
            kernels: CpuKernels::Libtorch,
            n_steps: case.steps(),
            is_mixed: false,
        }
    }

    pub(crate) fn first_step(case: &Case, dtype: Dtype) -> Self {
        Self {
            dtype,
            n_steps: 1,
            ..Self::of(case)
        }
    }
}

/// Returns one device, one device per slice, and two uneven devices, as far as these differ.
pub(crate) fn placements(case: &Case) -> Vec<Placement> {
    let all = Vec::from_iter(0..case.slices().len());
    let (first, last) = all.split_at(all.len() - 1);
    let mut placements = vec![
        vec![all.clone()],
        all.iter().map(|slice| vec![*slice]).collect(),
        vec![first.to_vec(), last.to_vec()],
    ];

    // Gloo takes no tensors of a GPU.
    let is_gpu = Hardware::of_tests().device().is_cuda();
    placements.truncate(if is_gpu { 1 } else { all.len() });
    placements
}

/// Returns the outcome of each device.
pub(crate) fn run(case: &Case, settings: Settings, placement: &Placement) -> Vec<Outcome> {
    if let [slices] = &placement[..] {
        return vec![train(
            case,
            settings,
            slices,
            &(Arc::new(SingleDevice::default()) as _),
        )];
    }

    let mut stores = vec![RendezvousStore::open(HERE, PATIENCE).unwrap()];
    let invitation = stores[0].invitation();
    stores.extend((1..placement.len()).map(|_| RendezvousStore::join(invitation, PATIENCE).unwrap()));
    let timeouts = GlooTimeouts {
        connecting: PATIENCE,
        operation: PATIENCE,
    };

    thread::scope(|scope| {
        let devices = Vec::from_iter(stores.into_iter().enumerate().map(|(index, store)| {
            scope.spawn(move || {
                let group = Gloo::connect(store, HERE, (index, placement.len()), timeouts).unwrap();
                train(case, settings, &placement[index], &(Arc::new(group) as _))
            })
        }));
        devices.into_iter().map(|device| device.join().unwrap()).collect()
    })
}

fn train(case: &Case, settings: Settings, slices: &[usize], group: &Arc<dyn Collective>) -> Outcome {
    let mut recipe = case.recipe(settings.dtype, settings.reduction);
    recipe.training.cpu_kernels = settings.kernels;
    recipe.run.deterministic = true;
    if settings.is_mixed && slices[0] == 0 {
        recipe.training.threads_per_device = 3;
        recipe.training.cpu_kernels = CpuKernels::M2t2;
    }

    // A thread takes the process's number of threads when it first asks for it, and from then on has its own.
    tch::get_num_threads();
    let mut norms = FusedNorms::default();
    norms.configure(Hardware::of_tests(), &recipe).unwrap();
    let has_kernels = Hardware::of_tests().device().is_cuda() && settings.dtype != Dtype::Float64;
    assert_eq!(
        norms.used.len(),
        if has_kernels { Operation::ALL.len() } else { 0 }
    );

    let spec = StateSpec::of(&recipe, None).unwrap();
    let kind = kind(&recipe);
    let flat = case
        .parameters(&spec.layout, kind)
        .to_device(Hardware::of_tests().device());
    let all = case.slices();
    let share = Share {
        own: slices.iter().map(|i| all[*i]).collect(),
        n_slices: all.len() as u32,
    };
    let ranks = Vec::from_iter(share.own.iter().map(|slice| slice.first_rank()));
    let mut state = State::from_parameters(&recipe, &spec, &ranks, &flat);
    case.set_statistics(&state);
    case.set_loss_buffers(&state);

    let objective = pretraining(&recipe, &spec);
    let mut trainer = Trainer::of_share(&recipe, share, &mut state, &*objective, Arc::clone(group));
    let schedule = case.schedule();
    let mut worst_step = 0.0;
    for step in 0..settings.n_steps {
        let batch: Vec<_> = slices
            .iter()
            .map(|&slice| case.views(step, slice, kind))
            .collect();
        let committed = trainer.step(&batch, &schedule, StopRequest::Continue).unwrap();
        // In float32 only the losses are compared: with very small batches, the gradient's norm is inexact.
        let error = match settings.dtype {
            Dtype::Float64 => case.error_of_step(step, &committed),
            Dtype::Float32 | Dtype::Bfloat16 => case.error_of_losses(step, &committed),
            Dtype::Float16 => case.error_in_spreads(step, &committed).unwrap(),
        };
        worst_step = worse(worst_step, error);
    }

    let snapshot = trainer.state().snapshot(case.ranks(), &**group).unwrap();
    let mut outcome = Outcome {
        error: worst_step,
        place: "a step".to_owned(),
        digest: snapshot.digest(),
    };
    // The fixture has the state after the last step.
    if settings.n_steps == case.steps() {
        let (error, tensor) = case.error_of_state(&snapshot);
        if error.is_nan() || error > worst_step {
            (outcome.error, outcome.place) = (error, tensor);
        }
    }
    outcome
}

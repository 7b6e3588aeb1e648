//! Measures the real training step on generated images, without loader, daemon or coordinator.

mod recipe;

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use m2t_common::protocol::gpu::GpuName;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::protocol::report::Rendezvous;
use m2t_common::recipe::schedule::Schedule;
use m2t_common::{Generation, Rank, Recipe, Slice};
use m2t_encoder::hardware::{GpuSharing, Hardware};
use m2t_encoder::state::State;
use m2t_torch::collective::ReduceOp;
use m2t_torch::collective::nccl::NcclTimeouts;
use m2t_torch::cuda::PeakMemory;
use m2t_torch::facts;
use m2t_torch::profile::{OperationTime, profiled};
use rustix::thread::{CpuSet, sched_setaffinity};
use serde::Serialize;
use serde_json::{Value, json};

use super::precision::{Deviation, against_cpu};
use crate::link::membership::Membership;
use crate::process::fused_norms::FusedNorms;
use crate::process::group::Meeting;
use crate::training::arithmetic::{Arithmetic, N_IMAGES, RepeatableDevice, Trial};
use crate::training::objective;
use crate::training::slice_images::generated_views;
use crate::training::step::{ReductionTiming, Trainer};
use recipe::RecipeOptions;

/// Steps before the measured ones, in which libtorch allocates memory and selects its algorithms.
const WARM_UP: u32 = 1;
const TIMEOUT: Duration = Duration::from_secs(120);

#[derive(clap::Args, Clone, Debug)]
pub struct StepBenchOptions {
    #[command(flatten)]
    pub recipe: RecipeOptions,
    /// Number of measured steps
    #[arg(long, default_value_t = 5, value_parser = clap::value_parser!(u32).range(1..))]
    pub steps: u32,
    #[command(flatten)]
    pub group: GroupOptions,
    /// Include an online probe for N classes in the step
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(2..=8000))]
    pub probe_classes: Option<u32>,
    /// Pin this process to core N
    #[arg(long, value_name = "N")]
    pub core: Option<u32>,
    /// Print on standard error how long each operation of an additional step took
    #[arg(long)]
    pub profile: bool,
    /// At the end, let all devices compute the same rank as in a verified step, and report how far their results differ
    #[arg(long)]
    pub difference: bool,
    /// At the end, compare the encoder's features and gradients with those of the CPU in float32
    #[arg(long)]
    pub against_cpu: bool,
    /// Measure this GPU instead of the CPU; a number or UUID
    #[arg(long, value_name = "NAME")]
    pub gpu: Option<GpuName>,
}

// A group of processes on this machine, without a coordinator.
#[derive(clap::Args, Clone, Debug)]
pub struct GroupOptions {
    /// Number of devices in the group; each is a process with one rank
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..))]
    pub devices: u32,
    /// Index of this device, from 0
    #[arg(long, default_value_t = 0)]
    pub index: u32,
    /// What the first device printed: its address and a secret, or the id of a group of GPUs
    #[arg(long, value_name = "PLACE")]
    pub meet: Option<String>,
}

impl GroupOptions {
    pub fn meeting(&self) -> anyhow::Result<Meeting<'static>> {
        let membership = Arc::new(Membership::new(Generation(0)));
        if self.index > 0 {
            let missing = "--meet is missing; set it to the address that the first device printed";
            membership.set_rendezvous(Rendezvous(self.meet.clone().context(missing)?.into_bytes()));
        }

        Ok(Meeting {
            index: self.index as usize,
            size: self.devices as usize,
            machines: vec!["localhost".parse()?; self.devices as usize],
            endpoint: IpAddr::V4(Ipv4Addr::LOCALHOST).into(),
            timeouts: NcclTimeouts {
                connecting: TIMEOUT,
                operation: TIMEOUT,
                parting: TIMEOUT,
            },
            membership,
            send: &drop,
        })
    }

    pub fn sharing(&self) -> GpuSharing {
        match self.devices {
            1 => GpuSharing::Exclusive,
            _ => GpuSharing::Shared,
        }
    }
}

#[derive(Clone, Debug, Serialize)]
pub struct StepBenchResult {
    /// Images of all ranks, divided by the median step time.
    pub images_per_second: f64,
    /// Duration of each measured step.
    pub seconds: Vec<f64>,
    /// Median duration of the gradients' all-reduce.
    pub sum_seconds: f64,
    /// Median time that a step waited for the all-reduce after its last backward pass.
    pub sum_exposed_seconds: f64,
    /// Mean loss of each step, including those before the measured ones.
    pub losses: Vec<f64>,
    pub peak_mib: u64,
    /// Peak memory of the GPU, beyond what was in use before.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gpu_peak_mib: Option<u64>,
    pub instruction_set: String,
    /// The norms that m2t's own kernels computed on a GPU.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub fused_norms: Vec<String>,
    /// With `--difference`: the largest one from the first device. Devices can check each other if it is 0.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub difference: Option<Difference>,
    /// With `--difference`: the time of the trial step, which a trainer computes before it first trains with others.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub trial_seconds: Option<f64>,
    /// With `--against-cpu`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub against_cpu: Option<Deviation>,
}

#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Difference {
    pub tensor: &'static str,
    /// As a share of the tensor's norm.
    pub relative: f64,
}

/// Measures the step. The first of several devices calls `say` with the address for the others.
pub fn measure(options: &StepBenchOptions, say: impl FnOnce(Value)) -> anyhow::Result<StepBenchResult> {
    let hardware = Hardware::named(options.gpu.as_ref(), options.group.sharing())?;
    let mut water = match &hardware {
        Hardware::Cpu => None,
        Hardware::Gpu(backend) => Some(PeakMemory::begin(&backend.context)?),
    };

    ensure!(
        options.group.index < options.group.devices,
        "--index must be less than --devices"
    );
    let (recipe, spec) = options.recipe.for_devices(options.group.devices)?;
    if let Some(core) = options.core {
        pin_to_core(core)?;
    }
    let mut norms = FusedNorms::default();
    norms.configure(&hardware, &recipe)?;

    let rank = Rank(options.group.index);
    let announce = |meet| say(json!({ "meet": meet }));
    let group = options.group.meeting()?.join(&hardware, announce)?;

    let mut state = State::initial(&recipe, &spec, &[rank], hardware.device());
    crate::training::loss_start::fill(&recipe, &state, None)?;
    if let Some(n_classes) = options.probe_classes {
        state.add_online_probe(&recipe, n_classes);
    }

    let objective = objective::pretraining(&recipe, &spec);
    let schedule = recipe.plan(N_IMAGES)?.schedule;
    let mut trainer = Trainer::new(&recipe, &[rank], &mut state, &*objective, group);
    trainer.classes = vec![vec![1.0; recipe.training.batch_per_rank() as usize]];
    let mut inputs = generated_views(&recipe, rank, hardware.device());
    if recipe.has_patch_loss() || recipe.training.drops_anything() {
        inputs = objective.generated_inputs(&recipe, hardware.device());
    }
    let batch = [inputs];

    let mut step = || trainer.step(&batch, &schedule, StopRequest::Continue);
    let mut gpu_peak = || water.as_mut().map(PeakMemory::update).transpose();
    let mut seconds = Vec::new();
    let mut overlaps = Vec::new();
    let mut losses = Vec::new();
    for i in 0..WARM_UP + options.steps {
        let began = Instant::now();
        let committed = step()?;
        hardware.finish();
        losses.push(committed.loss);
        gpu_peak()?;
        if i >= WARM_UP {
            seconds.push(began.elapsed().as_secs_f64());
            overlaps.push(committed.timing);
        }
    }

    if options.profile {
        let (stepped, table) = profiled(hardware.device(), step)?;
        stepped?;
        print_table(&table);
    }

    let trial = Trial {
        recipe: &recipe,
        schedule: &schedule,
        objective: &*objective,
        device: &norms.repeatable(hardware.device()),
        resident: &trainer.resident(),
    };
    let difference = options
        .difference
        .then(|| largest_difference(&trainer, &recipe, &schedule, trial.device));

    let of = |part: fn(&ReductionTiming) -> Duration| {
        median(overlaps.iter().map(|o| part(o).as_secs_f64()).collect())
    };
    let n_images = f64::from(recipe.training.batch_per_rank() * options.group.devices);
    Ok(StepBenchResult {
        images_per_second: n_images / median(seconds.clone()),
        sum_seconds: of(|timing| timing.busy),
        sum_exposed_seconds: of(|timing| timing.exposed),
        seconds,
        losses,
        gpu_peak_mib: gpu_peak()?.map(|n| n >> 20),
        peak_mib: peak_mib()?,
        instruction_set: facts::libtorch().instruction_set,
        fused_norms: norms.used.iter().map(ToString::to_string).collect(),
        difference: difference.transpose()?,
        trial_seconds: options.difference.then(|| seconds_of(trial)).transpose()?,
        against_cpu: if options.against_cpu {
            Some(against_cpu(&recipe, &spec, hardware.device())?)
        } else {
            None
        },
    })
}

fn seconds_of(trial: Trial<'_>) -> anyhow::Result<f64> {
    let began = Instant::now();
    Arithmetic::default().hash(trial)?;
    Ok(began.elapsed().as_secs_f64())
}

/// Lets all devices compute one rank as a verified step does.
fn largest_difference(
    trainer: &Trainer<'_>,
    recipe: &Recipe,
    schedule: &Schedule,
    device: &RepeatableDevice,
) -> anyhow::Result<Difference> {
    let inputs = trainer.objective.generated_inputs(recipe, device.device);
    let slice = Slice::of_rank(Rank(0), recipe.training.batch_per_rank());
    let statistics = trainer.statistics_of_all()?;
    let own = device
        .repeatably(&recipe.run, || {
            trainer.recompute(slice, &inputs, &statistics, schedule)
        })??
        .gradient;

    let group = trainer.group();
    let first = own.copy();
    group.broadcast(&first, 0)?.wait()?;
    let relative = ((own - &first).norm() / first.norm()).double_value(&[]);

    Ok(Difference {
        tensor: "the gradient",
        relative: group.combine(&[relative], ReduceOp::Max)?[0],
    })
}

/// Also applies to threads that are started later.
fn pin_to_core(core: u32) -> anyhow::Result<()> {
    let mut cores = CpuSet::new();
    let core = core as usize;
    ensure!(core < CpuSet::MAX_CPU, "there is no core {core}");
    cores.set(core);
    sched_setaffinity(None, &cores).with_context(|| format!("cannot pin the process to core {core}"))
}

fn print_table(table: &[OperationTime]) {
    let total: f64 = table.iter().map(|spent| spent.seconds).sum();
    m2t_program::log::write_stderr("share  milliseconds  calls  operation");
    for OperationTime { name, seconds, calls } in table {
        let share = 100.0 * seconds / total;
        if share >= 0.1 {
            let line = format!("{share:4.1}%  {:12.1}  {calls:5}  {name}", 1000.0 * seconds);
            m2t_program::log::write_stderr(&line);
        }
    }
}

fn median(mut values: Vec<f64>) -> f64 {
    values.sort_by(f64::total_cmp);
    f64::midpoint(values[(values.len() - 1) / 2], values[values.len() / 2])
}

/// Returns the peak of the resident memory.
fn peak_mib() -> anyhow::Result<u64> {
    let peak = m2t_system::peak_memory(std::process::id());
    Ok(peak.context("the system does not report the peak memory of this process")? >> 20)
}

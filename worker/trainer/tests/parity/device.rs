//! Runs a case on one device, or on several in processes connected by Gloo.

use std::io::{BufRead, BufReader, Write};
use std::net::{IpAddr, Ipv4Addr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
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
use serde::{Deserialize, Serialize};

use crate::case::{Case, worse};

#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Settings {
    pub dtype: Dtype,
    pub reduction: Reduction,
    pub kernels: CpuKernels,
    pub n_steps: usize,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Outcome {
    pub worst_step: f64,
    pub worst_state: f64,
    pub worst_entry: String,
    pub digest: String,
}

/// A named placement: the slices of each device.
pub(crate) struct Ways(String, Vec<Vec<usize>>);

impl Ways {
    pub(crate) fn of(slices: usize) -> Vec<Self> {
        let all = || 0..slices;
        let mut ways = vec![Self("one device".to_owned(), vec![all().collect()])];
        // These devices meet through Gloo, which takes no tensors of a GPU.
        if Hardware::of_tests().device().is_cuda() {
            return ways;
        }

        if slices > 1 {
            ways.push(Self(
                format!("{slices} devices"),
                all().map(|slice| vec![slice]).collect(),
            ));
        }
        if slices > 2 {
            ways.push(Self(
                "2 uneven devices".to_owned(),
                vec![all().skip(slices - 1).collect(), Vec::new()],
            ));
            let (first, rest): (Vec<usize>, Vec<usize>) = all().partition(|slice| slice + 1 < slices);
            ways.last_mut().unwrap().1 = vec![first, rest];
        }
        ways
    }

    pub(crate) fn name(&self) -> &str {
        &self.0
    }
}

const JOB: &str = "M2T_PARITY_JOB";
const ODD: &str = "M2T_PARITY_ODD";
const PATIENCE: Duration = Duration::from_secs(300);
const HERE: IpAddr = IpAddr::V4(Ipv4Addr::LOCALHOST);

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct Job {
    path: PathBuf,
    settings: Settings,
    slices: Vec<usize>,
    place: (usize, usize),
    meet: Option<String>,
}

/// Returns the job of this process, if it was started as one of several devices.
pub(crate) fn job_from_parent() -> Option<Job> {
    std::env::var(JOB)
        .ok()
        .map(|job| serde_json::from_str(&job).expect("the parent writes valid jobs"))
}

pub(crate) fn run(path: &Path, settings: Settings, ways: &Ways) -> Outcome {
    run_with(path, settings, ways, |_| {})
}

/// Like [`run`], but the last of several devices has three threads, and m2t's kernels.
pub(crate) fn run_mixed(path: &Path, settings: Settings, ways: &Ways) -> Outcome {
    run_with(path, settings, ways, |last| {
        last.env(ODD, "1");
    })
}

fn run_with(
    path: &Path,
    settings: Settings,
    Ways(_, devices): &Ways,
    change_last: impl Fn(&mut Command),
) -> Outcome {
    if let [slices] = devices.as_slice() {
        return train(
            path,
            settings,
            slices,
            &(Arc::new(SingleDevice::default()) as Arc<dyn Collective>),
        );
    }
    let size = devices.len();
    let mut meet = None;
    let mut processes: Vec<(Child, BufReader<std::process::ChildStdout>)> = Vec::new();
    for (index, slices) in devices.iter().enumerate() {
        let job = Job {
            path: path.to_owned(),
            settings,
            slices: slices.clone(),
            place: (index, size),
            meet: meet.clone(),
        };
        let mut command = Command::new(std::env::current_exe().unwrap());
        if index + 1 == size {
            change_last(&mut command);
        }
        let mut child = command
            .env(JOB, serde_json::to_string(&job).unwrap())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap());
        if index == 0 {
            meet = Some(line(&mut lines));
        }
        processes.push((child, lines));
    }
    let outcomes: Vec<Outcome> = processes
        .into_iter()
        .map(|(mut child, mut lines)| {
            let outcome = line(&mut lines);
            assert!(child.wait().unwrap().success());
            outcome
        })
        .collect();
    assert!(
        outcomes.iter().all(|o| o.digest == outcomes[0].digest),
        "devices hold different states: {outcomes:?}"
    );
    outcomes.into_iter().next().unwrap()
}

fn line<T: for<'de> Deserialize<'de>>(lines: &mut impl BufRead) -> T {
    let mut line = String::new();
    lines.read_line(&mut line).unwrap();
    serde_json::from_str(&line).unwrap_or_else(|e| panic!("a device said {line:?}: {e}"))
}

pub(crate) fn be_one_of_several(job: &Job) {
    let say = |value: serde_json::Value| {
        println!("{value}");
        std::io::stdout().flush().unwrap();
    };
    let store = if let Some(invitation) = &job.meet {
        RendezvousStore::join(invitation.parse().unwrap(), PATIENCE).unwrap()
    } else {
        let store = RendezvousStore::open(HERE, PATIENCE).unwrap();
        say(serde_json::to_value(store.invitation().to_string()).unwrap());
        store
    };
    let group: Arc<dyn Collective> = Arc::new(
        Gloo::connect(
            store,
            HERE,
            job.place,
            GlooTimeouts {
                connecting: PATIENCE,
                operation: PATIENCE,
            },
        )
        .unwrap(),
    );
    let outcome = train(&job.path, job.settings, &job.slices, &group);
    say(serde_json::to_value(outcome).unwrap());
}

fn train(path: &Path, settings: Settings, slices: &[usize], group: &Arc<dyn Collective>) -> Outcome {
    let case = Case::read(path);
    let mut recipe = case.recipe(settings.dtype, settings.reduction);
    recipe.training.cpu_kernels = settings.kernels;
    recipe.run.deterministic = true;
    let mut norms = FusedNorms::default();
    norms.configure(Hardware::of_tests(), &recipe).unwrap();
    if std::env::var_os(ODD).is_some() {
        m2t_torch::set_threads(3);
        recipe.training.cpu_kernels = CpuKernels::M2t2;
    }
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
    // The fixture has the state after the last step.
    let (worst_state, worst_entry) = if settings.n_steps == case.steps() {
        case.error_of_state(&snapshot)
    } else {
        (0.0, "none".to_owned())
    };
    Outcome {
        worst_step,
        worst_state,
        worst_entry,
        digest: snapshot.digest(),
    }
}

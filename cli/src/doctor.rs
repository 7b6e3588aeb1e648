//! `m2t doctor`: finds problems of this machine before a run does. Repairs nothing.
//!
//! `probe` collects facts, `check` judges them, and `finding` prints the result.

mod check;
mod finding;
mod probe;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use m2t_common::{Recipe, UsageError, counted};
use m2t_coordinator_client::{AccessArgs, CoordinatorAddress, CoordinatorEndpoint};
use m2t_decision::request::with_default;
use m2t_decision::{RunRequest, StoredRun};
use m2t_machine::devices::Devices;

use crate::train::{
    Decision, Invocation, MachinePosition, TrainOptions, decide_without_images, tell_assumption,
};
use finding::{CheckStatus, Finding};

/// Recipe whose needs are checked if none is given.
const USUAL_EXPERIMENT: &str = "8x_v100_100e";

#[derive(Args, Clone, Debug)]
#[command(
    after_long_help = super::help::DOCTOR,
    mut_arg("experiment", with_default("8x_v100_100e; with DATA, automatic")),
    mut_arg("data", |arg| arg.help("Folder, pack or archive: check that it is valid and that its images decode. May be given several times")),
    mut_arg("output", |arg| arg.help("Output folder: check its speed and free space, by writing and deleting a file of 64 MiB"))
)]
pub struct DoctorOptions {
    /// Training images: check the recipe, the devices and the output folder that `m2t train DATA` would use
    #[arg(value_name = "DATA", conflicts_with = "data")]
    images: Vec<PathBuf>,
    #[command(flatten)]
    run: RunRequest,
    /// Address of the coordinator: check the connection, its round trip and the clock
    #[arg(long, value_name = "HOST:PORT")]
    coordinator: Option<CoordinatorAddress>,
    #[command(flatten)]
    access: AccessArgs,
    /// Devices to train on: cpu:N splits the CPU into N devices; gpu:8, gpu:0,2, 0-7 and gpu:UUID name GPUs
    /// [default: cpu:1; with DATA, those of `m2t train`]
    #[arg(short, long, value_name = "cpu:N|LIST")]
    devices: Option<Devices>,
    /// Print one line of JSON instead of one line per check
    #[arg(long)]
    json: bool,
}

/// What the machine is to do.
pub(crate) struct Requirements {
    devices: Devices,
    recipe: Recipe,
    /// Without a recipe of its own, a data set that does not suit the usual one is no fault.
    is_recipe_given: bool,
    estimate: Estimate,
}

/// The run for which the machine is checked.
struct Subject {
    recipe: Recipe,
    devices: Devices,
    data: Option<PathBuf>,
    output: Option<PathBuf>,
    /// With DATA: whether `m2t train` would find a recipe.
    choice: Option<Finding>,
}

/// Writes the findings to `out`. Problems of the machine are not an error, but exit code 1. `version` is the text of
/// `m2t --version`.
pub fn run(options: &DoctorOptions, version: &'static str, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let findings = examine(options, version)?;
    if options.json {
        finding::write_json(&findings, out)?;
    } else {
        finding::write_text(&findings, out)?;
    }
    Ok(u8::from(finding::any_bad(&findings)).into())
}

impl Subject {
    fn as_named(options: &DoctorOptions) -> Result<Self, UsageError> {
        let mut run = options.run.clone();
        tell_assumption(
            run.experiment.get_or_insert_with(|| USUAL_EXPERIMENT.to_owned()),
            run.world,
        );
        let recipe = decide_without_images(&run, run.base()?, &StoredRun::default())?.recipe;

        Ok(Self {
            recipe,
            devices: options.devices.clone().unwrap_or(Devices::Cpu(1)),
            data: m2t_data::data_paths::join_any(&run.data),
            output: run.named_output()?,
            choice: None,
        })
    }

    /// Decides as `m2t train DATA` does. If that fails, the other checks may show why, so they run with the user's keys.
    fn as_trained(options: &DoctorOptions) -> anyhow::Result<Self> {
        let training = TrainOptions::new(
            options.images.clone(),
            options.run.clone(),
            options.devices.clone(),
        );
        let invocation = Invocation::on_this_machine(&training, MachinePosition::of_environment()?)?;
        let stored = StoredRun::read(&invocation.output)?.or_parent(invocation.request.branch())?;
        let mut recipe = invocation.undecided(&stored)?.provisional;

        let choice = match Decision::make(&invocation, &stored) {
            Ok(decision) => {
                recipe.clone_from(decision.recipe());
                for caveat in decision.caveats() {
                    m2t_program::log::write_stderr(&format!("warning: {caveat}"));
                }
                match decision.check(&stored) {
                    Ok(plan) => Finding::ok("recipe", summary(&recipe, plan.schedule.total_steps)),
                    Err(error) => Finding::error("recipe", error),
                }
            }
            Err(error) => Finding::error("recipe", format!("{error:#}")),
        };

        Ok(Self {
            recipe,
            devices: invocation.devices(stored.begun.as_ref()),
            data: Some(invocation.request.data()),
            output: Some(invocation.output),
            choice: Some(choice),
        })
    }
}

fn summary(recipe: &Recipe, n_steps: u64) -> String {
    format!(
        "{}: {} at {} pixels, {} of {} images in {}",
        recipe.name,
        recipe.model.name(),
        recipe.training.pixels,
        counted(n_steps, "step"),
        recipe.global_batch(),
        counted(recipe.training.world.into(), "rank")
    )
}

/// Runs all checks, in the order of `--help`.
fn examine(options: &DoctorOptions, version: &'static str) -> anyhow::Result<Vec<Finding>> {
    let run = &options.run;
    run.refuse_options_of_start("m2t doctor")?;
    let has_images = !options.images.is_empty() || run.branch().is_some();
    let mut subject = if has_images || (run.is_automatic() && !run.data.is_empty()) {
        Subject::as_trained(options)?
    } else {
        Subject::as_named(options)?
    };
    if let Devices::Gpus(gpus) = &subject.devices {
        let n_cores = m2t_system::n_cores() as usize;
        subject.recipe.run.fit_to_gpus(gpus.len(), n_cores);
    }

    let wanted = &Requirements {
        devices: subject.devices,
        estimate: Estimate::of(&subject.recipe),
        recipe: subject.recipe,
        is_recipe_given: run.experiment.is_some(),
    };
    let endpoint = |address| CoordinatorEndpoint::new(address, &options.access).map_err(UsageError::of);
    let coordinator = options.coordinator.clone().map(endpoint).transpose()?;

    let programs = probe::programs::programs(version);
    let network = probe::programs::network(&wanted.devices);
    let resources = probe::machine::room();
    let shared = probe::machine::shared_memory(Path::new("/dev/shm"), Path::new("/proc"));
    let processes = probe::machine::processes(Path::new("/proc"));
    let coordinator = coordinator.as_ref().map(probe::link::link);
    let probe_data = |folder| probe::folders::data(folder, &wanted.recipe);
    let data = subject.data.as_deref().map(probe_data);

    let gpus = check::gpus::all(&programs.tensor, &wanted.devices);
    let can_train = matches!(data, Some(Ok(_))) && gpus.iter().all(|found| found.state == CheckStatus::Ok);
    let loading = match &subject.data {
        Some(folder) if can_train => Some(probe::loading(
            folder,
            wanted,
            check::gpus::least_memory(&programs.tensor, wanted),
        )),
        _ => None,
    };

    let output = subject.output.as_deref().map(probe::folders::output);
    let joins = matches!(coordinator, Some(Ok(_)));

    let findings = itertools::chain![
        subject.choice,
        check::programs::all(&programs),
        [Finding::ok("devices", &wanted.devices)],
        gpus,
        check::gpus::memory(&programs.tensor, wanted),
        [check::gpus::network(network.as_ref())],
        check::machine::room(&resources, wanted),
        check::machine::limits(check::machine::limit_of_trainers, wanted),
        check::machine::shared_memory(&shared, wanted),
        [check::machine::strays(&processes)],
        check::link(coordinator.as_ref()),
        check::folders::data(data.as_ref(), wanted),
        [check::gpus::loading(loading.as_ref(), wanted)],
        check::folders::output(output.as_ref(), wanted),
        [check::folders::shared(output.as_ref(), joins)],
    ];
    Ok(findings.collect())
}

// Estimates of the memory and disk space that a recipe needs, accurate to about 50 %, for warnings.

/// Memory for the backward pass of one view, relative to the outputs of the encoder's convolutions. Measured
/// with a ResNet-50: 105 MB per image in float32, 52 MB in bfloat16.
const KEPT: f64 = 2.4;
/// Beyond the state, in vectors of the student's size: gradients, integer sums, and the copy for a checkpoint.
const STUDENT_COPIES: f64 = 5.0;
/// The program, libtorch and its thread pools, in bytes.
const PROGRAM: f64 = 400e6;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Estimate {
    /// Bytes of memory of a device that hosts one rank.
    memory: u64,
    /// Bytes of a checkpoint.
    checkpoint: u64,
}

impl Estimate {
    fn of(recipe: &Recipe) -> Self {
        let training = &recipe.training;
        let per_view = |side| recipe.model.n_activations(side) * training.dtype.activation_bytes();
        let per_image = training.views.at_once(recipe.method(), training.pixels, per_view);
        let activations = f64::from(training.batch_per_rank()) * per_image * KEPT;

        let checkpoint = recipe.most_state_bytes();
        let student = recipe.n_parameters() as f64 * training.dtype.parameter_bytes();
        let state = checkpoint as f64 + STUDENT_COPIES * student;

        Self {
            memory: (PROGRAM + state + activations) as u64,
            checkpoint,
        }
    }
}

#[cfg(test)]
mod tests;

#[cfg(test)]
mod estimate_tests {
    use m2t_common::recipe::load;

    use super::*;

    fn estimate(sets: &[&str]) -> Estimate {
        let sets: Vec<String> = sets.iter().map(|&set| set.to_owned()).collect();
        let nothing = |_: &std::path::Path| unreachable!("a preset needs no file");
        Estimate::of(&load("8x_v100_100e", &sets, None, nothing).unwrap().recipe)
    }

    #[test]
    fn the_published_networks_have_the_published_parameters() {
        let recipe = load("8x_v100_100e", &[], None, |_| unreachable!("a preset"))
            .unwrap()
            .recipe;
        assert_eq!(recipe.n_parameters(), 35_067_456);

        // A checkpoint holds student, momentum and teacher in float32.
        let checkpoint = 4.0 * (2.0 * 35.07e6 + 32.96e6);
        assert!((estimate(&[]).checkpoint as f64 / checkpoint - 1.0).abs() < 0.01);
    }

    #[test]
    fn memory_is_what_was_measured_and_at_most_half_more() {
        // Peak memory of `m2t-trainer measure` for a ResNet-50. It takes no snapshot and loads no data.
        for (batch, dtype, mebibytes) in [(4, "float32", 1355), (8, "float32", 1755), (8, "bfloat16", 1497)] {
            let [batch, dtype] = [format!("batch={}", 8 * batch), format!("dtype={dtype:?}")];
            let measured: u64 = mebibytes << 20;
            let estimated = estimate(&[&batch, &dtype]).memory;
            assert!(
                (measured..measured * 3 / 2).contains(&estimated),
                "{batch} {dtype}: {measured} {estimated}"
            );
        }
    }

    #[test]
    fn memory_follows_batch_and_size() {
        let [whole, half] = [&["batch=1024"], &["batch=512"]].map(|sets| estimate(sets));
        assert!(half.memory < whole.memory && whole.memory < 2 * half.memory);
        assert_eq!(half.checkpoint, whole.checkpoint);
        let small = estimate(&["arch=\"resnet18\"", "pixels=32", "channels=8"]);
        assert!(small.memory < half.memory / 4, "{small:?}");
    }
}

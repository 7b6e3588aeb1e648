//! `m2t doctor`: finds problems of this machine before a run does. Repairs nothing.
//!
//! `probe` collects facts, `check` judges them, and `finding` prints the result.

mod check;
mod estimate;
mod finding;
mod probe;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use m2t_common::recipe::load;
use m2t_common::{Recipe, UsageError};
use m2t_worker::devices::Devices;
use m2t_worker::endpoint::{AccessArgs, CoordinatorAddress, CoordinatorEndpoint};

use estimate::Estimate;
use finding::{CheckStatus, Finding};

/// Recipe whose needs are checked if none is given.
const USUAL_EXPERIMENT: &str = "8x_v100_100e";

#[derive(Args, Clone, Debug)]
#[command(after_long_help = super::help::DOCTOR)]
pub struct DoctorOptions {
    /// Folder, pack or archive: check that it is valid and that its images decode. May be given several times
    #[arg(long, value_name = "DIR")]
    data: Vec<PathBuf>,
    /// Output folder: check its speed and free space, by writing and deleting a file of 64 MiB
    #[arg(long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Address of the coordinator: check the connection, its round trip and the clock
    #[arg(long, value_name = "HOST:PORT")]
    coordinator: Option<CoordinatorAddress>,
    #[command(flatten)]
    access: AccessArgs,
    /// Devices to train on: cpu:N splits the CPU into N devices; gpu:8, gpu:0,2, 0-7 and gpu:UUID name GPUs
    #[arg(short, long, default_value = "cpu:1", value_name = "cpu:N|LIST")]
    devices: Devices,
    /// Recipe that this machine is to train: a published run or an experiment file ending in .toml [default:
    /// 8x_v100_100e]
    #[arg(short = 'f', long, value_name = "PRESET|FILE.toml")]
    experiment: Option<String>,
    /// Override a recipe key, for example run.evaluate=full; can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    set: Vec<String>,
    /// Number of ranks [default: the recipe's]
    #[arg(long, value_name = "N")]
    world: Option<u32>,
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

/// Writes the findings to `out`. Problems of the machine are not an error, but exit code 1.
pub fn run(options: &DoctorOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let findings = examine(options)?;
    if options.json {
        finding::write_json(&findings, out)?;
    } else {
        finding::write_text(&findings, out)?;
    }
    Ok(u8::from(finding::any_bad(&findings)).into())
}

/// Runs all checks, in the order of `--help`.
fn examine(options: &DoctorOptions) -> Result<Vec<Finding>, UsageError> {
    let experiment = options.experiment.as_deref().unwrap_or(USUAL_EXPERIMENT);
    let loaded = load(experiment, &options.set, options.world, crate::recipe::read);
    let mut recipe = loaded.map_err(UsageError::of)?.recipe;
    if let Devices::Gpus(gpus) = &options.devices {
        let n_cores = std::thread::available_parallelism().map_or(1, usize::from);
        recipe.run.fit_to_gpus(gpus.len(), n_cores);
    }
    crate::recipe::tell_assumption(experiment, options.world);
    let wanted = &Requirements {
        devices: options.devices.clone(),
        estimate: Estimate::of(&recipe),
        recipe,
        is_recipe_given: options.experiment.is_some(),
    };
    let endpoint = |address| CoordinatorEndpoint::new(address, &options.access).map_err(UsageError::of);
    let coordinator = options.coordinator.clone().map(endpoint).transpose()?;

    let programs = probe::programs::programs();
    let network = probe::programs::network(&wanted.devices);
    let resources = probe::machine::room();
    let shared = probe::machine::shared_memory(Path::new("/dev/shm"), Path::new("/proc"));
    let processes = probe::machine::processes(Path::new("/proc"));
    let coordinator = coordinator.as_ref().map(probe::link::link);
    let probe_data = |folder| probe::folders::data(folder, &wanted.recipe);
    let folder = m2t_system::data_paths::join_any(&options.data);
    let data = folder.as_deref().map(probe_data);
    let gpus = check::gpus::all(&programs.tensor, &wanted.devices);
    let can_train = matches!(data, Some(Ok(_))) && gpus.iter().all(|found| found.state == CheckStatus::Ok);
    let loading = folder
        .filter(|_| can_train)
        .map(|folder| probe::loading::loading(&folder, wanted));
    let output = options.output.as_deref().map(probe::folders::output);
    let joins = matches!(coordinator, Some(Ok(_)));
    let findings = itertools::chain![
        check::programs::all(&programs),
        [Finding::ok("devices", &wanted.devices)],
        gpus,
        [check::gpus::network(network.as_ref())],
        check::machine::room(&resources, wanted),
        check::machine::limits(|limit| rustix::process::getrlimit(limit).current, wanted),
        check::machine::shared_memory(&shared, wanted),
        [check::machine::strays(&processes)],
        check::link::all(coordinator.as_ref()),
        check::folders::data(data.as_ref(), wanted),
        [check::gpus::loading(loading.as_ref(), wanted)],
        check::folders::output(output.as_ref(), wanted),
        [check::folders::shared(output.as_ref(), joins)],
    ];
    Ok(findings.collect())
}

#[cfg(test)]
mod tests;

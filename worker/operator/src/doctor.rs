//! `m2t doctor`: finds problems of this machine before a run does. Repairs nothing.
//!
//! `probe` collects facts, `check` judges them, and `finding` prints the result.

mod check;
mod estimate;
mod finding;
mod probe;
mod system_info;

use std::io::Write;
use std::path::PathBuf;
use std::process::ExitCode;

use clap::Args;
use m2t_common::UsageError;
use m2t_common::recipe::load;
use m2t_worker::devices::Devices;
use m2t_worker::endpoint::{AccessArgs, CoordinatorAddress, CoordinatorEndpoint};

use self::probe::ProbeTargets;
use self::system_info::Requirements;

/// Recipe whose needs are checked if none is given.
const USUAL_EXPERIMENT: &str = "8x_v100_100e";

#[derive(Args, Clone, Debug)]
#[command(after_long_help = super::help::DOCTOR)]
pub struct DoctorOptions {
    /// Data folder or pack: check that it is valid and that its images decode
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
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

/// Writes the findings to `out`. Problems of the machine are not an error, but exit code 1.
pub fn run(options: &DoctorOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let experiment = options.experiment.as_deref().unwrap_or(USUAL_EXPERIMENT);
    let recipe = load(experiment, &options.set, options.world, |path| {
        std::fs::read_to_string(path)
    })
    .map_err(UsageError::of)?
    .recipe;
    let requirements = Requirements {
        devices: options.devices.clone(),
        recipe,
        is_recipe_given: options.experiment.is_some(),
    };
    let endpoint = |address: &CoordinatorAddress| CoordinatorEndpoint::new(address.clone(), &options.access);
    let coordinator = options.coordinator.as_ref().map(endpoint).transpose();
    let coordinator = coordinator.map_err(UsageError::of)?;
    let info = probe::probe_all(&ProbeTargets {
        data: options.data.as_deref(),
        recipe: &requirements.recipe,
        output: options.output.as_deref(),
        coordinator: coordinator.as_ref(),
    });
    let findings = check::all(&info, &requirements);
    if options.json {
        finding::write_json(&findings, out)?;
    } else {
        finding::write_text(&findings, out)?;
    }
    Ok(if finding::any_bad(&findings) {
        ExitCode::FAILURE
    } else {
        ExitCode::SUCCESS
    })
}

#[cfg(test)]
mod tests;

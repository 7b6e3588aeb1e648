//! `bench elastic`: how much of its speed a run keeps with lost and slow devices.

mod real;
mod timeline;

use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Error, Result};
use m2t_common::protocol::status::PhaseName;
use testbed::measurement::{Measurement, median};
use testbed::{Cluster, ClusterSettings, Fleet, FleetSettings, Steps};

/// As in the published run on 128 GPUs.
const BATCH_PER_RANK: u32 = 32;
/// The time of a simulated device for those images.
const RANK_DURATION: Duration = Duration::from_millis(250);

#[derive(clap::Args)]
pub(crate) struct Options {
    #[arg(long, value_delimiter = ',', default_value = "simulated,real,timeline")]
    parts: Vec<Part>,
    /// Peers for the timeline
    #[arg(long, value_delimiter = ',', value_parser = crate::recovery::PEERS)]
    against: Vec<String>,
    /// Draw the timeline into this SVG file
    #[arg(long, value_name = "FILE")]
    plot: Option<PathBuf>,
}

#[derive(Clone, Copy, clap::ValueEnum)]
enum Part {
    Simulated,
    Real,
    Timeline,
}

pub(crate) fn run(folder: &Path, n_steps: u32, options: &Options) -> Result<()> {
    for part in &options.parts {
        match part {
            Part::Simulated => simulated(n_steps)?,
            Part::Real => real::run(folder, n_steps)?,
            Part::Timeline => timeline::run(&options.against, options.plot.as_deref())?,
        }
    }
    Ok(())
}

fn simulated(n_steps: u32) -> Result<()> {
    for (n_machines, n_devices) in [(4, 8), (16, 8), (128, 1)] {
        let (cluster, fleet) = start_fleet(n_machines, n_devices, &[]);
        let full = steps_per_second(&cluster, n_steps);

        fleet.kill(1);
        let case = format!("simulated_{}_of_{n_machines}", n_machines - 1);
        compare_after_loss(&cluster, &case, full, n_steps)?;
    }

    let (cluster, fleet) = start_fleet(4, 8, &["--elastic"]);
    let sum_of_speeds = steps_per_second(&cluster, n_steps) * 3.5 / 4.0;

    fleet.slow_down(1, 2.0);
    let even = steps_per_second(&cluster, n_steps);
    wait_for_step_after(&cluster, 1);
    let balanced = steps_per_second(&cluster, n_steps);

    let line = kept("simulated_half_speed", balanced / sum_of_speeds);
    println!("{}", line.against("even_split", &[100.0 * even / sum_of_speeds]));
    Ok(())
}

/// Returns the settings of an endless run on sleeping devices, which begins with one device per rank.
fn simulated_settings(world: u32) -> ClusterSettings {
    let batch = world * BATCH_PER_RANK;
    ClusterSettings {
        world,
        min_devices: None,
        experiment: format!("batch = {batch}\nsteps = 1000000\nwarmup_epochs = 0\n"),
        ..ClusterSettings::fake()
    }
}

fn start_fleet(n_machines: u32, n_devices: u32, options: &[&'static str]) -> (Cluster, Fleet) {
    let mut cluster = Cluster::new(simulated_settings(n_machines * n_devices));
    cluster.options.extend(options);
    cluster.start_coordinator();

    let settings = FleetSettings {
        n_machines: n_machines as usize,
        n_devices,
        n_samples: 1_281_167,
        step_duration: RANK_DURATION,
    };
    let fleet = Fleet::start(&cluster, settings);
    fleet.train_until(u64::MAX);
    (cluster, fleet)
}

/// Times a run whose first generation has just lost a machine: with its fixed ranks, and then with elastic batches.
fn compare_after_loss(cluster: &Cluster, case: &str, full: f64, n_steps: u32) -> Result<()> {
    wait_for_step_after(cluster, 1);
    let fixed = steps_per_second(cluster, n_steps);

    let status = cluster.wait_for("training", |status| status.phase == PhaseName::Training);
    cluster.order(&["elastic"]).map_err(Error::msg)?;
    wait_for_step_after(cluster, status.generation.0);
    let elastic = steps_per_second(cluster, n_steps);

    let line = kept(case, elastic / full);
    println!("{}", line.against("fixed_ranks", &[100.0 * fixed / full]));
    Ok(())
}

fn wait_for_step_after(cluster: &Cluster, generation: u64) {
    cluster
        .steps()
        .wait_for("the next generation", |steps| steps.first_after(generation));
}

/// Times `n_steps` steps, from the next one that ends. The median leaves out those with a checkpoint or a verification.
fn steps_per_second(cluster: &Cluster, n_steps: u32) -> f64 {
    let mut steps = cluster.steps();
    let earlier = steps.wait_for("a step", Steps::last);
    let mut reach = |step| {
        steps.wait_for("more steps", |steps| {
            steps.last().filter(|last| last.step >= step)
        })
    };

    let mut last = reach(earlier.step + 1);
    let mut speeds = Vec::new();
    for _ in 0..n_steps {
        let next = reach(last.step + 1);
        speeds.push((next.step - last.step) as f64 / (next.at - last.at).as_secs_f64());
        last = next;
    }
    median(&speeds)
}

fn kept(case: &str, share: f64) -> Measurement {
    Measurement::new("elastic", case, "%", &[100.0 * share])
}

//! Measures the time until the next step: after a fault, and after the start of a daemon.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::{Duration, Instant, SystemTime};

use anyhow::Result;
use clap::ValueEnum;
use m2t_run_files::EVENTS;
use rustix::process::Signal;
use serde_json::Value;
use testbed::measurement::{Measurement, median, rounded};
use testbed::{Cluster, ClusterSettings, Network, Steps, phases, signal};

use crate::{largest, numbers, of_case};

/// Number of steps on all devices before each fault.
const SETTLED: usize = 8;
/// The baseline trains the same network with as many images per step.
const LAUNCHED: &str = "arch = 'resnet18'\nbatch = 8\npixels = 64\nsteps = 1000000\nwarmup_epochs = 0\n";

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Case {
    /// Kill one trainer process
    Trainer,
    /// Kill a daemon; its trainers end with it
    Daemon,
    /// Disconnect a machine from the network
    Cut,
}

/// One run serves all faults of a case, which hit a step at evenly spaced moments. Machine m1 suffers them; a device
/// of m0 writes checkpoints and opens the rendezvous.
pub(super) fn recovery(folder: &Path, case: Case, runs: u32, torchrun: &[Value]) -> Result<()> {
    let Some(mut cluster) = start(folder, case) else {
        return Ok(());
    };
    let (name, torchrun) = match case {
        Case::Trainer => ("trainer", of_case(torchrun, "worker")),
        Case::Daemon => ("daemon", of_case(torchrun, "agent")),
        Case::Cut => ("cut", Vec::new()),
    };
    let mut steps = cluster.steps();
    let (mut seconds, mut step_seconds, mut steps_lost) = (Vec::new(), Vec::new(), 0);
    let mut events: BTreeMap<String, Vec<f64>> = BTreeMap::new();
    for run in 0..runs {
        let generation = cluster.wait_for_devices(4).generation.0;
        let step = settle(&mut steps, generation)?;
        std::thread::sleep(Duration::from_secs_f64(
            step * (f64::from(run) + 0.5) / f64::from(runs),
        ));
        let (fault, fault_at) = (Instant::now(), SystemTime::now());
        match case {
            Case::Trainer => signal(cluster.daemon("m1").children()[0], Signal::KILL),
            Case::Daemon => cluster.daemon("m1").signal(Signal::KILL),
            Case::Cut => cluster.network().cut(1),
        }
        let next = steps.wait_for("a step after the fault", |steps| steps.first_after(generation));
        match case {
            Case::Trainer => {}
            Case::Daemon => cluster.start_daemon("m1", "cpu:2"),
            Case::Cut => cluster.network().heal(1),
        }
        let took = next.at - fault;
        eprintln!("{name} {} of {runs}: {took:.3?} to the next step", run + 1);
        seconds.push(took.as_secs_f64());
        step_seconds.push(step);
        steps_lost = steps_lost.max((steps.last_up_to(generation) + 1).saturating_sub(next.step));
        for (kind, after) in phases::after(&cluster.output().join(EVENTS), fault_at, took)? {
            events.entry(kind).or_default().push(after);
        }
    }
    let phases = events.iter().map(|(kind, after)| (kind, rounded(median(after))));
    let line = Measurement::new("recovery", name, "s", &seconds)
        .with("step_median", rounded(median(&step_seconds)))
        .with("steps_lost", steps_lost)
        .with("phases", phases.collect::<Value>())
        .with("baseline_steps_lost", largest(&torchrun, "steps_lost"));
    println!("{}", line.against("torchrun", &numbers(&torchrun, "median")));
    Ok(())
}

/// Returns `None` if the case needs network namespaces and there are none.
fn start(folder: &Path, case: Case) -> Option<Cluster> {
    let mut settings = ClusterSettings::endless(folder);
    // As in the baseline.
    settings.experiment += "checkpoint_every = 10\n";
    let mut cluster = Cluster::new(settings);
    if case == Case::Cut {
        cluster = cluster.within(Network::new(2)?);
    }
    cluster.start_coordinator();
    cluster.start_daemon("m0", "cpu:2");
    cluster.start_daemon("m1", "cpu:2");
    Some(cluster)
}

/// Returns right after [`SETTLED`] more steps, with their median duration in seconds.
fn settle(steps: &mut Steps, generation: u64) -> Result<f64> {
    steps.look()?;
    let n_before = steps.stamps_of(generation).len();
    let stamps = steps.wait_for("steps on all devices", |steps| {
        Some(steps.stamps_of(generation).split_off(n_before)).filter(|stamps| stamps.len() > SETTLED)
    });
    let gaps: Vec<f64> = stamps
        .windows(2)
        .map(|pair| (pair[1] - pair[0]).as_secs_f64())
        .collect();
    Ok(median(&gaps))
}

pub(super) fn launch(folder: &Path, runs: u32, torchrun: &[Value]) {
    let once = |_| {
        let mut cluster = Cluster::new(ClusterSettings {
            world: 2,
            min_devices: Some(2),
            experiment: LAUNCHED.to_owned(),
            ..ClusterSettings::endless(folder)
        });
        cluster.start_coordinator();
        let began = Instant::now();
        cluster.start_daemon("a", "cpu:2");
        (cluster.steps().wait_for("the first step", Steps::last).at - began).as_secs_f64()
    };
    let seconds: Vec<f64> = (0..runs).map(once).collect();
    let line = Measurement::new("launch", "daemon_to_first_step", "s", &seconds);
    println!(
        "{}",
        line.against("torchrun", &numbers(torchrun, "launch_to_first_step"))
    );
}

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

use crate::{json_lines, largest, numbers, of_case, script};

/// Number of steps on all devices before each fault.
const SETTLED: usize = 8;
/// Their workers train the network of [`ClusterSettings::endless`], with as many processes and images.
pub(super) const PEERS: [&str; 4] = ["torchrun", "torchrun_tuned", "torchft", "torchft_tuned"];

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
pub(super) enum Case {
    /// Kill one trainer process
    Trainer,
    /// Kill a daemon; its trainers end with it
    Daemon,
    /// Disconnect a machine from the network
    Cut,
}

impl Case {
    fn name(self) -> &'static str {
        match self {
            Self::Trainer => "trainer",
            Self::Daemon => "daemon",
            Self::Cut => "cut",
        }
    }

    /// Returns the name of the same fault in the peers' script, if it has one.
    fn of_peers(self) -> Option<&'static str> {
        match self {
            Self::Trainer => Some("worker"),
            Self::Daemon => Some("machine"),
            Self::Cut => None,
        }
    }
}

/// Starts each peer `n_runs` times, and returns its lines on the launch and on the faults.
pub(super) fn of_peers(peers: &[String], cases: &[Case], n_runs: u32) -> Result<Vec<Value>> {
    let faults = cases.iter().filter_map(|case| case.of_peers());
    let faults: Vec<String> = faults.map(|fault| format!("--case={fault}")).collect();
    let mut lines = Vec::new();
    for peer in (0..n_runs).flat_map(|_| peers) {
        lines.extend(json_lines(script("peers_recovery")?.arg(peer).args(&faults))?);
    }
    Ok(lines)
}

/// One run serves all faults of a case, which hit a step at evenly spaced moments. Machine m1 suffers them; a device
/// of m0 writes checkpoints and opens the rendezvous.
pub(super) fn recovery(folder: &Path, case: Case, runs: u32, peers: &[Value]) -> Result<()> {
    let Some(mut cluster) = start(folder, case) else {
        return Ok(());
    };
    let name = case.name();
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
        .with("phases", phases.collect::<Value>());
    print_against(
        &line,
        &case
            .of_peers()
            .map_or_else(Vec::new, |fault| of_case(peers, fault)),
    );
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

pub(super) fn launch(folder: &Path, runs: u32, peers: &[Value]) {
    let once = |_| {
        let mut cluster = Cluster::new(ClusterSettings {
            min_devices: Some(4),
            ..ClusterSettings::endless(folder)
        });
        cluster.start_coordinator();
        let began = Instant::now();
        cluster.start_daemon("m0", "cpu:2");
        cluster.start_daemon("m1", "cpu:2");
        (cluster.steps().wait_for("the first step", Steps::last).at - began).as_secs_f64()
    };
    let seconds: Vec<f64> = (0..runs).map(once).collect();
    let line = Measurement::new("launch", "daemon_to_first_step", "s", &seconds);
    print_against(&line, &of_case(peers, "launch"));
}

/// Prints the line once for each peer that has results, or alone.
fn print_against(line: &Measurement, peers: &[Value]) {
    if peers.is_empty() {
        println!("{line}");
    }
    for peer in PEERS {
        let theirs: Vec<Value> = peers
            .iter()
            .filter(|line| line["baseline"] == peer)
            .cloned()
            .collect();
        let seconds = numbers(&theirs, "median");
        if !seconds.is_empty() {
            let steps = numbers(&theirs, "step_median");
            let line = line
                .clone()
                .against(peer, &seconds)
                .with("baseline_seconds", seconds);
            let line = line.with(
                "baseline_step_median",
                (!steps.is_empty()).then(|| median(&steps)),
            );
            println!(
                "{}",
                line.with("baseline_steps_lost", largest(&theirs, "steps_lost"))
            );
        }
    }
}

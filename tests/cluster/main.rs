//! Clusters of real coordinators and daemons, mostly with fake trainers.
//!
//! These tests cover the seams between the programs: signals, sockets, files and exit codes. What the coordinator decides is
//! tested in its core, on a simulated clock.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod access;
mod audit;
mod chaos;
mod clients;
mod damaged_checkpoints;
mod deadline;
mod disks;
mod elastic;
mod faults;
mod logs;
mod lost_folder;
mod mirror;
mod netns;
mod orders;
mod page;
mod refusals;
mod reports;
mod rollbacks;
mod runs;
mod samples;
mod scale;
mod services;
mod spools;
mod standing;
mod stops;
mod trouble;
mod unlogged;
mod watch;

use m2t_common::protocol::status::{PhaseName, Status};
use m2t_common::{MachineName, Rank, Step};
use testbed::fake::{State, losses};
use testbed::{Cluster, ClusterSettings};

const N_STEPS: u64 = 60;

/// Returns the usual run, with a timeout that a busy machine does not reach.
fn patient() -> ClusterSettings {
    with_timeout("20s")
}

/// For tests that wait for a timeout. They must also pass if a healthy machine is lost for a moment.
fn with_timeout(heartbeat_timeout: &str) -> ClusterSettings {
    let mut settings = ClusterSettings::fake();
    let timeout = format!("heartbeat_timeout = {heartbeat_timeout:?}");
    settings.experiment = settings
        .experiment
        .replace("heartbeat_timeout = \"1s\"", &timeout);
    assert!(settings.experiment.contains(&timeout));
    settings
}

fn on_at_least(min_devices: u32) -> ClusterSettings {
    ClusterSettings {
        min_devices: Some(min_devices),
        ..patient()
    }
}

/// Returns two daemons of two devices, once their trainers wait after `step`.
fn held_at(step: u64, settings: ClusterSettings) -> Cluster {
    let mut cluster = Cluster::new(settings);
    cluster.control.hold(step);
    start(&mut cluster);
    wait_held_at(&cluster, step);
    cluster
}

fn start(cluster: &mut Cluster) {
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:2");
    cluster.start_daemon("b", "cpu:2");
}

/// Waits until the run is training and `step` is its last committed step.
fn wait_held_at(cluster: &Cluster, step: u64) -> Status {
    cluster.wait_for(&format!("step {step} committed"), |status| {
        status
            .progress
            .as_ref()
            .is_some_and(|progress| progress.step == Step(step))
            && status.phase == PhaseName::Training
    })
}

/// Waits until the checkpoint of `step` has the head of the hash chain.
fn wait_for_head(cluster: &Cluster, step: u64) {
    let path = cluster
        .output()
        .join(format!("checkpoints/step-{step:09}/manifest.json"));
    testbed::wait_for(&format!("the head of step {step}"), || {
        let manifest = std::fs::read_to_string(&path).ok()?;
        manifest.contains("\"chain\"").then_some(())
    });
}

/// Waits until the run has finished, and checks that no step was lost or repeated.
fn assert_finished(cluster: &mut Cluster) {
    assert_finished_from(cluster, State::initial);
}

fn assert_finished_from(cluster: &mut Cluster, initial: impl Fn(&m2t_common::Recipe) -> State) {
    cluster.expect_exit(0);
    let said = cluster.audit();
    assert!(
        said.contains("3 whole epochs, each of their 320 positions exactly once"),
        "{said}"
    );
    let recipe = cluster.recipe();
    let newest = cluster
        .output()
        .join(format!("checkpoints/step-{N_STEPS:09}/manifest.json"));
    let manifest: m2t_common::protocol::manifest::Manifest =
        serde_json::from_slice(&std::fs::read(newest).unwrap()).unwrap();
    let last = (0..N_STEPS).fold(initial(&recipe), |state, step| state.after(Step(step)));
    assert_eq!(manifest.state_digest, last.digest());
    let metrics = cluster.metrics();
    let steps: Vec<u64> = metrics
        .iter()
        .map(|line| line["step"].as_u64().unwrap())
        .collect();
    assert_eq!(steps, (1..=N_STEPS).collect::<Vec<_>>());
    for line in &metrics {
        let taken = Step(line["step"].as_u64().unwrap() - 1);
        let (by_rank, mean) = losses(taken, recipe.training.world);
        assert_eq!(line["loss"].as_f64().unwrap(), mean, "step {taken}");
        assert_eq!(
            line["loss_by_rank"],
            serde_json::to_value(by_rank).unwrap(),
            "step {taken}"
        );
    }
}

fn ranks_of(status: &Status, machine: &str) -> Vec<Vec<Rank>> {
    let name: MachineName = machine.parse().unwrap();
    let machine = status
        .machines
        .iter()
        .find(|machine| machine.name == name)
        .expect("the machine is known");
    machine
        .devices
        .iter()
        .map(|device| device.ranks.clone())
        .collect()
}

fn wait_for_checkpoint(cluster: &Cluster, step: u64) {
    cluster.wait_for(&format!("the checkpoint of step {step}"), |status| {
        status
            .checkpoint
            .as_ref()
            .is_some_and(|newest| newest.step.0 == step)
    });
}

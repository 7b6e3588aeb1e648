//! Machines that are cut off, slowed down and killed. They are network namespaces with two fake devices each.
//!
//! Where namespaces cannot be created, the tests are skipped.

mod cuts;
mod firewall;
mod launch;
mod private_disks;
mod published;
mod traffic;
mod weather;

use m2t_common::protocol::manifest::Manifest;
use m2t_common::protocol::status::{MachineStatus, PhaseName, Status};
use m2t_common::{Generation, Step};
use testbed::fake::State;
use testbed::{Cluster, ClusterSettings, Network};

use crate::{N_STEPS, with_timeout};

/// The step at which the faults happen: in mid-epoch, between two checkpoints.
const HELD: u64 = 13;
/// The machine that the faults hit. It is not the first one, to which all trainers connect.
const VICTIM: usize = 3;

/// Returns world 8 on four machines of two devices each, of which three machines suffice.
fn four_machines(heartbeat_timeout: &str) -> Option<Cluster> {
    let settings = ClusterSettings {
        world: 8,
        min_devices: Some(6),
        ..with_timeout(heartbeat_timeout)
    };
    Some(Cluster::new(settings).within(Network::new(4)?))
}

fn four_machines_held(heartbeat_timeout: &str) -> Option<Cluster> {
    let mut cluster = four_machines(heartbeat_timeout)?;
    cluster.control.hold(HELD);
    cluster.start_coordinator();
    for i in 0..4 {
        start(&mut cluster, i);
    }
    let status = cluster.wait_for("all machines at the held step", |status| {
        is_held(status) && n_training(status) == 8
    });
    for (i, machine) in status.machines.iter().enumerate() {
        let ours = cluster.network().machine(i);
        assert_eq!(machine.name.as_str(), ours.name());
        assert_eq!(machine.address, ours.address().to_string(), "{}", machine.name);
    }
    Some(cluster)
}

fn start(cluster: &mut Cluster, i: usize) {
    let name = cluster.network().machine(i).name().to_owned();
    cluster.start_daemon(&name, "cpu:2");
}

fn is_held(status: &Status) -> bool {
    let at = |progress: &m2t_common::protocol::status::RunProgress| progress.step == Step(HELD);
    status.phase == PhaseName::Training && status.progress.as_ref().is_some_and(at)
}

fn n_training(status: &Status) -> usize {
    let devices = status.machines.iter().flat_map(|machine| &machine.devices);
    devices.filter(|device| !device.ranks.is_empty()).count()
}

/// Waits until the other machines train without the victim, and returns their generation.
fn goes_on_without(cluster: &Cluster) -> Generation {
    let without = cluster.wait_for("the six devices left at the held step", |status| {
        is_held(status) && n_training(status) == 6
    });
    let victim = cluster.network().machine(VICTIM).name();
    let hosts = |machine: &MachineStatus| machine.devices.iter().any(|device| !device.ranks.is_empty());
    let trains = without
        .machines
        .iter()
        .any(|machine| machine.name.as_str() == victim && hosts(machine));
    assert!(!trains, "{:#?}", without.machines);
    without.generation
}

/// Waits until all eight devices train again, in a generation after `before`, and finishes the run.
fn takes_part_again(cluster: &mut Cluster, before: Generation) {
    // A group can grow only after it has committed a step.
    cluster.control.hold(HELD + 2);
    let whole = cluster.wait_for("all eight devices again", |status| {
        status.phase == PhaseName::Training && n_training(status) == 8
    });
    assert!(whole.generation > before, "{whole:#?}");
    finish(cluster);
}

fn finish(cluster: &mut Cluster) {
    assert_eq!(finish_but_for_metrics(cluster), Vec::from_iter(1..=N_STEPS));
    cluster.audit();
}

/// Returns the steps that have metrics.
fn finish_but_for_metrics(cluster: &mut Cluster) -> Vec<u64> {
    cluster.control.release();
    cluster.expect_exit(0);
    let said = cluster.audit_with_exit(0);
    assert!(
        said.contains("3 whole epochs, each of their 320 positions exactly once"),
        "{said}"
    );
    let newest = cluster
        .output()
        .join(format!("checkpoints/step-{N_STEPS:09}/manifest.json"));
    let manifest: Manifest = serde_json::from_slice(&std::fs::read(newest).unwrap()).unwrap();
    assert_eq!(
        manifest.state_digest,
        State::at(&cluster.recipe(), N_STEPS).digest()
    );
    let lines = cluster.metrics();
    lines.iter().map(|line| line["step"].as_u64().unwrap()).collect()
}

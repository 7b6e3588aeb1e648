//! The bytes that real trainers send from one machine to another.

use m2t_common::protocol::status::Status;
use testbed::{Cluster, ClusterSettings, Network};

/// Of the student, as PyTorch counts them.
const N_PARAMETERS: f64 = 2_910_000.0;
/// Student, teacher and momentum in float32.
const BYTES_OF_STATE: f64 = 12.0 * N_PARAMETERS;

/// The late join leaves the devices of the two machines interleaved.
#[test]
fn a_machine_sends_two_bytes_per_parameter_and_step_and_the_state_once() {
    let Some(network) = Network::new(2) else { return };
    let wire = network.wire([0, 1]).unwrap();
    let folder = tempfile::tempdir().unwrap();
    let settings = ClusterSettings {
        min_devices: Some(2),
        ..ClusterSettings::endless(folder.path())
    };

    let mut cluster = Cluster::new(settings).within(network);
    let keys =
        "channels=32 batch=8 pixels=8 reduction=exact16 run.measured_images=0 run.heartbeat_timeout=20s";
    cluster.coordinator_options = keys.split(' ').map(|key| format!("--set={key}")).collect();
    cluster.coordinator_options.push("--machines=1".to_owned());
    cluster.start_coordinator();
    cluster.start_daemon("m0", "cpu:2");
    cluster.wait_for_step(1);

    cluster.start_daemon("m1", "cpu:2");
    let has_traffic = |status: &Status| status.traffic.is_some();
    let status = cluster.wait_for("a step of both machines", has_traffic);
    cluster.wait_for_step(status.progress.unwrap().step.0 + 5);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);

    let metrics = cluster.metrics();
    let n_steps = metrics.iter().filter(|line| line["generation"] != 1).count() as f64;
    let [first, joined] = wire.bytes_sent().unwrap().map(|n| n as f64);
    let per_step = joined / n_steps;
    assert!((2.0..2.2).contains(&(per_step / N_PARAMETERS)), "{per_step}");
    assert!(
        (0.9..1.1).contains(&((first - joined) / BYTES_OF_STATE)),
        "{first} {joined}"
    );

    let reported = status.traffic.unwrap().bytes_per_step as f64;
    assert!(
        (0.9..=1.0).contains(&(reported / per_step)),
        "{reported} {per_step}"
    );
}

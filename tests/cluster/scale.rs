//! The published run's 16 machines of 8 devices, simulated.

use std::time::Duration;

use m2t_common::Step;
use testbed::fake::{State, losses};
use testbed::{Cluster, ClusterSettings, Fleet, FleetSettings};

use crate::{patient, wait_held_at};

const WORLD: u32 = 128;
const EXPERIMENT: &str = r#"
arch = "resnet18"
batch = 256
steps = 30
warmup_epochs = 0
[run]
heartbeat_timeout = "60s"
"#;

#[test]
fn a_run_on_128_devices_loses_no_step_when_its_first_machine_is_killed() {
    let mut cluster = Cluster::new(ClusterSettings {
        world: WORLD,
        min_devices: None,
        experiment: EXPERIMENT.to_owned(),
        ..patient()
    });
    cluster.coordinator_options = ["--start-devices", "128", "--min-devices", "8"]
        .map(String::from)
        .into();
    cluster.start_coordinator();
    let settings = FleetSettings {
        n_machines: 16,
        n_devices: 8,
        n_samples: 2560,
        step_duration: Duration::from_millis(5),
    };
    let fleet = Fleet::start(&cluster, settings);
    // Between the checkpoints of steps 10 and 20.
    fleet.train_until(15);
    wait_held_at(&cluster, 15);
    fleet.kill(0);
    let status = cluster.wait_for_devices(120);
    assert!(
        status.reason.contains("from step 15 in memory"),
        "{}",
        status.reason
    );
    fleet.train_until(30);
    cluster.expect_exit(0);

    let audit = cluster.audit();
    assert!(
        audit.contains("3 whole epochs, each of their 2560 positions exactly once"),
        "{audit}"
    );
    let digest = State::at(&cluster.recipe(), 30).digest();
    let manifest = cluster.output().join("checkpoints/step-000000030/manifest.json");
    assert!(std::fs::read_to_string(manifest).unwrap().contains(&digest));
    let metrics = cluster.metrics();
    assert_eq!(metrics.len(), 30);
    for (taken, line) in (0..).zip(&metrics) {
        assert_eq!(line["step"], taken + 1);
        assert_eq!(line["generation"], if taken < 15 { 1 } else { 2 });
        assert_eq!(
            line["loss_by_rank"],
            serde_json::json!(losses(Step(taken), WORLD).0)
        );
    }
}

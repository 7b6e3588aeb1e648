//! A real Prometheus with the shipped rules: each alert fires for its fault, and none for a healthy run.

use std::collections::BTreeSet;
use std::time::Duration;

use m2t_common::protocol::status::PhaseName;
use rustix::process::Signal;
use serde_json::Value;
use testbed::fake::Fault;
use testbed::{Cluster, ClusterSettings, DiskFault, FaultyProcessor, Process, S3, StoreFault};

use crate::prometheus::{Prometheus, Setup, replaced};
use crate::read;

/// Holds once the coordinator has been away for longer than any rule waits.
const LONG_GONE: &str = "max_over_time(up[5s]) == 0";

/// Returns a run of four ranks that does not end by itself, and that a loaded machine does not disturb.
fn endless(min_devices: u32, run_keys: &str) -> Cluster {
    let mut settings = ClusterSettings::fake();
    settings.min_devices = Some(min_devices);
    settings.experiment = replaced(&settings.experiment, "steps = 60", "steps = 100000");
    settings.experiment = replaced(&settings.experiment, "\"1s\"", "\"3s\"") + run_keys;
    let cluster = Cluster::new(settings);
    cluster.control.pace(Duration::from_millis(50));
    cluster
}

/// Starts machines a and b, and then a Prometheus. Returns once that has scraped them.
fn watch(cluster: &mut Cluster, setup: &Setup, n_each: usize) -> Prometheus {
    cluster.start_coordinator();
    for name in ["a", "b"] {
        cluster.start_daemon(name, &format!("cpu:{n_each}"));
    }
    cluster.wait_for_devices(2 * n_each);
    let prometheus = setup.start(cluster);
    prometheus.wait_for("up == 1");
    prometheus
}

fn fires(prometheus: &Prometheus, alert: &str) -> Vec<Value> {
    prometheus.wait_for(&format!("ALERTS{{alertname=\"{alert}\",alertstate=\"firing\"}}"))
}

/// Returns the names of all alerts that have ever fired.
fn fired(prometheus: &Prometheus) -> BTreeSet<String> {
    let all = prometheus.query("max_over_time(ALERTS{alertstate=\"firing\"}[1h])");
    let name = |labels: &Value| labels["alertname"].as_str().unwrap().to_owned();
    all.unwrap().iter().map(name).collect()
}

#[test]
fn every_alert_is_fired_by_a_test() {
    let tests = include_str!("alerts.rs");
    let rules = read("prometheus/alerts.yml");
    let page = read("prometheus/README.md");
    let names: Vec<_> = rules
        .lines()
        .filter_map(|line| line.split("- alert: ").nth(1))
        .collect();
    assert!(names.len() > 10);
    for name in names {
        assert!(
            tests.contains(&format!("fires(&prometheus, \"{name}\")")),
            "{name}"
        );
        assert!(page.contains(name), "{name}");
    }
}

#[test]
fn a_healthy_run_with_two_ranks_a_device_raises_no_alert_up_to_and_after_its_end() {
    let Some(mut setup) = Setup::new() else { return };
    // The test holds the run before its end. How long that takes must not matter.
    setup.rules = replaced(
        &setup.rules,
        "rate(m2t_steps_committed_total[10m])",
        "m2t_steps_committed_total",
    );
    let mut settings = ClusterSettings::fake();
    settings.min_devices = Some(2);
    settings.experiment = replaced(&settings.experiment, "\"1s\"", "\"10s\"");
    let mut cluster = Cluster::new(settings);
    cluster.control.pace(Duration::from_millis(10));
    cluster.control.hold(45);
    let prometheus = watch(&mut cluster, &setup, 1);
    prometheus.wait_for("count_over_time(up[1h]) > 4 and m2t_step == 45");
    prometheus.wait_for("m2t_steps_committed_total{job=\"m2t\"} == 45");
    cluster.control.release();
    cluster.expect_exit(0);
    prometheus.wait_for(LONG_GONE);
    assert_eq!(fired(&prometheus), BTreeSet::new());
}

#[test]
fn a_run_that_an_operator_pauses_and_stops_raises_no_alert() {
    let Some(setup) = Setup::new() else { return };
    let mut cluster = endless(2, "");
    let prometheus = watch(&mut cluster, &setup, 1);
    prometheus.wait_for("count_over_time(up[1h]) > 3");
    cluster.order(&["pause"]).unwrap();
    prometheus.wait_for("min_over_time(m2t_phase{phase=\"paused\"}[4s]) == 1");
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    prometheus.wait_for(LONG_GONE);
    assert_eq!(fired(&prometheus), BTreeSet::new());
}

#[test]
fn failing_trainers_raise_alerts_until_the_run_has_failed() {
    let Some(setup) = Setup::new() else { return };
    let mut cluster = endless(1, "restarts = 3\n");
    let prometheus = watch(&mut cluster, &setup, 1);
    let fail = |cluster: &Cluster, device| {
        let generation = cluster.wait_for_devices(2).generation;
        cluster.control.fault(device, 0, Fault::Exit(1));
        cluster.wait_for("a regroup", |status| status.generation > generation);
    };
    for device in ["a:0", "b:0", "a:0", "b:0", "a:0", "b:0", "b:0"] {
        fail(&cluster, device);
    }
    fires(&prometheus, "M2tManyRegroups");
    fires(&prometheus, "M2tMachineOut");
    fires(&prometheus, "M2tFewerDevices");
    cluster.control.fault("a:0", 0, Fault::Exit(1));
    cluster.expect_exit(3);
    prometheus.wait_for(LONG_GONE);
    fires(&prometheus, "M2tRunFailed");
    assert!(!fired(&prometheus).contains("M2tCoordinatorGone"));
}

#[test]
fn a_diverged_run_raises_an_alert_that_outlasts_its_coordinator() {
    let Some(setup) = Setup::new() else { return };
    let mut cluster = endless(2, "");
    cluster.options = vec!["--service"];
    cluster.control.hold(13);
    cluster.control.diverge(14);
    let prometheus = watch(&mut cluster, &setup, 1);
    fires(&prometheus, "M2tNoSteps");
    cluster.control.release();
    cluster.wait_for("the pause", |status| status.phase == PhaseName::Paused);
    fires(&prometheus, "M2tLossNotFinite");
    fires(&prometheus, "M2tPausedByFault");
    cluster.coordinator().signal(Signal::TERM);
    cluster.coordinator().expect_exit(5);
    fires(&prometheus, "M2tCoordinatorGone");
    prometheus.wait_for("absent(ALERTS{alertname=\"M2tPausedByFault\"})");
    cluster.start_coordinator();
    assert_eq!(fires(&prometheus, "M2tPausedByFault")[0]["cause"], "not_finite");
    cluster.coordinator().kill();
    prometheus.wait_for(LONG_GONE);
    fires(&prometheus, "M2tCoordinatorGone");
}

#[test]
fn lost_machines_and_a_late_successor_with_an_old_token_raise_alerts() {
    let Some(mut setup) = Setup::new() else { return };
    // The rule takes a mean, and the first regroup is quick.
    setup.rules = replaced(&setup.rules, "seconds_count[1h]) > 10", "seconds_count[1h]) > 3");
    let mut cluster = endless(1, "");
    let prometheus = watch(&mut cluster, &setup, 1);
    cluster.daemon("b").kill();
    assert_eq!(fires(&prometheus, "M2tMachineLost")[0]["machine"], "b");
    prometheus.wait_for("m2t_machines_missing == 1 and m2t_speed_ratio == 0.5");

    cluster.daemon("a").kill();
    fires(&prometheus, "M2tWaitsForDevices");
    prometheus.wait_for("max_over_time(m2t_phase{phase=\"training\"}[11s]) == 0 and ignoring(phase) count_over_time(up[1h]) > 12");
    let mut command = cluster.program("m2t-coordinator");
    command.args(["token", "new", "--role", "worker", "--days", "6", "--state"]);
    let token = Process::start("token", command.arg(cluster.output().join("state"))).output();
    // The file keeps its mode.
    let file = cluster.path("short.token");
    std::fs::copy(cluster.token_file("worker"), &file).unwrap();
    std::fs::write(&file, token).unwrap();
    let _successor = cluster.daemon_process("b", "cpu:1", &["--token-file", file.to_str().unwrap()]);
    fires(&prometheus, "M2tSlowRecovery");
    let expiring = fires(&prometheus, "M2tTokenExpires");
    assert!(
        matches!(&expiring[..], [only] if only["role"] == "worker"),
        "{expiring:?}"
    );
}

#[test]
fn a_slow_device_slow_data_a_collapse_and_a_full_disk_raise_alerts() {
    let Some(mut setup) = Setup::new() else { return };
    setup.rules = replaced(&replaced(&setup.rules, "6 * 3600", "1"), "offset 6h", "offset 1s");
    let mut cluster = endless(4, "on_collapse = \"warn\"\n");
    let disk = cluster.with_bad_disk();
    cluster.control.pace_of("b:1", Duration::from_millis(100));
    cluster.control.starve();
    cluster.control.collapse();
    let prometheus = watch(&mut cluster, &setup, 2);
    prometheus.wait_for("m2t_checkpoint_last_step");
    disk.fail(DiskFault::Full);
    let slow = fires(&prometheus, "M2tSlowDevice");
    assert!(
        matches!(&slow[..], [only] if only["machine"] == "b" && only["device"] == "1"),
        "{slow:?}"
    );
    assert_eq!(prometheus.wait_for("m2t_device_step_seconds").len(), 4 * 3);
    fires(&prometheus, "M2tWaitsForData");
    fires(&prometheus, "M2tEncoderIsBad");
    fires(&prometheus, "M2tCheckpointFailed");
    fires(&prometheus, "M2tCheckpointOld");
}

#[test]
fn a_device_that_computes_wrongly_raises_alerts() {
    let Some(setup) = Setup::new() else { return };
    let folder = tempfile::tempdir().unwrap();
    let mut settings = ClusterSettings::endless(folder.path());
    settings.experiment = settings.experiment.replace("pixels = 32", "pixels = 16");
    settings.experiment = settings.experiment.replace("channels = 16", "channels = 8");
    settings.experiment = settings.experiment.replace("batch = 32", "batch = 16");
    settings.experiment += "verify_every = 2\nmeasured_images = 0\n";
    settings.experiment.insert_str(0, FaultyProcessor::KERNELS);
    let mut cluster = Cluster::new(settings);
    let faulty = FaultyProcessor::lasting(folder.path(), &cluster.path("broken"));
    let prometheus = watch(&mut cluster, &setup, 1);
    let _third = cluster.daemon_process("c", "cpu:1", &faulty.options());
    // A machine that breaks before its trial step is refused instead.
    let joined = cluster.wait_for_devices(3).progress.unwrap().step;
    cluster.wait_for_step(joined.0 + 2);
    prometheus.wait_for("m2t_verified_step > 0 and m2t_mismatches_total == 0");
    std::fs::write(cluster.path("broken"), "").unwrap();
    fires(&prometheus, "M2tResultsDiffer");
    fires(&prometheus, "M2tDeviceQuarantined");
    cluster.wait_for_devices(2);
    let mut status = cluster.m2t(&["status"]);
    for words in [
        "each device is checked within 2 steps",
        "✗ 0 cpu  in quarantine",
        "c:0 computes wrongly",
    ] {
        assert!(status.output().contains(words), "{}", status.output());
    }
}

#[test]
fn a_store_that_is_away_raises_the_alerts_of_the_mirror() {
    let Some(mut setup) = Setup::new() else { return };
    let Some(s3) = S3::start() else { return };
    setup.rules = replaced(
        &setup.rules,
        "m2t_mirror_lag_seconds > 1800",
        "m2t_mirror_lag_seconds > 1",
    );
    let mut cluster = endless(2, "");
    cluster.coordinator_options = vec!["--mirror".to_owned(), s3.url("run")];
    cluster.coordinator_variables = s3.environment();
    let prometheus = watch(&mut cluster, &setup, 1);
    prometheus.wait_for("m2t_mirror_step > 0");
    s3.proxy.fail(StoreFault::Cut);
    fires(&prometheus, "M2tMirrorFailing");
    fires(&prometheus, "M2tMirrorBehind");
    prometheus.wait_for("m2t_mirror_lag_steps > 0");
    s3.proxy.heal();
    prometheus.wait_for("m2t_mirror_failing == 0");
}

//! Workers that are set up once, and serve one run after another.

use rustix::process::Signal;
use testbed::{Cluster, ClusterSettings, Process};

use crate::{assert_finished, patient, wait_held_at};

fn with_credentials(cluster: &mut Cluster, options: &[&str]) {
    let credentials = cluster.path("credentials").display().to_string();
    cluster.coordinator_options = vec!["--credentials".to_owned(), credentials];
    cluster
        .coordinator_options
        .extend(options.iter().map(ToString::to_string));
    cluster.start_coordinator();
}

fn token_command(cluster: &Cluster, arguments: &[&str]) -> String {
    let mut command = cluster.program("m2t-coordinator");
    command.arg("token").args(arguments);
    let mut process = Process::start(
        "token",
        command.arg("--credentials").arg(cluster.path("credentials")),
    );
    process.expect_exit(0);
    process.output().trim().to_owned()
}

/// Returns a worker with a token of its own, and that token's id.
fn standing_worker(cluster: &Cluster, name: &str) -> (Process, String) {
    let token = token_command(cluster, &["new", "--role", "worker"]);
    let file = cluster.path(&format!("{name}.token"));
    std::fs::write(&file, &token).unwrap();
    std::fs::set_permissions(&file, std::os::unix::fs::PermissionsExt::from_mode(0o600)).unwrap();

    let options = ["--stay", "--service", "--token-file", file.to_str().unwrap()];
    let id = token.split('.').nth(3).unwrap().to_owned();
    (cluster.daemon_process(name, "cpu:2", &options), id)
}

fn put_away(cluster: &Cluster, name: &str) {
    std::fs::rename(cluster.output(), cluster.path(name)).unwrap();
}

#[test]
fn two_workers_serve_run_after_run_but_no_stranger_and_not_once_revoked() {
    let mut cluster = Cluster::new(ClusterSettings {
        min_devices: None,
        ..patient()
    });
    with_credentials(&mut cluster, &[]);
    let (mut a, _) = standing_worker(&cluster, "a");
    let (mut b, id_of_b) = standing_worker(&cluster, "b");
    assert_finished(&mut cluster);
    put_away(&cluster, "first");

    // This coordinator has a certificate of its own.
    cluster.coordinator_options.clear();
    cluster.start_coordinator();
    a.wait_for_text("is not the one that the token names");
    assert_eq!(cluster.status().unwrap().machines, []);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    put_away(&cluster, "of-a-stranger");

    cluster.control.hold(13);
    with_credentials(&mut cluster, &["--set", "seed=7", "--set", "steps=30"]);
    assert_eq!(wait_held_at(&cluster, 13).machines.len(), 2);

    // The folder of the first run must not reach the second, even if it names the address.
    let addresses = cluster.output().join("coordinator.json");
    std::fs::copy(addresses, cluster.path("first/coordinator.json")).unwrap();
    let mut stop = Process::start(
        "m2t",
        cluster.program("m2t").arg("stop").arg(cluster.path("first")),
    );
    stop.expect_words(1, "serves another run");

    Process::start("m2t", cluster.program("m2t").arg("stop").arg(cluster.output())).expect_exit(0);
    cluster.expect_exit(4);
    put_away(&cluster, "second");

    token_command(&cluster, &["revoke", &id_of_b]);
    with_credentials(&mut cluster, &[]);
    b.wait_for_text("was revoked");
    cluster.wait_for("machine a", |status| status.reason.starts_with("2 of 4 devices"));
    cluster.order(&["begin"]).unwrap();
    assert_eq!(wait_held_at(&cluster, 13).machines.len(), 1);

    cluster.order(&["drain", "a"]).unwrap();
    a.expect_exit(4);
    b.signal(Signal::TERM);
    b.expect_exit(5);
}

#[test]
fn a_worker_that_one_run_refuses_asks_it_once_and_serves_the_next() {
    let mut cluster = Cluster::new(patient());
    with_credentials(&mut cluster, &[]);
    cluster.start_daemon("a", "cpu:1");
    cluster.wait_for("machine a", |status| status.machines.len() == 1);

    let twin = cluster.daemon_process("twin", "cpu:4", &["--stay", "--name", "a"]);
    twin.wait_for_text("waiting for the next run");
    // Longer than its pause before a new start.
    std::thread::sleep(std::time::Duration::from_secs(3));
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    assert_eq!(cluster.events("machine_refused").len(), 1);

    cluster.forget_daemon("a");
    with_credentials(&mut cluster, &[]);
    assert_finished(&mut cluster);
}

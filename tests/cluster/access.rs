//! Tokens, roles and certificates: who may connect to a coordinator, and what each role may do.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::Command;

use m2t_common::Timestamp;
use m2t_common::protocol::access::{Fingerprint, Keys, Role, Token, TokenId};
use m2t_common::protocol::status::PhaseName;
use testbed::{Binaries, Cluster, Process};

use crate::{assert_finished, held_at, patient};

/// Starts a command line of a user without a keyring.
fn without_token(cluster: &Cluster, line: &str) -> Process {
    let (program, arguments) = line.split_once(' ').unwrap_or((line, ""));
    let mut command = Command::new(Binaries::get().path(program));
    command
        .args(arguments.split_whitespace())
        .args(["--coordinator", &cluster.address().to_string()])
        .env("M2T_TOKENS", cluster.path("nobody"))
        .env("TMPDIR", cluster.path(""));
    if program == "m2t-worker" {
        command
            .arg("--trainer")
            .arg(Binaries::get().path("m2t-fake-trainer"));
    }
    Process::start(program, &mut command)
}

fn with_token(cluster: &Cluster, line: &str, file: &Path) -> Process {
    without_token(cluster, &format!("{line} --token-file {}", file.display()))
}

fn write(path: &Path, token: &str) {
    std::fs::write(path, token).unwrap();
    std::fs::set_permissions(path, std::fs::Permissions::from_mode(0o600)).unwrap();
}

fn token(cluster: &Cluster, role: &str) -> String {
    std::fs::read_to_string(cluster.token_file(role))
        .unwrap()
        .trim()
        .to_owned()
}

fn alone() -> Cluster {
    let mut cluster = Cluster::new(patient());
    cluster.start_coordinator();
    cluster
}

#[test]
fn without_a_token_nobody_joins_watches_or_steers() {
    let cluster = alone();
    let lacking = "there is no token for it here";
    let orders = "status,pause,resume,stop,drain a,readmit a,dismiss a,begin,elastic,deadline --remove,deadline --time 1h";
    for order in orders.split(',') {
        without_token(&cluster, &format!("m2t {order}")).expect_words(1, lacking);
        // Without TLS, as for a coordinator started with `--insecure`, the command fails too.
        without_token(&cluster, &format!("m2t {order} --insecure")).expect_exit(1);
    }
    without_token(&cluster, "m2t-worker").expect_words(2, lacking);

    let status = cluster.status().unwrap();
    assert_eq!((status.phase, status.machines.len()), (PhaseName::Gathering, 0));
}

#[test]
fn a_role_may_do_what_is_its_and_nothing_else() {
    let mut cluster = held_at(5, patient());
    let [worker, operator, viewer] = ["worker", "operator", "viewer"].map(|role| cluster.token_file(role));
    for (file, who) in [(&worker, "a worker's"), (&viewer, "a viewer's")] {
        with_token(&cluster, "m2t status", file).expect_exit(0);
        let refusal = format!("{who} token does not let you steer a run");
        for order in ["m2t pause", "m2t stop", "m2t drain a"] {
            with_token(&cluster, order, file).expect_words(1, &refusal);
        }
    }
    for (file, who) in [(&operator, "an operator's"), (&viewer, "a viewer's")] {
        let refusal = format!("{who} token does not let you join a run");
        with_token(&cluster, "m2t-worker --name c", file).expect_words(2, &refusal);
    }

    let machines = cluster.status().unwrap().machines.len();
    assert_eq!(machines, 2, "no other machine may join");
    with_token(&cluster, "m2t pause", &operator).expect_exit(0);
    cluster.wait_for("the pause", |status| status.phase == PhaseName::Paused);
    cluster.control.release();
    cluster.m2t(&["resume"]).expect_exit(0);
    assert_finished(&mut cluster);
}

#[test]
fn a_worker_that_meets_another_certificate_says_so_and_says_nothing_to_it() {
    let (cluster, other) = (alone(), alone());
    let mut worker = with_token(&cluster, "m2t-worker", &other.token_file("worker"));
    let said = worker.expect_words(2, "is not the one that the token names");
    assert!(said.contains("nothing was sent to it"), "{said}");
    assert!(
        !said.contains(&token(&other, "worker")[40..80]),
        "the message contains a secret: {said}"
    );
    assert_eq!(cluster.status().unwrap().machines, []);
}

#[test]
fn expired_forged_and_revoked_tokens_let_nobody_in() {
    let cluster = alone();
    let keys = std::fs::read_to_string(cluster.output().join("state/security/keys.json")).unwrap();
    let keys: Keys = serde_json::from_str(&keys).unwrap();
    let honest: Token = token(&cluster, "operator").parse().unwrap();
    let expired = keys
        .issue_token(
            Role::Operator,
            TokenId(7),
            Timestamp(1_000_000),
            honest.fingerprint,
        )
        .unwrap();
    let promoted = token(&cluster, "viewer").replace(".viewer.", ".operator.");
    let elsewhere = Token {
        fingerprint: Fingerprint::of(b"another"),
        ..honest
    };
    let file = cluster.path("token");
    for (text, expected) in [
        (
            expired.expose(),
            "the operator token 0000000000000007 has expired",
        ),
        (promoted, "not one of this coordinator's"),
        (elsewhere.expose(), "is not the one that the token names"),
        ("m2t.operator".to_owned(), "holds no token"),
    ] {
        write(&file, &text);
        with_token(&cluster, "m2t stop", &file).expect_words(1, expected);
    }
    // The running coordinator applies a revocation or a rotation at once.
    let state = cluster.output().join("state").display().to_string();
    let tokens = |arguments: &[&str]| {
        let mut command = cluster.program("m2t-coordinator");
        command.arg("token").args(arguments).args(["--state", &state]);
        let mut process = Process::start("m2t-coordinator token", &mut command);
        process.expect_exit(0);
        process.output()
    };
    let made = tokens(&["new", "--role", "operator", "--days", "1"]);
    write(&file, &made);
    let pause = || with_token(&cluster, "m2t pause", &file);
    pause().expect_exit(0);
    let id = made.split('.').nth(3).unwrap();
    tokens(&["revoke", id]);
    pause().expect_words(1, "was revoked");
    let before = token(&cluster, "operator");
    write(&file, &before);
    pause().expect_exit(0);
    tokens(&["rotate"]);
    pause().expect_words(1, "was revoked");
    assert_ne!(token(&cluster, "operator"), before);
    cluster.m2t(&["pause"]).expect_exit(0);
}

#[test]
fn a_connected_worker_renews_its_copy_of_the_token() {
    let cluster = alone();
    let keys = std::fs::read_to_string(cluster.output().join("state/security/keys.json")).unwrap();
    let keys: Keys = serde_json::from_str(&keys).unwrap();
    let current: Token = token(&cluster, "worker").parse().unwrap();
    let day_before = Timestamp(current.grant.expires().0 - 86_400_000);
    let copy = keys.issue_token(Role::Worker, current.grant.id, day_before, current.fingerprint);
    let file = cluster.path("token");
    write(&file, &copy.unwrap().expose());

    let _worker = with_token(&cluster, "m2t-worker", &file);
    let kept = cluster.path(&format!("nobody/renewed/{}.token", current.grant.id));
    let renewed = testbed::wait_for("the renewed token", || std::fs::read_to_string(&kept).ok());
    assert_eq!(renewed.trim(), current.expose());
}

#[test]
fn secrets_are_kept_where_only_their_user_reads_them() {
    let mut cluster = alone();
    let file = cluster.token_file("worker");
    let loose = |mode: u32| {
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    loose(0o640);
    let said = with_token(&cluster, "m2t-worker", &file).expect_words(2, "mode 640");
    assert!(said.contains("chmod 600"), "{said}");

    cluster.coordinator().kill();
    let said = cluster.coordinator_process().expect_words(2, "mode 640");
    assert!(said.contains("token rotate"), "{said}");
    loose(0o600);
    cluster.start_coordinator();
    let secret = token(&cluster, "worker").split('.').nth(5).unwrap().to_owned();
    cluster.coordinator().kill();
    let said = cluster.coordinator().output();
    assert!(said.contains("worker.token"), "{said}");
    assert!(!said.contains(&secret), "{said}");
}

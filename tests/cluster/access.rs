//! Tokens, roles and certificates: who may connect to a coordinator, and what each role may do.

use std::path::Path;
use std::process::Command;

use m2t_common::Timestamp;
use m2t_common::protocol::access::{Fingerprint, Keys, Role, Token, TokenId};
use m2t_common::protocol::status::PhaseName;
use testbed::{Binaries, Cluster, Process};

use crate::{assert_finished, held_at, patient};

/// Starts a program of a user without a keyring.
fn without_token(cluster: &Cluster, program: &str, arguments: &[&str]) -> Process {
    let mut command = Command::new(Binaries::get().path(program));
    command
        .args(arguments)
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

fn ended(mut process: Process, code: i32) -> String {
    process.expect_exit(code);
    process.output()
}

fn write(path: &Path, token: &str) {
    use std::os::unix::fs::PermissionsExt;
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
    for arguments in [
        &["status"][..],
        &["pause"],
        &["resume"],
        &["stop"],
        &["drain", "a"],
        &["readmit", "a"],
        &["dismiss", "a"],
        &["begin"],
        &["elastic"],
        &["deadline", "--remove"],
        &["deadline", "--time", "1h"],
    ] {
        let said = ended(without_token(&cluster, "m2t", arguments), 1);
        assert!(
            said.contains("there is no token for it here"),
            "{arguments:?}: {said}"
        );
        // Without TLS, as for a coordinator started with `--insecure`, the command fails too.
        let plain = [arguments, &["--insecure"]].concat();
        ended(without_token(&cluster, "m2t", &plain), 1);
    }
    let said = ended(without_token(&cluster, "m2t-worker", &[]), 2);
    assert!(said.contains("there is no token for it here"), "{said}");
    let status = cluster.status().unwrap();
    assert_eq!((status.phase, status.machines.len()), (PhaseName::Gathering, 0));
}

#[test]
fn a_role_may_do_what_is_its_and_nothing_else() {
    let mut cluster = held_at(5, patient());
    let files = ["worker", "operator", "viewer"].map(|role| cluster.token_file(role).display().to_string());
    let [worker, operator, viewer] = &files;
    for (file, who) in [(worker, "a worker's"), (viewer, "a viewer's")] {
        ended(
            without_token(&cluster, "m2t", &["status", "--token-file", file]),
            0,
        );
        for order in [&["pause"][..], &["stop"], &["drain", "a"]] {
            let said = ended(
                without_token(&cluster, "m2t", &[order, &["--token-file", file]].concat()),
                1,
            );
            assert!(
                said.contains(&format!("{who} token does not let you steer a run")),
                "{said}"
            );
        }
    }
    for (file, who) in [(operator, "an operator's"), (viewer, "a viewer's")] {
        let said = ended(
            without_token(&cluster, "m2t-worker", &["--name", "c", "--token-file", file]),
            2,
        );
        assert!(
            said.contains(&format!("{who} token does not let you join a run")),
            "{said}"
        );
    }
    let machines = cluster.status().unwrap().machines.len();
    assert_eq!(machines, 2, "no other machine may join");
    ended(
        without_token(&cluster, "m2t", &["pause", "--token-file", operator]),
        0,
    );
    cluster.wait_for("the pause", |status| status.phase == PhaseName::Paused);
    cluster.control.release();
    ended(cluster.m2t(&["resume"]), 0);
    assert_finished(&mut cluster);
}

#[test]
fn a_worker_that_meets_another_certificate_says_so_and_says_nothing_to_it() {
    let (cluster, other) = (alone(), alone());
    let file = other.token_file("worker").display().to_string();
    let said = ended(without_token(&cluster, "m2t-worker", &["--token-file", &file]), 2);
    assert!(
        said.contains("is not the one that the token names") && said.contains("nothing was sent to it"),
        "{said}"
    );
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
        let said = ended(
            without_token(&cluster, "m2t", &["stop", "--token-file", file.to_str().unwrap()]),
            1,
        );
        assert!(said.contains(expected), "{said}");
    }
    // The running coordinator applies a revocation or a rotation at once.
    let state = cluster.output().join("state").display().to_string();
    let tokens = |arguments: &[&str]| {
        let mut command = cluster.program("m2t-coordinator");
        command.arg("token").args(arguments).args(["--state", &state]);
        ended(Process::start("m2t-coordinator token", &mut command), 0)
    };
    let made = tokens(&["new", "--role", "operator", "--days", "1"]);
    write(&file, &made);
    let pause = ["pause", "--token-file", file.to_str().unwrap()];
    ended(without_token(&cluster, "m2t", &pause), 0);
    let id = made.split('.').nth(3).unwrap();
    tokens(&["revoke", id]);
    let said = ended(without_token(&cluster, "m2t", &pause), 1);
    assert!(said.contains("was revoked"), "{said}");
    let before = token(&cluster, "operator");
    write(&file, &before);
    ended(without_token(&cluster, "m2t", &pause), 0);
    tokens(&["rotate"]);
    let said = ended(without_token(&cluster, "m2t", &pause), 1);
    assert!(said.contains("was revoked"), "{said}");
    assert_ne!(token(&cluster, "operator"), before);
    ended(cluster.m2t(&["pause"]), 0);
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

    let _worker = without_token(&cluster, "m2t-worker", &["--token-file", file.to_str().unwrap()]);
    let kept = cluster.path(&format!("nobody/renewed/{}.token", current.grant.id));
    let renewed = testbed::wait_for("the renewed token", || std::fs::read_to_string(&kept).ok());
    assert_eq!(renewed.trim(), current.expose());
}

#[test]
fn secrets_are_kept_where_only_their_user_reads_them() {
    let mut cluster = alone();
    let file = cluster.token_file("worker");
    let loose = |mode: u32| {
        use std::os::unix::fs::PermissionsExt;
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
    };
    loose(0o640);
    let said = ended(
        without_token(&cluster, "m2t-worker", &["--token-file", file.to_str().unwrap()]),
        2,
    );
    assert!(said.contains("mode 640") && said.contains("chmod 600"), "{said}");
    cluster.coordinator().kill();
    let mut again = cluster.program("m2t-coordinator");
    again
        .args([
            "--experiment",
            "small.toml",
            "--world",
            "4",
            "--listen",
            "127.0.0.1:0",
            "--output",
        ])
        .arg(cluster.output())
        .arg("--data")
        .arg(cluster.path("data"))
        .current_dir(cluster.path(""));
    let said = ended(Process::start("coordinator", &mut again), 2);
    assert!(
        said.contains("mode 640") && said.contains("token rotate"),
        "{said}"
    );
    loose(0o600);
    cluster.start_coordinator();
    let secret = token(&cluster, "worker").split('.').nth(5).unwrap().to_owned();
    cluster.coordinator().kill();
    let said = cluster.coordinator().output();
    assert!(said.contains("worker.token"), "{said}");
    assert!(!said.contains(&secret), "{said}");
}

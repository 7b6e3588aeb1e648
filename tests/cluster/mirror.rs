//! `--mirror`, with a real S3 server.

mod faults;

use std::path::Path;

use m2t_run_files::checkpoints::CheckpointFolder;
use rustix::process::Signal;
use testbed::{Cluster, Process, S3, Sharing, StoreFault};

use crate::{assert_finished, rollbacks, wait_held_at, with_timeout};

/// The lease of a mirror follows the heartbeat timeout, and some tests wait until it has run out.
fn mirrored(s3: &S3) -> Cluster {
    let mut cluster = Cluster::new(with_timeout("6s"));
    cluster.sharing = Sharing::Spool;
    cluster.coordinator_options = vec!["--mirror".to_owned(), s3.url("run")];
    cluster.coordinator_variables = s3.environment();
    cluster
}

fn start(cluster: &mut Cluster) {
    cluster.start_coordinator();
    cluster.start_daemon("a", "cpu:4");
}

/// Starts a run, and holds it at step 13 with the checkpoint of step 8 in the mirror.
fn held(s3: &S3) -> Cluster {
    let mut cluster = mirrored(s3);
    cluster.control.hold(13);
    start(&mut cluster);
    cluster
        .coordinator()
        .wait_for_text("mirrored the run up to checkpoint step-000000008");
    cluster
}

/// Starts a coordinator that is expected to end by itself.
fn coordinator(cluster: &Cluster, s3: &S3, arguments: &str) -> Process {
    let mut command = cluster.program("m2t-coordinator");
    command.current_dir(cluster.path("")).envs(s3.environment());
    let arguments = arguments.replace("RUN", "--world 4 --experiment small.toml --listen 127.0.0.1:0");
    Process::start("another coordinator", command.args(arguments.split(' ')))
}

fn is_refused(mut coordinator: Process, words: &str) {
    coordinator.expect_words(2, words);
}

fn audit(cluster: &Cluster, run: &Path) -> String {
    let mut audit = Process::start("m2t audit", cluster.program("m2t").arg("audit").arg(run));
    audit.expect_exit(0);
    audit.output()
}

#[test]
fn a_run_outlives_a_failing_store_and_its_mirror_has_all_but_the_credentials() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = held(&s3);
    let mirror = s3.url("run");
    is_refused(
        coordinator(&cluster, &s3, &format!("RUN --output second --mirror {mirror}")),
        "another coordinator (on ",
    );
    assert!(!cluster.path("second/recipe.json").exists());
    s3.proxy.fail_next(1, StoreFault::LostAnswer);
    cluster.control.hold(25);
    cluster
        .coordinator()
        .wait_for_text("mirrored the run up to checkpoint step-000000024");
    s3.proxy.fail(StoreFault::Cut);
    cluster.control.release();
    cluster.daemon("a").expect_exit(0);
    cluster.coordinator().wait_for_text("falls behind");
    s3.proxy.heal();
    assert_finished(&mut cluster);

    let token = std::fs::read_to_string(cluster.token_file("worker")).unwrap();
    let objects = s3.list("run");
    let kept = objects.iter().filter(|name| name.ends_with("state.safetensors"));
    assert_eq!(
        kept.count(),
        std::fs::read_dir(cluster.output().join("checkpoints"))
            .unwrap()
            .count()
    );
    let texts = objects
        .iter()
        .map(|name| String::from_utf8_lossy(&s3.get(name)).into_owned());
    for text in texts.chain([cluster.coordinator().output()]) {
        assert!(
            ![token.trim(), "PRIVATE KEY", S3::SECRET]
                .iter()
                .any(|secret| text.contains(secret)),
            "{text}"
        );
    }
    coordinator(&cluster, &s3, &format!("restore {mirror} --output copy")).expect_exit(0);
    let seal = |run: &str| std::fs::read(cluster.path(run).join("seal.b3")).unwrap();
    assert_eq!(seal("copy"), seal("output"));
    assert!(audit(&cluster, &cluster.path("copy")).contains("3 whole epochs"));
    let mut again = coordinator(&cluster, &s3, &format!("RUN --output third --mirror {mirror}"));
    again.expect_words(0, "finished at step 60");
}

#[test]
fn kept_epochs_outlive_a_restart_without_the_key_a_rollback_an_extension_and_the_folder() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = mirrored(&s3);
    cluster.sharing = Sharing::Shared;
    let usual = cluster.coordinator_options.clone();
    cluster
        .coordinator_options
        .push("--set=run.keep_every=1".to_owned());
    cluster.control.hold(58);
    start(&mut cluster);
    wait_held_at(&cluster, 58);
    rollbacks::stop(&mut cluster);
    cluster.forget_daemon("a");
    cluster.control.release();

    cluster.coordinator_options.clone_from(&usual);
    cluster.start_coordinator();
    cluster.order(&["resume", "--from", "20"]).unwrap();
    cluster.coordinator().wait_for_text("goes back");
    cluster.start_daemon("a", "cpu:4");
    assert_finished(&mut cluster);

    cluster.forget_daemon("a");
    let extension = ["--extend", "--set=steps=100"].map(str::to_owned);
    cluster.coordinator_options.extend(extension);
    start(&mut cluster);
    cluster.expect_exit(0);

    let restore = format!("restore {} --output copy", s3.url("run"));
    coordinator(&cluster, &s3, &restore).expect_exit(0);
    for folder in [cluster.output(), cluster.path("copy")] {
        let names = CheckpointFolder::of(&folder)
            .list_by_ledger()
            .unwrap()
            .of_any_owner();
        let steps = Vec::from_iter(names.iter().map(|name| name.step().0));
        assert_eq!(steps, [20, 40, 60, 80, 96, 100]);
    }
}

#[test]
fn the_last_healthy_checkpoint_outlives_a_killed_coordinator_and_the_folder() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = mirrored(&s3);
    cluster.sharing = Sharing::Shared;
    cluster
        .coordinator_options
        .push("--set=run.on_collapse=warn".to_owned());
    cluster.control.collapse_after(8);
    cluster.control.hold(41);
    start(&mut cluster);
    cluster
        .coordinator()
        .wait_for_text("mirrored the run up to checkpoint step-000000040");
    cluster.coordinator().kill();
    cluster.start_coordinator();
    wait_held_at(&cluster, 41);
    rollbacks::stop(&mut cluster);
    cluster.forget_daemon("a");
    cluster.control.release();

    // Trainers may outlive the folder, and leave a checkpoint in its place.
    let stray = "checkpoints/step-000000048";
    std::fs::remove_dir_all(cluster.output()).unwrap();
    std::fs::create_dir_all(cluster.output().join(stray)).unwrap();
    start(&mut cluster);
    cluster.expect_exit(0);
    assert!(cluster.output().join("set-aside/1").join(stray).is_dir());

    let restore = format!("restore {} --output copy", s3.url("run"));
    coordinator(&cluster, &s3, &restore).expect_exit(0);
    for folder in [cluster.output(), cluster.path("copy")] {
        let listing = CheckpointFolder::of(&folder).list_by_ledger().unwrap();
        let steps = Vec::from_iter(listing.of_any_owner().iter().map(|name| name.step().0));
        assert_eq!(steps, [8, 56, 60]);
    }
}

#[test]
fn a_coordinator_that_was_replaced_while_it_stood_still_cannot_write_the_mirror() {
    let Some(s3) = S3::start() else { return };
    let mut first = held(&s3);
    first.coordinator().signal(Signal::STOP);
    let mut second = mirrored(&s3);
    start(&mut second);
    assert_finished(&mut second);
    assert!(
        second
            .coordinator()
            .output()
            .contains("formed generation 2 from step 8")
    );
    let head = s3.get("run/mirror.json");

    first.coordinator().signal(Signal::CONT);
    first.coordinator().expect_exit(3);
    assert!(first.coordinator().output().contains("has taken over the mirror"));
    assert_eq!(s3.get("run/mirror.json"), head);
    let arguments = format!("RUN --output output --mirror {}", s3.url("run"));
    is_refused(coordinator(&first, &s3, &arguments), "was continued elsewhere");
}

#[test]
fn a_damaged_mirror_is_never_taken_for_whole() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = held(&s3);
    wait_held_at(&cluster, 13);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    let mirror = s3.url("run");
    let restore = |to: &str| coordinator(&cluster, &s3, &format!("restore {mirror} --output {to}"));
    let damage = |name: &str| {
        let mut bytes = s3.get(name);
        *bytes.last_mut().unwrap() ^= 1;
        s3.put(name, &bytes);
    };
    damage("run/checkpoints/step-000000013/state.safetensors");
    let mut older = restore("older");
    older.expect_words(0, "step-000000013 is damaged");
    assert!(cluster.path("older/checkpoints/step-000000008").is_dir());
    assert!(!cluster.path("older/checkpoints/step-000000013").exists());
    s3.delete("run/checkpoints/step-000000008");
    is_refused(restore("none"), "all checkpoints in");
    is_refused(
        coordinator(&cluster, &s3, "RUN --output none"),
        "only a part of a mirrored run",
    );
    s3.list("run/records").iter().for_each(|name| damage(name));
    is_refused(restore("none"), "is damaged");

    s3.put("theirs/checkpoints/best.pth", b"weights");
    let theirs = format!("RUN --output new --mirror {}", s3.url("theirs"));
    is_refused(
        coordinator(&cluster, &s3, &theirs),
        "give --mirror an empty folder",
    );
    is_refused(
        coordinator(&cluster, &s3, "RUN --output new --mirror /backup"),
        "s3://",
    );
    let empty = format!("restore {} --output new", s3.url("empty"));
    is_refused(coordinator(&cluster, &s3, &empty), "holds no run");
}

#[test]
fn a_stored_mirror_of_format_1_continues() {
    let Some(s3) = S3::start() else { return };
    // This cluster's run, stopped at step 13.
    s3.upload(
        &Path::new(env!("CARGO_MANIFEST_DIR")).join("released/mirror-1"),
        "run",
    );
    let mut cluster = mirrored(&s3);
    cluster
        .coordinator_options
        .push("--set=run.mixed_arithmetic=allow".to_owned());
    start(&mut cluster);
    let stored_digest = "f893a471ce5a5b7a60f3c44561833e0725d9d09d5d024babe1f331945018e207";
    crate::assert_finished_from(&mut cluster, |_| crate::State::of_recipe_digest(stored_digest));
    assert!(
        cluster
            .coordinator()
            .output()
            .contains("formed generation 2 from step 13")
    );
}

#[test]
fn a_copy_of_the_mirror_takes_the_checkpoints_that_were_restored_since() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = mirrored(&s3);
    let copy = format!("restore {} --output copy", s3.url("run"));
    rollbacks::go_back(&mut cluster);
    rollbacks::stop(&mut cluster);
    coordinator(&cluster, &s3, &copy).expect_exit(0);

    cluster.start_coordinator();
    rollbacks::restore(&mut cluster, "26");
    rollbacks::stop(&mut cluster);
    coordinator(&cluster, &s3, &copy).expect_exit(0);
    assert!(m2t_run_files::checkpoints::find(&cluster.path("copy")).ends_with("step-000000026"));
}

//! A fault in the folder or in the mirror does not reach the other copy. The mirror's simulation combines these faults.

use std::fs;
use std::path::Path;
use std::process::Command;

use m2t_run_files::checkpoints::CheckpointFolder;
use testbed::{Cluster, Process, S3, StoreFault};

use super::{audit, coordinator, held, is_refused, mirrored, start};
use crate::{assert_finished, wait_held_at};

const LAST_STATE: &str = "checkpoints/step-000000060/state.safetensors";

/// Returns a run that was stopped at step 13, with the checkpoints of steps 8 and 13 in both copies.
fn stopped(s3: &S3) -> Cluster {
    let mut cluster = held(s3);
    wait_held_at(&cluster, 13);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    cluster.control.release();
    cluster
}

fn finished(s3: &S3) -> Cluster {
    let mut cluster = mirrored(s3);
    start(&mut cluster);
    assert_finished(&mut cluster);
    cluster
}

fn flipped(mut bytes: Vec<u8>) -> Vec<u8> {
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    bytes
}

fn damage(path: &Path) {
    fs::write(path, flipped(fs::read(path).unwrap())).unwrap();
}

fn finishes_from(cluster: &mut Cluster, step: u64) -> String {
    start(cluster);
    assert_finished(cluster);
    let said = cluster.coordinator().output();
    assert!(
        said.contains(&format!("formed generation 2 from step {step} ")),
        "{said}"
    );
    said
}

#[test]
fn a_damaged_folder_continues_from_its_mirror_and_the_objects_of_users_stay() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = stopped(&s3);
    let output = cluster.output();
    fs::remove_file(output.join("checkpoints/step-000000008/state.safetensors")).unwrap();
    damage(&output.join("checkpoints/step-000000013/state.safetensors"));
    damage(&output.join("metrics.jsonl"));
    fs::write(output.join("state/journal.redb"), "no journal").unwrap();
    let of_user = [
        "run/checkpoints/encoder.pth",
        "run/checkpoints/keep/state.safetensors",
        "run/checkpoints/step-000000004/state.safetensors",
        "run/checkpoints/step-000000013/notes.txt",
        "run/checkpoints/step-000000024/state.safetensors",
        "run/records/notes.txt",
    ];
    for name in of_user {
        s3.put(name, b"a user's");
    }

    let said = finishes_from(&mut cluster, 13);
    assert!(said.contains("restored what was missing or damaged"), "{said}");
    assert!(output.join("set-aside/1/metrics.jsonl").is_file());

    for name in of_user {
        assert_eq!(s3.get(name), b"a user's", "{name}");
    }
    let surplus = "run/checkpoints/step-000000013/state.safetensors".to_owned();
    assert!(!s3.list("run").contains(&surplus));
}

#[test]
fn a_run_that_goes_on_shows_its_mirror_and_keeps_it_from_restorations_and_copies() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = held(&s3);
    wait_held_at(&cluster, 13);
    let mirror = s3.url("run");
    cluster.wait_for("the mirror's step", |status| {
        status.mirror.as_ref().is_some_and(|mirror| mirror.step.is_some())
    });
    let shown = format!("{mirror}  step 8, up to date");
    cluster.m2t(&["status"]).expect_words(0, &shown);

    coordinator(&cluster, &s3, &format!("restore {mirror} --output early")).expect_exit(0);
    let mut copy = Command::new("cp");
    Process::start(
        "cp",
        copy.arg("-a").arg(cluster.output()).arg(cluster.path("copy")),
    )
    .expect_exit(0);
    let arguments = format!("RUN --output copy --mirror {mirror}");
    is_refused(coordinator(&cluster, &s3, &arguments), "another coordinator (on ");
    let mistyped = format!("restore {} --output nothing", s3.url("typo"));
    is_refused(coordinator(&cluster, &s3, &mistyped), "holds no run");
    assert!(s3.list("typo").is_empty() && !cluster.path("nothing").exists());

    cluster.control.release();
    assert_finished(&mut cluster);
    coordinator(&cluster, &s3, &format!("restore {mirror} --output early")).expect_exit(0);
    assert!(audit(&cluster, &cluster.path("early")).contains("3 whole epochs"));
}

#[test]
fn a_finished_run_that_has_lost_its_result_says_so_and_repeats_its_last_steps() {
    let Some(s3) = S3::start() else { return };
    let mut cluster = finished(&s3);
    let mirror = s3.url("run");
    // A spool leaves out a checkpoint that a newer one overtakes, so this need not be that of step 56.
    let names = CheckpointFolder::of(&cluster.output())
        .list_by_ledger()
        .unwrap()
        .of_any_owner();
    let before_last = names[names.len() - 2].step();
    s3.delete(&format!("run/{LAST_STATE}"));
    damage(&cluster.output().join(LAST_STATE));
    let restore = format!("restore {mirror} --output copy");
    is_refused(
        coordinator(&cluster, &s3, &restore),
        "has lost the checkpoint of the run's last step 60",
    );
    for (output, words) in [("copy", "another recipe"), ("output", "is missing or damaged")] {
        let extension = format!("RUN --output {output} --extend --set steps=80");
        is_refused(coordinator(&cluster, &s3, &extension), words);
    }
    finishes_from(&mut cluster, before_last.0);
    coordinator(&cluster, &s3, &format!("restore {mirror} --output again")).expect_exit(0);
    assert!(audit(&cluster, &cluster.path("again")).contains("3 whole epochs"));
}

#[test]
fn a_store_that_wants_bare_etags_serves_and_one_that_ignores_them_is_refused() {
    let Some(s3) = S3::start() else { return };
    s3.proxy.fail(StoreFault::RefusesQuotedEtags);
    let cluster = finished(&s3);
    assert!(s3.list("run").contains(&format!("run/{LAST_STATE}")));
    s3.proxy.heal();
    s3.proxy.fail(StoreFault::IgnoresIfMatch);
    let arguments = format!("RUN --output other --mirror {}", s3.url("other"));
    is_refused(
        coordinator(&cluster, &s3, &arguments),
        "ignores conditional writes",
    );
}

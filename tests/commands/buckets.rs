//! `--data s3://…` with real programs and a real store: the folder's result, whatever the store does.

use std::path::Path;

use testbed::{S3, StoreFault, wait_for};

use crate::disk::new_cache;
use crate::fixture::{CommandFixture, listening_on};
use crate::inputs::fingerprint;
use crate::results::assert_has;

const TRAIN: &str = "m2t train -f tiny.toml -d cpu:1 --listen 127.0.0.1:0";
const PACK: &str = "--data s3://tests/set/train";

/// Returns the start of a command line that reaches the store. Later variables override these.
pub(crate) fn variables(s3: &S3) -> String {
    let variables = s3.environment().into_iter();
    variables
        .map(|(name, value)| format!("{name}={value} "))
        .collect()
}

/// Uploads the photographs of `set` as packs. Also returns [`variables`], with a cache of the fixture's own.
fn with_packs(s3: &S3) -> (CommandFixture, String) {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    new_cache(&fixture, "cache");
    fixture.run("m2t data pack set/train packed/train", 0);
    fixture.run("m2t data pack set/val packed/val", 0);
    s3.upload(&fixture.path("packed"), "set");
    (fixture, variables(s3) + "M2T_CACHE=cache")
}

fn contains_credential(path: &Path) -> bool {
    if path.is_dir() {
        let mut entries = path.read_dir().unwrap();
        return entries.any(|entry| contains_credential(&entry.unwrap().path()));
    }
    String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains(S3::SECRET)
}

#[test]
fn a_bucket_gives_the_folders_digest_through_cuts_503_and_short_bodies() {
    let Some(s3) = S3::start() else { return };
    let (fixture, store) = with_packs(&s3);
    let train = format!("{TRAIN} --set steps=18");
    fixture.run(&format!("{train} --data set -o folder"), 0);

    // No block fits, so every image is a request that can fail.
    let mut run = fixture.start(&format!("{store} M2T_CACHE_SIZE=4KiB {train} {PACK} -o bucket"));
    run.wait_for_text("checkpoint step-000000003 is complete");
    s3.proxy.fail(StoreFault::Cut);
    run.wait_for_text("the store of s3://tests/set");
    for fault in [
        StoreFault::Unavailable,
        StoreFault::Denied,
        StoreFault::ShortBodies(300),
    ] {
        s3.proxy.fail(fault);
        let enough = s3.proxy.n_faults() + 8;
        wait_for("requests that meet the fault", || {
            (s3.proxy.n_faults() > enough).then_some(())
        });
    }
    s3.proxy.heal();
    run.expect_exit(0);

    let said = run.output();
    assert_eq!(fixture.digest("bucket"), fixture.digest("folder"));
    assert!(
        !said.contains("generation 2") && !said.contains("damaged"),
        "{said}"
    );
    assert!(said.contains("so each epoch downloads about"), "{said}");
    assert!(!said.contains(S3::SECRET) && !contains_credential(&fixture.path("bucket")));
    fixture.expect("m2t audit bucket", 0, "clean: 18 steps");

    // All processes of a machine share one listing.
    let mut listings = s3.proxy.listings();
    listings.retain(|line| line.contains("prefix=set%2Ftrain%2F ") && !line.contains("delimiter="));
    assert_eq!(listings.len(), 1, "{listings:#?}");
}

#[test]
fn a_replaced_object_is_never_read_even_with_a_spool_and_without_the_journal() {
    let Some(s3) = S3::start() else { return };
    let (fixture, store) = with_packs(&s3);
    let options = format!("{PACK} --set steps=900 --set run.restarts=0 -o out");
    let train = format!("{store} M2T_CACHE_SIZE=0 {TRAIN} {options}");
    let mut run = fixture.start(&train);
    run.wait_for_text("checkpoint step-000000003 is complete");

    let shard = "set/train/shard-00000.m2t";
    let mut bytes = s3.get(shard);
    bytes[700] ^= 1;
    s3.put(shard, &bytes);
    assert_ne!(run.wait(), Some(0));
    assert!(
        run.output().contains("shard-00000.m2t was replaced"),
        "{}",
        run.tail()
    );
    fixture.expect(&train, 2, "shard-00000.m2t was replaced after the run began");

    for has_journal in [true, false] {
        if !has_journal {
            std::fs::remove_file(fixture.path("out/state/journal.redb")).unwrap();
        }
        let mut coordinator = fixture.start(&format!(
            "{store} m2t-coordinator -f tiny.toml {options} --listen 127.0.0.1:0 --start-devices 1"
        ));
        let address = listening_on(&coordinator);
        let line = format!("{store} m2t-worker --coordinator {address} -d cpu:1 --spool spool");
        fixture.run(&line, 2);
        coordinator.expect_exit(2);
        let said = coordinator.output();
        assert_has(&said, &["objects in s3://tests/set/train were replaced"]);
    }
}

#[test]
fn commands_read_buckets_and_refuse_wrong_settings_in_one_sentence() {
    let Some(s3) = S3::start() else { return };
    let (fixture, store) = with_packs(&s3);
    assert_eq!(
        fingerprint(&fixture, &store, "s3://tests/set"),
        fingerprint(&fixture, "", "set")
    );
    let check = "m2t data check s3://tests/set";
    let traced = fixture.run(&format!("{store} RUST_LOG=trace {check}"), 0);
    assert!(!traced.contains(S3::SECRET));

    let refuses = |line: &str, advice: &str| {
        let said = fixture.run(&format!("{store} {line}"), 2);
        let is_plain = said.trim().lines().count() == 1 && !said.contains(S3::SECRET);
        assert!(said.contains(advice) && is_plain, "{line}: {said}");
    };
    let proxy = s3.proxy.address();
    refuses(
        &format!("SSL_CERT_FILE=/dev/null SSL_CERT_DIR= AWS_ENDPOINT_URL=https://{proxy} {check}"),
        "no root certificates; install the package ca-certificates",
    );
    refuses(&format!("M2T_CACHE_SIZE=lots {check}"), "M2T_CACHE_SIZE");
    refuses("m2t data check s3://other/set", "check the bucket's name");
    refuses(
        &format!("{TRAIN} s3://tests/none"),
        "s3://tests/none does not exist",
    );
    refuses("m2t data pack set s3://tests/new", "does not write to buckets");

    fixture.write("hosts", "localhost\n");
    for program in [
        TRAIN,
        "m2t-coordinator -f tiny.toml --listen 127.0.0.1:0",
        &format!("m2t-worker --coordinator {proxy} --insecure --devices cpu:1"),
        "m2t launch hosts --ssh false --experiment tiny.toml --output out",
    ] {
        refuses(
            &format!("{program} --data s3://me:{}@tests/set", S3::SECRET),
            "a password",
        );
    }
}

#[test]
fn objects_that_arrive_later_are_no_part_of_the_run() {
    let Some(s3) = S3::start() else { return };
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    new_cache(&fixture, "cache");
    let url = s3.upload(&fixture.path("set"), "growing");
    let train = format!(
        "{}M2T_CACHE=cache {TRAIN} --data {url} -o out --set run.evaluate=full",
        variables(&s3)
    );
    fixture.run(&format!("{train} --set steps=1"), 0);

    for name in [
        "train/bricks/new.jpg",
        "train/new/1.jpg",
        "train-0001.tar",
        "val/new/1.jpg",
    ] {
        s3.put(&format!("growing/{name}"), b"half");
    }
    let line = format!("{train} --set steps=2 --extend");
    fixture.expect(&line, 0, "ignores 3 new files");

    let last = fixture.json("out/evaluations.jsonl").pop().unwrap();
    assert_eq!([&last["step"], &last["n_memory"], &last["n_images"]], [2, 48, 16]);
}

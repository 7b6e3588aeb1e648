//! `--data s3://…` with real programs and a real store: the folder's result, whatever the store does.

use std::path::Path;
use std::time::Duration;

use testbed::{Process, S3, StoreFault, wait_for};

use crate::fixture::{CommandFixture, TINY, with_four_ranks};

const N_STEPS: usize = 18;
/// Seconds for which the store stays cut after the run has said that it waits.
const CUT_SECONDS: &str = "M2T_TEST_CUT_SECONDS";

struct Bench {
    fixture: CommandFixture,
    s3: S3,
}

impl Bench {
    /// The bucket holds the packs `set/train` and `set/val` of the folder `set`.
    fn start() -> Option<Self> {
        let s3 = S3::start()?;
        let fixture = CommandFixture::new();
        fixture.write("tiny.toml", &with_four_ranks(N_STEPS));
        fixture.few_photographs();
        fixture.run("m2t data pack set/train packed/train", 0);
        fixture.run("m2t data pack set/val packed/val", 0);
        s3.upload(&fixture.path("packed"), "set");
        Some(Self { fixture, s3 })
    }

    /// The variables of the line override those of the store.
    fn begin(&self, line: &str) -> Process {
        let mut command = self.fixture.command(&format!("M2T_CACHE=cache {line}"));
        for (name, value) in self.s3.environment() {
            if !line.contains(&format!("{name}=")) {
                command.env(name, value);
            }
        }
        Process::start(line, &mut command)
    }

    fn run(&self, line: &str, code: i32) -> String {
        let mut process = self.begin(line);
        process.expect_exit(code);
        let said = process.output();
        assert!(!said.contains(S3::SECRET), "{said}");
        said
    }

    fn digest(&self, run: &str) -> String {
        self.run(&format!("m2t checkpoint digest outputs/{run}"), 0)
    }
}

fn contains_credential(path: &Path) -> bool {
    if path.is_dir() {
        return path
            .read_dir()
            .unwrap()
            .any(|entry| contains_credential(&entry.unwrap().path()));
    }
    String::from_utf8_lossy(&std::fs::read(path).unwrap()).contains(S3::SECRET)
}

#[test]
fn a_bucket_gives_the_folders_digest_through_cuts_503_and_short_bodies() {
    let Some(bench) = Bench::start() else { return };
    let proxy = &bench.s3.proxy;
    let train = "m2t train -d cpu:2 -f tiny.toml";
    bench.run(&format!("{train} --data set -expn folder"), 0);

    // No block fits, so every image is a request that can fail.
    let mut run = bench.begin(&format!(
        "M2T_CACHE_SIZE=4KiB {train} --data s3://tests/set -expn bucket"
    ));
    run.wait_for_text("checkpoint step-000000003 is complete");
    proxy.fail(StoreFault::Cut);
    run.wait_for_line("that the run waits", |line| {
        line.contains("the store of s3://tests/set").then_some(())
    });
    let seconds = std::env::var(CUT_SECONDS).map_or(0, |seconds| seconds.parse().unwrap());
    std::thread::sleep(Duration::from_secs(seconds));
    for fault in [
        StoreFault::Unavailable,
        StoreFault::Denied,
        StoreFault::ShortBodies(300),
    ] {
        proxy.fail(fault);
        let before = proxy.n_faults();
        wait_for("requests that meet the fault", || {
            (proxy.n_faults() > before + 8).then_some(())
        });
    }
    proxy.heal();
    run.expect_exit(0);

    let said = run.output();
    assert_eq!(bench.digest("bucket"), bench.digest("folder"));
    assert_eq!(bench.fixture.json("outputs/bucket/metrics.jsonl").len(), N_STEPS);
    assert!(
        !said.contains("generation 2") && !said.contains("damaged"),
        "{said}"
    );
    assert!(said.contains("so each epoch downloads about"), "{said}");
    assert!(!said.contains(S3::SECRET) && !contains_credential(&bench.fixture.path("outputs/bucket")));
    bench.run("m2t audit outputs/bucket", 0);

    let checkpoint = format!("outputs/bucket/checkpoints/step-{N_STEPS:09}");
    let accuracy = |data: &str| {
        let said = bench.run(&format!("m2t knn {checkpoint} --data {data}"), 0);
        let mut result: serde_json::Value = said.lines().find_map(|line| line.parse().ok()).unwrap();
        result["top1"].take().as_f64().unwrap()
    };
    assert_eq!(accuracy("s3://tests/set/train"), accuracy("set/train"));
}

#[test]
fn a_machine_lists_its_data_once_for_each_command() {
    let Some(bench) = Bench::start() else { return };
    for (n_commands, name) in [(1, "first"), (2, "second")] {
        let train = "m2t train -d cpu:2 -f tiny.toml --set steps=2 --data s3://tests/set/train";
        bench.run(&format!("{train} -expn {name}"), 0);
        let listings = bench.s3.proxy.listings();
        let is_of_tree =
            |line: &&String| line.contains("prefix=set%2Ftrain%2F ") && !line.contains("delimiter=");
        assert_eq!(
            listings.iter().filter(is_of_tree).count(),
            n_commands,
            "{listings:#?}"
        );
    }
}

#[test]
fn a_run_never_reads_an_object_that_was_replaced() {
    let Some(bench) = Bench::start() else { return };
    let line = "M2T_CACHE_SIZE=0 m2t train -d cpu:1 -f tiny.toml --set steps=900 --data s3://tests/set/train -expn x";
    let mut run = bench.begin(line);
    run.wait_for_text("checkpoint step-000000003 is complete");
    let shard = "set/train/shard-00000.m2t";
    let mut bytes = bench.s3.get(shard);
    bytes[700] ^= 1;
    bench.s3.put(shard, &bytes);
    assert_ne!(run.wait(), Some(0));
    let said = run.output();
    assert!(said.contains("shard-00000.m2t was replaced"), "{said}");

    let said = bench.run(line, 2);
    assert!(
        said.contains("shard-00000.m2t was replaced after the run began"),
        "{said}"
    );
}

#[test]
fn a_machine_with_a_spool_is_refused_for_replaced_objects_even_after_the_journal_is_lost() {
    let Some(bench) = Bench::start() else { return };
    let start = || {
        let coordinator = bench.begin(
            "m2t-coordinator --experiment tiny.toml --set steps=900 --data s3://tests/set/train --output out \
             --listen 127.0.0.1:0 --start-devices 1",
        );
        let address = crate::fixture::listening_on(&coordinator);
        let worker = bench.begin(&format!(
            "m2t-worker --coordinator {address} --devices cpu:1 --spool spool"
        ));
        (coordinator, worker)
    };
    let (mut coordinator, mut worker) = start();
    coordinator.wait_for_text("checkpoint step-000000003 is complete");
    coordinator.signal(rustix::process::Signal::TERM);
    coordinator.expect_exit(4);
    worker.expect_exit(4);
    let shard = "set/train/shard-00000.m2t";
    let mut bytes = bench.s3.get(shard);
    bytes[700] ^= 1;
    bench.s3.put(shard, &bytes);
    for has_journal in [true, false] {
        if !has_journal {
            std::fs::remove_file(bench.fixture.path("out/state/journal.redb")).unwrap();
        }
        let (mut coordinator, mut worker) = start();
        coordinator.expect_exit(2);
        worker.expect_exit(2);
        let said = coordinator.output();
        assert!(
            said.contains("objects in s3://tests/set/train were replaced"),
            "{said}"
        );
    }
}

#[test]
fn commands_read_buckets_and_refuse_wrong_settings_in_one_sentence() {
    let Some(bench) = Bench::start() else { return };
    let fingerprint = |data: &str| {
        let said = bench.run(&format!("RUST_LOG=trace m2t data check {data} --json"), 0);
        let report = said
            .lines()
            .find_map(|line| line.parse::<serde_json::Value>().ok());
        report.unwrap()["fingerprint"].as_str().unwrap().to_owned()
    };
    let of_folder = fingerprint("set");
    assert_eq!(fingerprint("s3://tests/set"), of_folder);
    bench
        .fixture
        .write("judged.toml", &format!("{TINY}evaluate = \"light\"\n"));
    let mut doctor = bench.begin("m2t doctor -f judged.toml --data s3://tests/set/train");
    doctor.wait();
    let said = doctor.output();
    assert!(
        said.contains(&of_folder) && said.contains("s3://tests/set/val"),
        "{said}"
    );

    bench.fixture.write("hosts", "localhost\n");
    let with_password = format!("--data s3://me:{}@tests/set", S3::SECRET);
    let proxy = bench.s3.proxy.address();
    let check = "m2t data check s3://tests/set";
    for (line, advice) in [
        (
            format!("AWS_ACCESS_KEY_ID= AWS_SECRET_ACCESS_KEY= {check}"),
            "has no keys for the bucket",
        ),
        (
            format!("SSL_CERT_FILE=/dev/null SSL_CERT_DIR= AWS_ENDPOINT_URL=https://{proxy} {check}"),
            "no root certificates; install the package ca-certificates",
        ),
        (format!("M2T_CACHE_SIZE=lots {check}"), "M2T_CACHE_SIZE"),
        (
            "m2t data check s3://other/set".to_owned(),
            "check the bucket's name",
        ),
        (
            "m2t train s3://tests/none".to_owned(),
            "s3://tests/none does not exist",
        ),
        (
            "m2t data pack set s3://tests/new".to_owned(),
            "does not write to buckets",
        ),
        (format!("m2t train -f tiny.toml {with_password}"), "a password"),
        (
            format!("m2t-coordinator --experiment tiny.toml --listen 127.0.0.1:0 {with_password}"),
            "a password",
        ),
        (
            format!("m2t-worker --coordinator 127.0.0.1:1 --insecure --devices cpu:1 {with_password}"),
            "a password",
        ),
        (
            format!("m2t launch hosts --ssh false --experiment tiny.toml --output out {with_password}"),
            "a password",
        ),
    ] {
        let said = bench.run(&line, 2);
        assert!(
            said.contains(advice) && said.trim().lines().count() == 1,
            "{line}: {said}"
        );
    }
}

#[test]
fn objects_that_arrive_later_are_no_part_of_the_run() {
    let Some(bench) = Bench::start() else { return };
    let url = bench.s3.upload(&bench.fixture.path("set"), "growing");
    let train = format!(
        "m2t train -d cpu:1 -f tiny.toml --data {url} -o out --set run.evaluate=full --set run.knn_k=3"
    );
    bench.run(&format!("{train} --set steps=1"), 0);

    for name in [
        "train/bricks/new.jpg",
        "train/new/1.jpg",
        "train-0001.tar",
        "val/new/1.jpg",
    ] {
        bench.s3.put(&format!("growing/{name}"), b"half");
    }
    let said = bench.run(&format!("{train} --set steps=2 --extend"), 0);
    assert!(said.contains("ignores 3 new files"), "{said}");

    let last = bench.fixture.json("out/evaluations.jsonl").pop().unwrap();
    assert_eq!([&last["step"], &last["n_memory"], &last["n_images"]], [2, 48, 16]);
}

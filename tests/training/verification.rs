//! One real trainer computes wrongly. Another catches it, and the run ends with the bits of an undisturbed one.

use std::path::{Path, PathBuf};
use std::time::Duration;

use m2t_common::Step;
use m2t_common::journal::JournalRecord;
use m2t_common::status::{PhaseName, Status};
use m2t_run_files::journal::{JOURNAL, read_whole};
use tempfile::TempDir;
use testbed::{Binaries, Cluster, ClusterSettings, FaultyProcessor, Process, S3, Variants, wait_for};

use crate::course;
use crate::evaluation::{figures, pictures, pretraining};
use crate::regroup::assert_nothing_lost;

const ALARMS: [&str; 3] = ["device_faulty", "results_without_majority", "results_differ"];

/// A run of four ranks, in epochs of 15 steps.
struct Run {
    data: PathBuf,
    experiment: String,
    _folder: TempDir,
}

impl Run {
    /// `keys` come before the table `[run]`, and `run_keys` in it.
    fn new(evaluate: &str, keys: &str, run_keys: &str) -> Self {
        let folder = tempfile::tempdir().unwrap();
        Self {
            data: pictures(folder.path()),
            experiment: pretraining(evaluate).replace("steps = 25", keys)
                + "measured_images = 0\n"
                + run_keys,
            _folder: folder,
        }
    }

    fn cluster(&self, min_devices: Option<u32>) -> Cluster {
        Cluster::new(ClusterSettings {
            world: 4,
            min_devices,
            experiment: self.experiment.clone(),
            data: Some(self.data.clone()),
            trainer: Binaries::get().path("m2t-trainer"),
            log: None,
        })
    }

    /// Returns the finished run of one sound CPU device.
    fn calm(&self) -> Cluster {
        let mut cluster = self.cluster(Some(1));
        cluster.start_coordinator();
        let _daemon = cluster.daemon_process("a", "cpu:1", &[]);
        cluster.expect_exit(0);
        cluster
    }
}

/// Starts the sound machine b, and a machine with one faulty device. The faults need CPUs.
fn start(cluster: &mut Cluster, n_sound: u32, name: &str, faulty: &FaultyProcessor) -> [Process; 2] {
    cluster.start_coordinator();
    [
        cluster.daemon_process("b", &format!("cpu:{n_sound}"), &[]),
        cluster.daemon_process(name, "cpu:1", &faulty.options()),
    ]
}

fn has_quarantined(status: &Status) -> bool {
    let mut devices = status.machines.iter().flat_map(|machine| &machine.devices);
    devices.any(|device| device.is_quarantined)
}

fn checkpoint(cluster: &Cluster, step: u64) -> PathBuf {
    cluster.output().join(format!("checkpoints/step-{step:09}"))
}

/// Returns the tensors that `m2t export --best` writes, without the header.
fn best(cluster: &Cluster, run: &Path) -> Vec<u8> {
    let folder = tempfile::tempdir().unwrap();
    let file = folder.path().join("best.safetensors");
    let mut export = cluster.program("m2t");
    export.arg("export").arg(run).args(["--best", "--to"]).arg(&file);
    Process::start("m2t export", &mut export).expect_exit(0);
    let mut bytes = std::fs::read(file).unwrap();
    let (n_header, _) = safetensors::SafeTensors::read_metadata(&bytes).unwrap();
    bytes.split_off(8 + n_header)
}

/// Machine a hosts the first ranks and writes the checkpoints; c hosts the last.
#[test]
#[expect(clippy::print_stdout, reason = "the figures are for people")]
fn every_passing_fault_that_changes_a_result_is_caught_before_the_commit() {
    let (n_faults, first) = match Variants::asked_for() {
        Variants::Usual => (4, 0),
        Variants::Turn(turn) => (4, turn as u64 % 12 * 4),
        Variants::All => (50, 0),
    };
    let run = Run::new(
        "off",
        &format!("steps = {}", 9 * n_faults + 6),
        "verify_every = 1\n",
    );
    let mut courses = Vec::new();
    for (name, n_sound, first) in [("a", 2, first), ("c", 3, first + 50)] {
        // The run waits for its faulty device, so no fault comes too late.
        let mut cluster = run.cluster(Some(n_sound + 1));
        let faulty = FaultyProcessor::passing(&cluster.path(""), first..first + n_faults);
        let _daemons = start(&mut cluster, n_sound, name, &faulty);
        readmit_until_the_end(&cluster, name);
        cluster.expect_exit(0);
        let named = cluster.events("device_faulty");
        println!("{n_faults} faults, {} named:\n{}", named.len(), named.join("\n"));
        assert_eq!(faulty.faults().len() as u64, n_faults);
        assert!(2 * named.len() as u64 >= n_faults, "{named:#?}");
        for text in named {
            assert!(
                text.contains(&format!("device {name}:0 computes wrongly")),
                "{text}"
            );
        }
        assert_nothing_lost(&cluster);
        courses.push(course(&cluster));
    }
    // So the faults that were not named changed nothing.
    let calm = course(&run.calm());
    assert!(courses.iter().all(|course| *course == calm));
}

fn readmit_until_the_end(cluster: &Cluster, machine: &str) {
    for n_seen in 0.. {
        let has_ended = wait_for("a fault, or the end", || {
            std::thread::sleep(Duration::from_millis(20));
            let has_ended = !cluster.events("run_finished").is_empty();
            (has_ended || cluster.events("device_faulty").len() > n_seen).then_some(has_ended)
        });
        if has_ended {
            return;
        }
        cluster.order(&["readmit", machine]).unwrap();
    }
}

#[test]
fn a_device_that_goes_wrong_for_good_is_named_within_a_cycle_and_its_steps_are_done_again() {
    let Some(s3) = S3::start() else { return };
    let keys = "verify_every = 20\ncheckpoint_every = 3\nkeep_checkpoints = 1\nledger = \"full\"\n";
    let run = Run::new("light", "steps = 45", keys);
    let mut cluster = run.cluster(None);
    cluster.coordinator_options = vec!["--mirror".to_owned(), s3.url("run")];
    cluster.coordinator_variables = s3.environment();
    let faulty = FaultyProcessor::lasting(&cluster.path(""), &checkpoint(&cluster, 21));
    let _daemons = start(&mut cluster, 3, "c", &faulty);
    cluster.expect_exit(0);
    let [named] = &cluster.events("device_faulty")[..] else {
        panic!("{}", cluster.coordinator().output());
    };
    for words in [
        "at step 40, ",
        "first in the teacher's statistics of ",
        "device c:0 computes wrongly",
        "the steps after 20 may be spoilt, so the run goes back to step 18",
    ] {
        assert!(named.contains(words), "{named}");
    }
    let calm = run.calm();
    assert_eq!(
        (course(&cluster), figures(&cluster)),
        (course(&calm), figures(&calm))
    );
    cluster.audit();
    let restored = cluster.path("restored");
    let mut restore = cluster.program("m2t-coordinator");
    restore
        .args(["restore", &s3.url("run"), "--output"])
        .arg(&restored)
        .envs(s3.environment());
    Process::start("restore", &mut restore).expect_exit(0);
    Process::start("audit", cluster.program("m2t").arg("audit").arg(&restored)).expect_exit(0);
    let expected = best(&calm, &calm.output());
    assert!(best(&cluster, &cluster.output()) == expected && best(&cluster, &restored) == expected);
}

#[test]
fn two_devices_that_differ_pause_the_run_and_a_third_then_decides() {
    let run = Run::new("off", "steps = 20", "verify_every = 8\n");
    let mut cluster = run.cluster(Some(2));
    let faulty = FaultyProcessor::lasting(&cluster.path(""), &cluster.output());
    let _daemons = start(&mut cluster, 1, "c", &faulty);
    let paused = cluster.wait_for("the pause", |status| status.phase == PhaseName::Paused);
    assert!(
        paused
            .reason
            .contains("at step 8 two devices computed different results"),
        "{paused:?}"
    );
    assert!(!has_quarantined(&paused));
    let _third = cluster.daemon_process("d", "cpu:1", &[]);
    cluster.wait_for("the third device", |status| {
        status.reason.contains("3 devices ready")
    });
    cluster.order(&["resume"]).unwrap();
    cluster.expect_exit(0);
    let [undecided, named] =
        ["results_without_majority", "device_faulty"].map(|kind| cluster.events(kind).concat());
    assert!(
        undecided.contains("cannot tell which of b:0, c:0 is right"),
        "{undecided}"
    );
    assert!(named.contains("device c:0 computes wrongly"), "{named}");
    assert_eq!(course(&cluster), course(&run.calm()));
}

#[test]
fn the_features_that_a_faulty_device_has_cached_are_used_neither_again_nor_by_later_runs() {
    // No earlier test has cached the features of this teacher.
    let teacher = Run::new("off", &format!("steps = 1\nseed = {}", std::process::id()), "").calm();
    let mut run = Run::new("off", "steps = 2", "");
    run.experiment = run.experiment.replace("low_dim = 16\n", "");
    let distillation = |n_devices| {
        let mut cluster = run.cluster(n_devices);
        cluster.coordinator_options = vec!["--distill".to_owned(), teacher.output().display().to_string()];
        cluster
    };
    let mut cluster = distillation(None);
    let faulty = FaultyProcessor::lasting(&cluster.path(""), &cluster.output());
    let _daemons = start(&mut cluster, 3, "c", &faulty);
    cluster.expect_exit(0);
    assert_eq!(cluster.events("device_faulty").len(), 1);
    let sound = FaultyProcessor::passing(&teacher.path(""), 0..0);
    for options in [&sound.options()[..], &[]] {
        let mut later = distillation(Some(1));
        later.start_coordinator();
        let _daemon = later.daemon_process("a", "cpu:1", options);
        later.expect_exit(0);
        assert_eq!(course(&cluster), course(&later), "{options:?}");
    }
}

#[test]
fn a_stop_verifies_its_last_step_and_does_not_save_a_spoilt_state() {
    let run = Run::new("off", "steps = 100000", "verify_every = 100000\n");
    let mut cluster = run.cluster(Some(3));
    let faulty = FaultyProcessor::lasting(&cluster.path(""), &checkpoint(&cluster, 15));
    let _daemons = start(&mut cluster, 2, "c", &faulty);
    wait_for("the fault", || faulty.faults().pop());
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    assert_eq!(cluster.events("device_faulty").len(), 1);
    cluster.start_coordinator();
    let _again = cluster.daemon_process("c", "cpu:1", &[]);
    let status = cluster.wait_for("the quarantine, after a restart", has_quarantined);
    assert_eq!(
        (status.checkpoint, status.progress.unwrap().step),
        (None, Step(0))
    );
}

#[test]
fn sound_devices_raise_no_alarm() {
    let local = "steps = 4\nteacher_statistics = \"local\"\naugment_on = \"device\"\nreduction = \"float\"";
    for keys in ["steps = 4\ncpu_kernels = \"m2t\"", local] {
        let run = Run::new("off", keys, "verify_every = 1\n");
        let mut cluster = run.cluster(Some(3));
        cluster.start_coordinator();
        cluster.start_daemon("a", "cpu:3");
        cluster.expect_exit(0);
        let journal = read_whole(&cluster.output().join("state").join(JOURNAL)).unwrap();
        let covers_all = |record: &&JournalRecord| matches!(record, JournalRecord::Verified { check, .. } if check.unchecked.is_empty());
        assert_eq!(journal.iter().filter(covers_all).count(), cluster.metrics().len());
        assert!(
            ALARMS.iter().all(|kind| cluster.events(kind).is_empty()),
            "{}",
            cluster.coordinator().output()
        );
    }
}

//! One real trainer computes wrongly. Another catches it, and the run ends with the bits of an undisturbed one.

use std::path::{Path, PathBuf};
use std::time::Duration;

use m2t_common::Step;
use m2t_common::protocol::status::{PhaseName, Status};
use m2t_common::records::journal::JournalRecord;
use m2t_run_files::journal::{JOURNAL, read_whole};
use tempfile::TempDir;
use testbed::{
    Binaries, Browser, Cluster, ClusterSettings, FaultyProcessor, Process, S3, Variants, chromium, wait_for,
};

use crate::course;
use crate::evaluation::{figures, pictures, pretraining};
use crate::regroup::assert_nothing_lost;

mod sound;

const ALARMS: [&str; 4] = [
    "device_faulty",
    "results_without_majority",
    "results_differ",
    "steps_undone",
];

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
        let kernels = if keys.contains("cpu_kernels") {
            ""
        } else {
            FaultyProcessor::KERNELS
        };
        Self {
            data: pictures(folder.path()),
            experiment: pretraining(evaluate).replace("steps = 25", &format!("{kernels}{keys}"))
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
    let n_faults = 4;
    let run = Run::new(
        "off",
        &format!("steps = {}", 9 * n_faults + 6),
        "verify_every = 1\n",
    );
    let mut courses = Vec::new();
    for (name, n_sound, first) in Variants::asked_for().one_of([("a", 2, 0), ("c", 3, 54)]) {
        // The run waits for its faulty device, so no fault comes too late.
        let mut cluster = run.cluster(Some(n_sound + 1));
        let faulty = FaultyProcessor::passing(&cluster.path(""), first..first + n_faults);
        let _daemons = start(&mut cluster, n_sound, name, &faulty);
        readmit_until_the_end(&cluster, name);
        cluster.expect_exit(0);
        let named = [cluster.events("device_faulty"), cluster.events("data_differs")].concat();
        println!("{n_faults} faults, {} named:\n{}", named.len(), named.join("\n"));
        assert_eq!(faulty.faults().len() as u64, n_faults);
        assert!(2 * named.len() as u64 >= n_faults, "{named:#?}");
        for text in named {
            assert!(
                text.contains(&format!("device {name}:0 computes wrongly"))
                    || text.contains(&format!("machine {name} loaded")),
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

/// Each checkpoint begins a new wait, because hundreds of steps may follow the last fault.
fn readmit_until_the_end(cluster: &Cluster, machine: &str) {
    let kinds = ["device_faulty", "checkpoint_complete", "run_finished"];
    let mut seen = [0; 3];
    loop {
        let now = wait_for("a fault, a checkpoint, or the end", || {
            std::thread::sleep(Duration::from_millis(20));
            Some(kinds.map(|kind| cluster.events(kind).len())).filter(|now| *now != seen)
        });

        let [n_faults, _, n_ends] = now;
        if n_ends > 0 {
            return;
        }
        if n_faults > seen[0] {
            cluster.order(&["readmit", machine]).unwrap();
        }
        seen = now;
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
        "the steps after 20 may be wrong",
    ] {
        assert!(named.contains(words), "{named}");
    }
    let calm = run.calm();
    assert_eq!(
        (course(&cluster), figures(&cluster)),
        (course(&calm), figures(&calm))
    );
    assert!(cluster.audit().contains("the steps after 20 were undone"));

    let restored = restore_mirror(&cluster, &s3);
    let expected = best(&calm, &calm.output());
    assert!(best(&cluster, &cluster.output()) == expected && best(&cluster, &restored) == expected);
}

/// Returns a folder with the run's mirror, which must audit clean.
fn restore_mirror(cluster: &Cluster, s3: &S3) -> PathBuf {
    let restored = cluster.path("restored");
    let mut restore = cluster.program("m2t-coordinator");
    restore
        .args(["restore", &s3.url("run"), "--output"])
        .arg(&restored)
        .envs(s3.environment());
    Process::start("restore", &mut restore).expect_exit(0);
    Process::start("audit", cluster.program("m2t").arg("audit").arg(&restored)).expect_exit(0);
    restored
}

/// The faulty machine comes first by name, and there is no third one to ask.
#[test]
fn a_device_that_is_wrong_from_its_first_step_changes_nothing_unless_the_run_may_mix() {
    for mixed in ["refuse", "allow"] {
        let run = Run::new("off", "steps = 2", &format!("mixed_arithmetic = \"{mixed}\"\n"));
        let mut cluster = run.cluster(None);
        cluster.coordinator_options = vec!["--start-devices=2".to_owned()];
        let faulty = FaultyProcessor::lasting(&cluster.path(""), &cluster.output());
        let [_sound, mut wrong] = start(&mut cluster, 1, "a", &faulty);
        cluster.expect_exit(0);

        let status = status_at_rest(&cluster);
        if mixed == "allow" {
            assert!(status.contains("a:0, b:0 trains unchecked"), "{status}");
        } else {
            assert!(
                status.contains("a:0 computes differently from b:0, by more than rounding"),
                "{status}"
            );
            wrong.expect_exit(2);
            assert_eq!(course(&cluster), course(&run.calm()));
        }
    }
}

fn status_at_rest(cluster: &Cluster) -> String {
    Process::start(
        "m2t status",
        cluster.program("m2t").arg("status").arg(cluster.output()),
    )
    .output()
}

/// Both devices change at once, so neither can vouch for the other.
#[test]
fn devices_that_differ_without_a_majority_pause_the_run_and_nothing_is_undone_before_it_resumes() {
    let Some(program) = chromium() else { return };
    let run = Run::new("off", "steps = 20", "verify_every = 8\ncheckpoint_every = 9\n");
    let mut cluster = run.cluster(Some(2));
    let faulty = FaultyProcessor::erratic(&cluster.path(""), &checkpoint(&cluster, 9));
    cluster.start_coordinator();
    let _daemons = ["b", "c"].map(|name| cluster.daemon_process(name, "cpu:1", &faulty.options()));

    let paused = cluster.wait_for("the pause", |status| status.phase == PhaseName::Paused);
    assert!(
        paused
            .reason
            .contains("m2t resume repeats them from step 8; m2t resume --from 15 accepts them; otherwise"),
        "{paused:?}"
    );
    assert!(!has_quarantined(&paused) && checkpoint(&cluster, 15).exists());
    assert!(
        paused.mismatches[0]
            .cause
            .contains("cannot tell which of b:0, c:0 is right")
    );

    let mut browser = Browser::start(&program, (1440, 900));
    browser.open(&cluster.page_of_operator());
    browser.wait_for("#mismatches", |text| {
        text.ends_with("The steps after 8 may be wrong.")
    });

    // Steps in doubt are neither clean nor the run's result.
    Process::start("audit", cluster.program("m2t").arg("audit").arg(cluster.output())).expect_exit(1);
    assert_eq!(
        m2t_run_files::checkpoints::find(&cluster.output()),
        checkpoint(&cluster, 8)
    );

    faulty.repair();
    cluster.order(&["resume"]).unwrap();
    cluster.expect_exit(0);
    assert_eq!(course(&cluster), course(&run.calm()));
}

#[test]
fn an_operator_takes_a_sound_run_back_and_restores_it_without_a_trace() {
    let Some(s3) = S3::start() else { return };
    let run = Run::new(
        "light",
        "steps = 40\ncpu_kernels = \"m2t2\"",
        "checkpoint_every = 5\nkeep_checkpoints = 9\nledger = \"full\"\n",
    );
    let mut cluster = run.cluster(Some(1));
    cluster.coordinator_options = vec!["--mirror".to_owned(), s3.url("run")];
    cluster.coordinator_variables = s3.environment();
    cluster.start_coordinator();
    let _daemon = cluster.daemon_process("a", "cpu:1", &[]);

    cluster.wait_for_step(26);
    let before = cluster.metrics()[..20].to_vec();
    cluster.order(&["resume", "--from", "5"]).unwrap();
    cluster.wait_for("a repeated step", |status| {
        status
            .progress
            .as_ref()
            .is_some_and(|at| (6..25).contains(&at.step.0))
    });
    cluster.order(&["resume", "--from", "25"]).unwrap();
    cluster.expect_exit(0);

    let calm = run.calm();
    assert_eq!(cluster.metrics()[..20], before, "the steps were repeated");
    assert_eq!(
        (course(&cluster), figures(&cluster)),
        (course(&calm), figures(&calm))
    );
    cluster.audit();
    restore_mirror(&cluster, &s3);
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
    // That is after its trial step, and amid the teacher's pass.
    let faulty = FaultyProcessor::lasting(&cluster.path(""), &cluster.output().join("features"));
    let _daemons = start(&mut cluster, 3, "c", &faulty);
    cluster.expect_exit(0);
    assert_eq!(cluster.events("device_faulty").len(), 1);
    let sound = FaultyProcessor::passing(&teacher.path(""), 0..0);
    faulty.repair();
    for options in [&sound.options()[..], &faulty.options(), &[]] {
        let mut later = distillation(Some(1));
        later.start_coordinator();
        let _daemon = later.daemon_process("a", "cpu:1", options);
        later.expect_exit(0);
        assert_eq!(course(&cluster), course(&later), "{options:?}");
    }
}

#[test]
fn a_stop_verifies_its_last_step_and_undoes_spoilt_steps_until_an_operator_accepts_them() {
    let run = Run::new("off", "steps = 100000", "verify_every = 100000\n");
    let mut cluster = run.cluster(Some(3));
    let faulty = FaultyProcessor::lasting(&cluster.path(""), &checkpoint(&cluster, 15));
    let _daemons = start(&mut cluster, 2, "c", &faulty);
    wait_for("the fault", || faulty.faults().pop());
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    assert_eq!(cluster.events("device_faulty").len(), 1);
    for answer in [cluster.audit(), status_at_rest(&cluster)] {
        assert!(answer.contains("the steps after 0 were undone"), "{answer}");
    }
    assert_eq!(cluster.metrics().len(), 0);

    cluster.start_coordinator();
    let _again = cluster.daemon_process("c", "cpu:1", &[]);
    let status = cluster.wait_for("the quarantine, after a restart", has_quarantined);
    assert_eq!(
        (status.checkpoint, status.progress.unwrap().step),
        (None, Step(0))
    );

    let last = status.mismatches[0].step.0 - 1;
    assert!(cluster.events("device_faulty")[0].contains(&format!("m2t resume --from {last} accepts")));
    cluster.order(&["resume", "--from", &last.to_string()]).unwrap();
    cluster.wait_for_step(last);
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);
    assert!(
        cluster
            .audit()
            .contains(&format!("accepted the steps up to {last}"))
    );
    assert_eq!(cluster.metrics().len() as u64, last);
}

#[test]
fn a_faulty_joiner_undoes_no_step_that_was_trained_alone() {
    let run = Run::new("off", "steps = 100000", "verify_every = 100000\n");
    let mut cluster = run.cluster(Some(1));
    cluster.start_coordinator();
    let _sound = cluster.daemon_process("b", "cpu:1", &[]);
    cluster.wait_for_step(1);

    let faulty = FaultyProcessor::lasting(&cluster.path(""), &cluster.path("fault"));
    let _joiner = cluster.daemon_process("c", "cpu:1", &faulty.options());
    let joined = cluster.wait_for_devices(2).progress.unwrap().step;
    cluster.wait_for_step(joined.0 + 2);
    std::fs::write(cluster.path("fault"), "").unwrap();
    cluster.order(&["stop"]).unwrap();
    cluster.expect_exit(4);

    let ledger = m2t_run_files::account(&cluster.output(), &mut Default::default()).unwrap();
    let [alone] = &ledger.ledger.spans[..] else {
        panic!("{ledger:?}")
    };
    assert!(cluster.events("generation_formed")[1].contains(&format!("step {}", alone.upto)));
    assert!(ledger.mismatches[0].counts == alone.upto && checkpoint(&cluster, alone.upto.0).exists());
}

#[test]
fn sound_devices_raise_no_alarm() {
    let local = "steps = 4\nteacher_statistics = \"local\"\naugment_on = \"device\"\nreduction = \"float\"";
    for keys in [
        "steps = 4\ncpu_kernels = \"m2t2\"\noptimizer = \"muon\"\nlr256 = 0.02",
        local,
    ] {
        let run = Run::new("off", keys, "verify_every = 1\n");
        let mut cluster = run.cluster(Some(3));
        cluster.start_coordinator();
        cluster.start_daemon("a", "cpu:3");
        cluster.expect_exit(0);
        assert_eq!(n_verified_without_alarm(&mut cluster), cluster.metrics().len());
    }
}

/// Returns the number of checks that covered all devices.
pub(crate) fn n_verified_without_alarm(cluster: &mut Cluster) -> usize {
    assert!(
        ALARMS.iter().all(|kind| cluster.events(kind).is_empty()),
        "{}",
        cluster.coordinator().output()
    );

    let journal = read_whole(&cluster.output().join("state").join(JOURNAL)).unwrap();
    let covers_all = |record: &&JournalRecord| matches!(record, JournalRecord::Verified { check, .. } if check.unchecked.is_empty());
    journal.iter().filter(covers_all).count()
}

//! One real trainer computes wrongly. Another catches it, and the run ends with the bits of an undisturbed one.

use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::status::PhaseName;
use m2t_run_files::checkpoints;
use testbed::{Browser, Cluster, FaultyProcessor, Process, S3, chromium, wait_for};

use crate::alone::Alone;
use crate::fixture::{Machine, SMALL, assert_nothing_lost, checkpoint, course, figures};

/// Returns a run of four ranks that needs so many devices at all times. The faults are in libtorch's convolutions.
fn cluster(machine: &Machine, n_devices: u32, keys: &str) -> Cluster {
    let mut cluster = machine.cluster(4, n_devices, &format!("{SMALL} cpu_kernels=libtorch {keys}"));
    *cluster.coordinator_options.last_mut().unwrap() = "--min-devices=2".to_owned();
    cluster
}

/// Starts the healthy machine b, and machine a with one faulty device. That hosts the first ranks, and writes the checkpoints.
fn start(cluster: &mut Cluster, n_healthy: u32, faulty: &FaultyProcessor) -> [Process; 2] {
    cluster.start_coordinator();
    [
        cluster.daemon_process("b", &format!("cpu:{n_healthy}"), &[]),
        cluster.daemon_process("a", "cpu:1", &faulty.options()),
    ]
}

/// The faults are a bit, a stuck lane, a swapped block and a misread image. The run waits for its faulty device, so none comes too late.
#[test]
fn every_passing_fault_that_changes_a_result_is_caught_before_the_commit() {
    const N_FAULTS: usize = 4;
    let machine = Machine::new();
    let mut cluster = cluster(&machine, 2, "steps=30 run.verify_every=1");
    let faulty = FaultyProcessor::passing(&cluster.path(""), 0..N_FAULTS as u64);
    let _daemons = start(&mut cluster, 1, &faulty);

    for n_readmitted in 0..=N_FAULTS {
        let is_faulty = wait_for("a fault or the end", || {
            let is_faulty = cluster.events("device_faulty").len() > n_readmitted;
            (is_faulty || !cluster.events("run_finished").is_empty()).then_some(is_faulty)
        });
        if is_faulty {
            cluster.order(&["readmit", "a"]).unwrap();
        }
    }
    cluster.expect_exit(0);

    let named = [cluster.events("device_faulty"), cluster.events("data_differs")].concat();
    let blames_a =
        |text: &String| text.contains("device a:0 computes wrongly") || text.contains("machine a loaded");
    assert_eq!(faulty.faults().len(), N_FAULTS);
    assert!(
        2 * named.len() >= N_FAULTS && named.iter().all(blames_a),
        "{named:#?}"
    );

    // So the faults that were not named changed nothing.
    assert_nothing_lost(&cluster);
    assert_eq!(course(&cluster), Alone::replay(&cluster, None).course());
}

#[test]
fn a_device_that_goes_wrong_for_good_is_named_within_a_cycle_and_its_steps_are_done_again() {
    let Some(s3) = S3::start() else { return };
    let machine = Machine::new();
    let keys = "steps=18 run.evaluate=light run.verify_every=8 run.keep_checkpoints=1 run.keep_every=3 run.ledger=full";
    let mut cluster = cluster(&machine, 3, keys);
    cluster
        .coordinator_options
        .push(format!("--mirror={}", s3.url("run")));
    cluster.coordinator_variables = s3.environment();
    let faulty = FaultyProcessor::lasting(&cluster.path(""), &checkpoint(&cluster.output(), 9));
    let _daemons = start(&mut cluster, 2, &faulty);
    cluster.expect_exit(0);

    let named = cluster.events("device_faulty").concat();
    for words in [
        "at step 16, ",
        "first in the teacher's statistics of ",
        "device a:0 computes wrongly",
        "the steps after 8 may be wrong",
    ] {
        assert_eq!(named.matches(words).count(), 1, "{named}");
    }
    assert!(cluster.audit().contains("the steps after 8 were undone"));

    let calm = Alone::replay(&cluster, None);
    assert_eq!(
        (course(&cluster), figures(&cluster)),
        (calm.course(), calm.figures())
    );

    let restored = cluster.path("restored");
    let mut restore = cluster.program("m2t-coordinator");
    restore
        .args(["restore", &s3.url("run"), "--output"])
        .arg(&restored);
    Process::start("restore", restore.envs(s3.environment())).expect_exit(0);
    Process::start("audit", cluster.program("m2t").arg("audit").arg(&restored)).expect_exit(0);

    // No checkpoint of an undone step is left in either place.
    for event in calm.events() {
        let DeviceEvent::Checkpointed(healthy) = event else {
            continue;
        };
        for run in [&cluster.output(), &restored] {
            let kept = checkpoints::read_manifest(&checkpoint(run, healthy.step.0));
            assert!(
                kept.ok()
                    .is_none_or(|kept| kept.state_digest == healthy.state_digest),
                "{healthy:?}"
            );
        }
    }
}

/// Both devices change at once, so neither can vouch for the other.
#[test]
fn devices_that_differ_without_a_majority_pause_the_run_and_nothing_is_undone_before_it_resumes() {
    let Some(program) = chromium() else { return };
    let machine = Machine::new();
    let mut cluster = cluster(&machine, 2, "steps=16 run.verify_every=8 run.keep_every=3");
    let run = cluster.output();
    let faulty = FaultyProcessor::erratic(&cluster.path(""), &checkpoint(&run, 9));
    cluster.start_coordinator();
    let _daemon = cluster.daemon_process("a", "cpu:2", &faulty.options());

    let paused = cluster.wait_for("the pause", |status| status.phase == PhaseName::Paused);
    let advice = "m2t resume repeats them from step 8; m2t resume --from 15 accepts them; otherwise";
    assert!(paused.reason.contains(advice), "{paused:?}");
    assert!(
        paused.mismatches[0]
            .cause
            .contains("cannot tell which of a:0, a:1 is right")
    );
    assert!(
        paused.machines[0]
            .devices
            .iter()
            .all(|device| !device.is_quarantined)
    );

    let mut browser = Browser::start(&program, (1440, 900));
    browser.open(&cluster.page_of_operator());
    browser.wait_for("#mismatches", |text| {
        text.ends_with("The steps after 8 may be wrong.")
    });

    // Steps in doubt are kept, but they are neither clean nor the run's result.
    cluster.audit_with_exit(1);
    assert!(checkpoint(&run, 15).exists());
    assert_eq!(checkpoints::find(&run), checkpoint(&run, 8));

    faulty.repair();
    cluster.order(&["resume"]).unwrap();
    cluster.expect_exit(0);
    assert_eq!(course(&cluster), Alone::replay(&cluster, None).course());
}

/// It needs five runs, because only a machine's cache outlives one.
mod soak {
    use super::*;

    #[test]
    fn later_runs_do_not_use_the_features_that_a_faulty_device_has_cached() {
        // No earlier test has cached the features of this teacher.
        let machine = Machine::with_images("--classes 6 --train-per-class 40 --val-per-class 31 --pixels 16");
        let teacher = Alone::train(
            &machine,
            None,
            &format!("{SMALL} steps=1 seed={}", std::process::id()),
        );
        let distillation = |n_devices| {
            let keys = SMALL.replace("low_dim=16", "steps=2 cpu_kernels=libtorch run.verify_every=500");
            let mut cluster = machine.cluster(4, n_devices, &keys);
            cluster
                .coordinator_options
                .push(format!("--distill={}", checkpoint(teacher.output(), 1).display()));
            cluster
        };

        // The fault begins after the trial step, and amid the teacher's pass.
        let mut cluster = distillation(4);
        let faulty = FaultyProcessor::lasting(&cluster.path(""), &cluster.output().join("features"));
        let _daemons = start(&mut cluster, 3, &faulty);
        cluster.expect_exit(0);
        assert_eq!(cluster.events("device_faulty").len(), 1);

        let healthy = FaultyProcessor::passing(teacher.output(), 0..0);
        faulty.repair();
        for options in [&healthy.options()[..], &faulty.options(), &[]] {
            let mut later = distillation(1);
            later.start_coordinator();
            let _daemon = later.daemon_process("a", "cpu:1", options);
            later.expect_exit(0);
            assert_eq!(course(&cluster), course(&later), "{options:?}");
        }
    }
}

//! Verified steps on GPUs that lack memory. That may leave a GPU unchecked, but it blames none and excuses no fault.

use testbed::Cluster;

use crate::fixture::{Machine, assert_nothing_lost, journal};

/// Runs two verified steps on GPUs with these faults. Returns the run and the coordinator's log.
fn train(machine: &Machine, keys: &str, faults: &[&str]) -> (Cluster, String) {
    let n_gpus = faults.len() as u32;
    let mut cluster = machine.started(4, n_gpus, &format!("steps=2 run.verify_every=1 {keys}"));
    for (gpu, fault) in (0..).zip(faults) {
        cluster.gpus("a").fail(gpu, fault);
    }
    cluster.start_daemon("a", &format!("gpu:{n_gpus}"));
    cluster.expect_exit(0);

    let said = cluster.coordinator().output();
    (cluster, said)
}

fn unchecked(cluster: &Cluster) -> Vec<String> {
    Vec::from_iter(journal(cluster).checks.left_out.iter().map(ToString::to_string))
}

#[test]
fn other_bits_are_excused_only_by_an_allocation_that_failed_before_them() {
    let (cluster, said) = train(&Machine::new(), "", &["", "other-plan", "other-bits", ""]);

    assert_eq!(unchecked(&cluster), ["a:1"], "{said}");
    let quarantines = Vec::from_iter(said.lines().filter(|line| line.contains("quarantine")));
    assert!(quarantines.iter().any(|line| line.contains("a:2")), "{said}");
    assert!(!quarantines.iter().any(|line| line.contains("a:1")), "{said}");
}

/// The last GPU has room for a rank of 4 images, and gets 5. The second has room for its steps, and none for a check.
#[test]
fn a_gpu_without_memory_gives_up_its_images_and_then_gets_smaller_slices_or_trains_unchecked() {
    let (cluster, said) = train(
        &Machine::new(),
        "run.elastic=true",
        &["", "no-memory-for-checks", "no-workspace"],
    );

    let (before, _) = said.split_once("ran out of memory on 5 images").expect(&said);
    assert!(before.contains("gives up its resident images"), "{said}");
    assert_nothing_lost(&cluster);

    let checks = journal(&cluster).checks;
    assert_eq!((checks.passed.0, checks.rulings.len()), (2, 0), "{said}");
    assert_eq!(unchecked(&cluster), ["a:1"], "{said}");
}

mod soak {
    use m2t_common::protocol::status::PhaseName;

    use super::*;
    use crate::fixture::{ENDLESS, stop};

    #[test]
    fn a_gpu_without_memory_for_an_inquiry_answers_for_its_first_result() {
        let (_, said) = train(&Machine::new(), "", &["", "", "other-bits-and-no-memory", ""]);
        let is_blamed = |line: &str| line.contains("quarantine") && line.contains("a:2");
        assert!(said.lines().any(is_blamed), "{said}");
    }

    /// Three GPUs compute slices of five or six images, and their trial steps have four.
    #[test]
    fn a_plan_that_was_replaced_for_a_large_slice_is_still_excused_after_a_regroup() {
        let machine = Machine::new();
        let mut cluster = machine.started(4, 3, &format!("{ENDLESS} run.verify_every=1 run.elastic=true"));
        cluster.gpus("a").fail(1, "other-plan-if-large");
        cluster.start_daemon("a", "gpu:3");
        cluster.daemon("a").wait_for_text("this GPU trains unchecked");

        cluster.order(&["pause"]).unwrap();
        cluster.wait_for("a pause", |status| status.phase == PhaseName::Paused);
        cluster.order(&["resume"]).unwrap();
        stop(&mut cluster);

        let said = cluster.coordinator().output();
        assert!(!said.contains("quarantine"), "{said}");
    }
}

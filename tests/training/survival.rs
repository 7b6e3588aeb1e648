//! InfoNCE, AdamW, Muon, float16 and sums of every width keep their bits whatever machines come and go, and their whole state can be
//! exported and imported.

use testbed::Cluster;

use crate::course;
use crate::evaluation::pretraining;
use crate::gpu::Machine;
use crate::regroup::assert_nothing_lost;

const ADAMW: &str = "optimizer = \"adamw\"\nlr256 = 0.02\ncpu_kernels = \"m2t2\"\n";
const MUON: &str = "optimizer = \"muon\"\nlr256 = 0.02\nclip_grad_norm = 1.0\ncpu_kernels = \"m2t2\"\n";
const OVERFLOWING: &str = "dtype = \"float16\"\ninitial_loss_scale = 16777216\n";

#[test]
fn against_the_teacher_a_killed_machine_changes_no_bit() {
    survivor(
        "cpu",
        &format!("loss = \"infonce\"\nreduction = \"exact32\"\n{ADAMW}"),
    );
}

#[test]
fn between_the_students_views_a_killed_machine_changes_no_bit() {
    survivor(
        "cpu",
        &format!("loss = \"infonce_student\"\nreduction = \"exact16\"\n{MUON}"),
    );
}

#[test]
fn on_gpus_against_the_teacher_a_killed_machine_changes_no_bit() {
    survivor(
        "gpu",
        &format!("loss = \"infonce\"\nreduction = \"exact16\"\n{ADAMW}"),
    );
}

#[test]
fn on_gpus_between_the_students_views_a_killed_machine_changes_no_bit_of_float16() {
    let troubled = survivor("gpu", &format!("loss = \"infonce_student\"\n{MUON}{OVERFLOWING}"));
    assert_overflowed(&troubled);
}

#[test]
fn overflows_of_float16_and_a_killed_machine_change_no_bit_and_lose_no_sample() {
    assert_overflowed(&survivor("cpu", OVERFLOWING));
}

fn assert_overflowed(cluster: &Cluster) {
    let mut scale = 16_777_216.0;
    for line in cluster.metrics() {
        scale /= 2f64.powf(line["repeats"].as_f64().unwrap());
        assert_eq!(line["loss_scale"], scale, "{line}");
        assert!(line["gradient_norm"].is_f64(), "{line}");
    }
    assert!(scale < 1e6, "{scale}");
}

/// Trains on one device, and on three of which one is killed. Returns the second run.
fn survivor(kind: &str, keys: &str) -> Cluster {
    let machine = Machine::new();
    let (steps, verify_every) = if kind == "cpu" {
        ("steps = 12", 3)
    } else {
        ("steps = 8", 8)
    };
    let experiment = pretraining("off").replace("steps = 25", steps);
    let experiment = format!("{keys}{experiment}verify_every = {verify_every}\nmeasured_images = 32\n");
    let one = format!("{kind}:1");

    let mut calm = machine.cluster(4, 1, &experiment);
    calm.start_daemon("a", &one);
    calm.expect_exit(0);

    // The machine that returns hosts rank 0, and gets the state from a peer.
    let mut troubled = machine.cluster(4, 3, &experiment);
    troubled.start_daemon("a", &one);
    troubled.start_daemon("b", &format!("{kind}:2"));
    troubled.wait_for_step(2);
    troubled.daemon("a").kill();
    troubled.start_daemon("a", &one);
    troubled.expect_exit(0);

    assert!(!troubled.audit().contains("1 generation"));
    assert_nothing_lost(&troubled);
    assert_eq!(course(&troubled), course(&calm));

    assert_whole_state_returns(&calm);
    troubled
}

/// Exports the whole state of a run, and imports it again.
pub(crate) fn assert_whole_state_returns(calm: &Cluster) {
    let run = calm.output().display().to_string();
    let [file, imported] = ["all.safetensors", "imported"].map(|name| calm.path(name).display().to_string());
    calm.trainer_output(&["export", &run, "--what", "all", "--to", &file]);
    calm.trainer_output(&["import", &file, "--to", &imported]);
    assert_eq!(calm.trainer_output(&["digest", &imported]), course(calm).0);
}

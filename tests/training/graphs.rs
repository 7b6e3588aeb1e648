//! CUDA graphs on stand-in GPUs: a replay has the bits of the eager pass, and no graph that fails harms a run.

use serde_json::Value;
use testbed::{Process, assert_verified};

use crate::course;
use crate::gpu::{Machine, SMALL, experiment};
use crate::regroup::assert_nothing_lost;

const REPLAYED: &str = "the passes are replayed as a CUDA graph";
const NOT_REPLAYED: &str = "the passes are not replayed as a CUDA graph";

/// Trains eight steps, of which the last three can be replays. Returns the output, and the loss and the gradient's norm of each step.
fn train(machine: &Machine, fault: &str, options: &str) -> (String, Vec<[f64; 2]>) {
    let gpus = machine.gpus(&format!("{fault} {options}").replace('/', ""));
    gpus.fail(0, fault);
    let options = format!("-b 8 --set pixels=16 --set steps=8 --set run.measured_images=0 {SMALL} {options}");
    let mut run = Process::start("m2t train", &mut gpus.train("run", &machine.data, &options));
    run.expect_exit(0);
    assert_eq!(gpus.races(), "");

    let text = std::fs::read_to_string(gpus.output("run").join("metrics.jsonl")).unwrap();
    let lines = text.lines().map(|line| line.parse::<Value>().unwrap());
    let figures = lines.map(|line| ["loss", "gradient_norm"].map(|key| line[key].as_f64().unwrap()));
    (run.output(), figures.collect())
}

/// The teacher's α changes in each step. Four ranks share two buffers, or have their own statistics.
#[test]
fn replays_have_the_bits_of_eager_passes() {
    let machine = Machine::new();
    for options in [
        "--world 4 --set reduction=float --set dtype=bfloat16 --set channels=16",
        "--world 2 --set teacher_statistics=local --set run.fused_norms=false --set run.online_probe=false",
        "--world 1 --set loss=infonce_student --set optimizer=muon --set lr256=0.01 --set views.small=2 --set views.small_pixels=8",
    ] {
        let (said, replayed) = train(&machine, "", &format!("-d gpu:1 {options}"));
        assert!(said.contains(REPLAYED) && !said.contains(NOT_REPLAYED), "{said}");

        let (said, eager) = train(
            &machine,
            "",
            &format!("-d gpu:1 {options} --set run.cuda_graphs=false"),
        );
        assert!(!said.contains("CUDA graph"), "{said}");
        assert_eq!((replayed.len(), replayed), (8, eager), "{options}");
    }
}

#[test]
fn a_run_whose_graphs_fail_has_the_same_bits_and_says_why() {
    let machine = Machine::new();
    let options = "-d gpu:1 --world 1 --set run.fused_norms=false";
    let (_, expected) = train(&machine, "", options);

    for (fault, why) in [
        ("stale-graph", "a replay differs from the eager pass"),
        ("no-memory-for-graphs", "the capture ran out of memory"),
        (
            "broken-capture",
            "an earlier trainer of this GPU ended while it captured one",
        ),
    ] {
        let (said, figures) = train(&machine, fault, options);
        assert!(said.contains(why) && !said.contains(REPLAYED), "{fault}: {said}");
        assert_eq!(figures, expected, "{fault}");
    }
}

#[test]
fn a_batch_that_fills_the_card_stays_eager() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry().with("FAKE_GPU_MIB", 200);
    let options = format!("-d gpu:1 --world 1 -b 64 --set pixels=128 --set steps=6 {SMALL}");
    let mut run = Process::start("m2t train", &mut gpus.train("run", &machine.data, &options));
    run.expect_exit(0);
    assert!(
        run.output().contains("the batch leaves too little memory"),
        "{}",
        run.output()
    );
}

/// The checks compare replays with eager passes on the other GPU. After the fault, the survivor captures again.
#[test]
fn replays_pass_their_checks_and_survive_a_failing_gpu() {
    let machine = Machine::new();
    let experiment = experiment("off", "steps = 18").replace("verify_every = 0", "verify_every = 7")
        + "deterministic = true\nfused_norms = false\nmeasured_images = 0\n";
    let calm = course(&machine.finished(2, &format!("{experiment}cuda_graphs = false\n"), "gpu:1"));

    let mut cluster = machine.cluster(2, 2, &experiment);
    cluster.start_daemon("a", "gpu:2");
    cluster.wait_for_step(8);
    cluster.gpus("a").fail(1, "ecc");
    cluster.expect_exit(0);

    let said = cluster.daemon("a").output();
    assert!(
        said.matches(REPLAYED).count() >= 2 && !said.contains(NOT_REPLAYED),
        "{said}"
    );
    assert_verified(&cluster.output());
    assert_nothing_lost(&cluster);
    assert_eq!(course(&cluster), calm);
}

//! A step within the memory of a stand-in GPU, and beyond it. `cargo xtask bench gpu-counts` counts launches and memory at full size.

use m2t_common::recipe::gpu_memory::{ALLOWANCE, GpuStep};

use crate::alone::{Alone, recipe};
use crate::fixture::{Machine, SMALL};

/// The heads are so wide that a bucket of gradients has only predictors that the last backward pass does not reach.
#[test]
fn a_step_waits_once_and_needs_no_more_memory_than_estimated() {
    let machine = Machine::new();
    let keys = "arch=resnet18 hidden_dim=8192 views.small=2 views.cutout=1 batch=24 run.fused_norms=true";
    let [one, two] = [1, 2].map(|n_steps| {
        let gpus = machine.gpus(&n_steps.to_string()).dry();
        std::fs::write(machine.path(&format!("{n_steps}/gpu0.counts")), "").unwrap();
        Alone::train(&machine, Some(&gpus), &format!("{keys} steps={n_steps}")).course();
        gpus.counts(0)
    });

    let step = two.since(one);
    assert_eq!(
        (step.waits, step.host_reads, step.blocking_copies),
        (1, 1, 0),
        "{step:?}"
    );

    let estimate = (GpuStep::of(&recipe(keys)).bytes(24) - ALLOWANCE) as i64;
    let peak = step.peak_allocated;
    assert!(
        (peak..peak * 3 / 2).contains(&estimate),
        "{estimate} for {step:?}"
    );
}

/// On a MIG instance, libtorch itself fails while it describes the lack of memory.
#[test]
fn a_batch_that_does_not_fit_is_refused_with_one_that_does() {
    let machine = Machine::new();
    let gpus = machine.gpus("a").dry().with("FAKE_GPU_MIB", 150);
    let train = |batch: &str| {
        Alone::train(
            &machine,
            Some(&gpus),
            &format!("{SMALL} stem=imagenet pixels=224 steps=1 batch={batch}"),
        )
    };

    gpus.fail(0, "mig");
    let said = train("48").said;
    assert!(
        said.contains("ran out of memory with 48 images per rank"),
        "{said}"
    );
    assert!(
        !said.contains("frame #") && !said.contains("internal error"),
        "{said}"
    );

    let (_, advice) = said.split_once("lower the batch to ").unwrap();
    assert_eq!(train(advice.split(',').next().unwrap()).course().1.len(), 1);
}

#[test]
fn a_missing_engine_counts_as_memory_only_if_a_smaller_batch_works() {
    let machine = Machine::new();
    for (fault, expected) in [
        (
            "no-workspace",
            "ran out of memory with 16 images per rank; 4 would fit",
        ),
        ("no-engine", "failed, and not for lack of memory"),
    ] {
        let gpus = machine.gpus(fault).dry().with("M2T_GPU_IMAGES_MIB", 0);
        gpus.fail(0, fault);
        let said = Alone::train(&machine, Some(&gpus), &format!("{SMALL} steps=1")).said;
        assert!(said.contains(expected), "{said}");
    }
}

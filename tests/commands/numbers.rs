//! Results that are not finite, and variables of the environment that would change results.

use std::path::Path;

use testbed::python;

use crate::fixture::{CommandFixture, Parent, succeed};
use crate::results::assert_has;

const TRAIN: &str = "m2t train -f tiny.toml --data set/train --listen 127.0.0.1:0";
const WILD: &str = "-d cpu:1 --set steps=12 --set lr256=1000000 -o wild";

#[test]
fn a_step_that_is_not_finite_pauses_the_run_and_can_be_skipped() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let mut paused = fixture.start(&format!("{TRAIN} {WILD}"));
    paused.wait_for_text("INFO paused at step");
    fixture.run("m2t stop --coordinator wild", 0);
    paused.expect_exit(4);

    let said = paused.output();
    let why = said
        .lines()
        .find(|line| line.contains("was dropped by all devices"));
    assert!(
        why.is_some_and(|why| why.contains("training has diverged") && !why.contains(".jpg")),
        "{said}"
    );
    for blame in ["set aside", "is excluded", "failed", "generation 2 formed"] {
        assert!(!said.contains(blame), "{blame}: {said}");
    }

    let mut skipping = fixture.start(&format!(
        "{TRAIN} {WILD} --set run.on_not_finite=skip --set run.on_collapse=warn"
    ));
    skipping.wait_for_text("INFO paused at step");
    fixture.run("m2t resume --coordinator wild", 0);
    skipping.expect_exit(0);
    let said = fixture.run("m2t audit wild", 0);
    assert_has(&said, &["clean: 12 steps", "skipped: step 12"]);
}

#[test]
fn a_step_beyond_the_range_of_float16_names_float32() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let run = fixture.start(&format!("{TRAIN} {WILD} --set dtype=float16"));
    run.wait_for_text("a run with --set dtype=float32 may not have this fault");
}

#[test]
fn neither_variables_nor_a_second_device_change_state_and_measures() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "plain");
    let variables = "ATEN_CPU_CAPABILITY=default DNNL_MAX_CPU_ISA=SSE41 ONEDNN_DEFAULT_FPMATH_MODE=BF16";
    fixture.expect(&format!("{variables} {TRAIN} -d cpu:2 -o odd"), 0, "ignoring ");

    let [odd, plain] = ["odd", "plain"].map(|run| fixture.newest(run));
    assert_eq!(
        (odd.state_digest, odd.measures),
        (plain.state_digest, plain.measures)
    );
}

#[test]
fn the_measures_of_a_run_are_those_of_numpy() {
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("clients/measures.py");
    let Some(mut numpy) = python(&script) else { return };
    let fixture = CommandFixture::with_parent(Parent::Plain, "run");
    fixture.run("m2t features run --data set/train --to all.npy", 0);
    let [printed, _] = succeed(numpy.arg(fixture.path("all.npy")));

    let expected = Vec::from_iter(
        printed
            .split_whitespace()
            .map(|word| word.parse::<f64>().unwrap()),
    );
    let last = fixture.json("run/metrics.jsonl").pop().unwrap();
    for (name, expected) in [("feature_spread", expected[0]), ("effective_rank", expected[1])] {
        let found = last["measures"][name].as_f64().unwrap();
        assert!(
            (found / expected - 1.0).abs() < 1e-4,
            "{name}: {found} {expected}"
        );
    }
}

//! A verdict reaches every command that shows or uses a run. `common/src/quality/verdict/tests.rs` has the rules.

use std::fs;

use serde_json::Value;

use crate::fixture::{CommandFixture, Parent};
use crate::results::{assert_has, json_of};

const TRAIN: &str = "m2t train -f tiny.toml --data set/train --listen 127.0.0.1:0 -d cpu:1";
const EVAL: &str = "m2t eval run -o head --data set/train -d cpu:1 -b 48 --epochs 1 --listen 127.0.0.1:0";
/// The teacher follows at once, and the decay sets all weights to zero.
const RUIN: &str = "--set optimizer=sgd --lr 16 --set weight_decay=1 --set momentum=0 --set parameter_momentum=0 \
                    --set encoder_lr_share=1 --set frozen_steps=0 --set steps=18 --set run.on_collapse=warn";
const WORSE: &str = "the encoder is worse than the pretrained weights at 32 pixels";
const BLACK: &str = "images.background=[0.0,0.0,0.0]";

#[test]
fn a_run_that_ruins_its_encoder_says_so_everywhere_and_keeps_its_best_checkpoint() {
    let fixture = CommandFixture::new();
    let sizes = "--classes 4 --train-per-class 24 --val-per-class 64 --pixels 40";
    testbed::copy_photographs(sizes, &fixture.path("set"));
    // Smaller images teach the first run too little to lose.
    fixture.run(&format!("{TRAIN} --set pixels=32 --set {BLACK} -o first"), 0);

    let judged =
        "--set pixels=24 --set run.evaluate=full --set run.evaluate_every=99 --set run.keep_checkpoints=1";
    let said = fixture.run(&format!("{TRAIN} --init first {RUIN} {judged} -o run"), 0);
    assert_has(
        &said,
        &["WARN the encoder has collapsed", &format!("warning   {WORSE}")],
    );
    assert_has(&said, &[&format!("begin another run with --set '{BLACK}'")]);

    records_have_the_verdicts(&fixture);
    commands_take_the_best_checkpoint(&fixture);

    fixture.fake_trainers();
    let plan = "m2t recipe set -d cpu:1 --init first --set pixels=8";
    let words = "expect a worse encoder than the weights, which are made for 32 pixels";
    fixture.expect(plan, 0, words);
}

fn records_have_the_verdicts(fixture: &CommandFixture) {
    let comparison = json_of(&fixture.run("m2t status run --json", 0))["comparison"].take();
    assert_eq!(comparison["change"], "worse");

    fixture.run("m2t report run --to report.html", 0);
    let page = fs::read_to_string(fixture.path("report.html")).unwrap();
    let (_, rest) = page.split_once(r#""comparison":"#).unwrap();
    let mut values = serde_json::Deserializer::from_str(rest).into_iter::<Value>();
    assert_eq!(values.next().unwrap().unwrap(), comparison);
    assert!(page.contains(r#""kind":"collapsed""#));

    // The commands compute what the run has found.
    let last = "run/checkpoints/step-000000018";
    let against =
        json_of(&fixture.run(&format!("m2t knn {last} --data set --against first"), 0))["against"].take();
    assert_eq!(
        against["top1"], comparison["baselines"][0]["top1"],
        "{comparison}"
    );
    assert_eq!(against["standard_error"], comparison["standard_error"]);
    assert_eq!(against["change"], "worse");

    fixture.expect(&format!("m2t export {last} --to last.safetensors"), 0, "step 18");
    fixture.expect("cat last.md", 0, WORSE);
}

fn commands_take_the_best_checkpoint(fixture: &CommandFixture) {
    fixture.expect("m2t export run --best --to best.safetensors", 0, "step 0");

    let lines = fixture.json("run/evaluations.jsonl");
    let is_start =
        |line: &&Value| line["step"] == 0 && line["encoder"] == "teacher" && line["method"] == "knn";
    let start = lines.iter().find(is_start).unwrap();
    let best = json_of(&fixture.run("m2t knn run --best --data set", 0));
    assert_eq!(best["n_correct"], start["n_correct"]);
    for (name, value) in start["context"].as_object().unwrap() {
        assert_eq!(best[name], *value, "{name}");
    }

    fixture.run(&format!("{EVAL} --best"), 0);
    let head = fixture.newest("head").recipe.training.linear.unwrap();
    assert_eq!(head.digest, fixture.digest("run/checkpoints/step-000000000"));
}

#[test]
fn a_run_that_ends_far_below_the_rank_before_its_restart_fails_and_is_no_result() {
    let fixture = CommandFixture::with_parent(Parent::Plain, "run");
    // As if the run had begun with features of a far higher rank. The later ones are healthy by themselves.
    let rank = fixture.json("run/metrics.jsonl")[0]["initial_measures"]["effective_rank"].to_string();
    let metrics = fs::read_to_string(fixture.path("run/metrics.jsonl")).unwrap();
    fixture.write("run/metrics.jsonl", &metrics.replacen(&rank, "2048.0", 1));

    let words = "the encoder has collapsed; its features vary in far fewer directions";
    fixture.expect(&format!("{TRAIN} -o run --set steps=9 --extend"), 3, words);
    for line in ["m2t export run --to run.pth", EVAL] {
        fixture.expect(line, 2, "to use it all the same, name");
    }
}

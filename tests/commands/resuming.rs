//! A run is what it has stored: its output folder alone continues it.

use std::collections::BTreeSet;

use m2t_common::recipe::load;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::events::{await_steps, streets};
use crate::fixture::{CommandFixture, listening_on};

/// A value other than the default for each key of `[run]`. Those for masks need other images.
const OF_CLASSES: &str = r#"checkpoint_every=5 checkpoint_interval="7m" keep_checkpoints=9 keep_every=2 loader_threads=1 loader_ahead=3
    read_timeout="9s" data_wait="2h" mixed_arithmetic="allow" elastic=true deterministic=true tf32=false fused_norms=false
    on_not_finite="skip" on_collapse="warn" pause_limit="7m" replaced_limit=0.5 restarts=7 restart_window="7m" verify_every=77 ledger="full"
    evaluate="light" evaluate_every=500 online_probe=true online_probe_every=500 evaluate_on="." folds=2 keep_duplicates=true
    evaluate_student=false light_training_images=20 light_held_out_images=10 measured_images=0 compared_images=1 measure_every=7 knn_k=3
    knn_temperature=0.5 heartbeat_timeout="4s""#;
const OF_MASKS: &str = r#"evaluate_masks=true annotations=["masks"] ignore_classes=["background"] instance_masks=true skip_empty=true"#;

fn table(sets: &str) -> impl Iterator<Item = (&str, Value)> {
    let pairs = sets.split_whitespace().map(|set| set.split_once('=').unwrap());
    pairs.map(|(key, value)| (key, serde_json::from_str(value).unwrap()))
}

/// Stops a new run with these keys, resumes it with `m2t train` and then with the coordinator, and finds the keys after each.
fn assert_kept(fixture: &CommandFixture, data: &str, sets: &str) {
    let assert_stored = || {
        let stored = fixture.json("out/recipe.json").remove(0);
        for (key, value) in table(sets) {
            assert_eq!(stored["run"][key], value, "{key}");
        }
    };

    let mut first =
        format!("-f tiny.toml --data {data} -d cpu:1 -b 8 --world 1 --set channels=4 --set steps=100000");
    first.extend(sets.split_whitespace().map(|set| format!(" --set run.{set}")));
    for options in [first.as_str(), ""] {
        let mut run = fixture.start(&format!("m2t train -o out --listen 127.0.0.1:0 {options}"));
        await_steps(fixture, 1);
        run.signal(Signal::TERM);
        run.expect_exit(4);
        assert_stored();
    }

    let coordinator = fixture.start("m2t-coordinator -o out --listen 127.0.0.1:0");
    listening_on(&coordinator);
    assert_stored();
}

#[test]
fn the_tables_change_every_key_of_the_run() {
    let defaults = json!(load("demo", &[], None, |_| unreachable!()).unwrap().recipe.run);
    let mut left = BTreeSet::from_iter(defaults.as_object().unwrap().keys().map(String::as_str));
    for (key, value) in table(OF_CLASSES).chain(table(OF_MASKS)) {
        assert!(left.remove(key) && defaults[key] != value, "{key}");
    }
    assert!(left.is_empty(), "{left:?}");
}

#[test]
fn the_folder_alone_resumes_a_run_with_its_keys() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    assert_kept(&fixture, "set/train", OF_CLASSES);
}

#[test]
fn the_folder_alone_resumes_a_run_with_its_keys_for_masks() {
    assert_kept(&streets(), "streets", OF_MASKS);
}

#[test]
fn a_refusal_names_the_keys_that_users_type_and_a_later_start_keeps_a_changed_key() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let train = "m2t train -o out -d cpu:1 --listen 127.0.0.1:0";
    let first = "-f tiny.toml --data set/train --set channels=4 --set run.measured_images=0 --set steps=2";
    fixture.expect(
        &format!("{train} {first} --set adam_beta2=0.9"),
        2,
        "adam_beta2 = 0.9 has no effect",
    );
    fixture.expect("m2t-coordinator -o out", 2, "holds no run to continue");
    fixture.run(&format!("{train} {first}"), 0);

    let differences = "batch (now 8, was 16), lr_schedule (now \"cosine\", was \"warmup_cosine\");";
    fixture.expect(&format!("{train} -b 8 --set lr_schedule=cosine"), 2, differences);
    fixture.run(
        &format!("{train} --extend --set steps=3 --set run.keep_checkpoints=9"),
        0,
    );
    fixture.run(&format!("{train} --extend --set steps=4"), 0);
    assert_eq!(fixture.json("out/recipe.json")[0]["run"]["keep_checkpoints"], 9);
}

#[test]
fn an_imported_encoder_gets_the_recipe_of_init() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let recipe = "-f tiny.toml --data set/train --set channels=4 --set run.measured_images=0 --set steps=2";
    let train = "m2t train -d cpu:1 --listen 127.0.0.1:0";
    fixture.run(&format!("{train} {recipe} -o first"), 0);
    fixture.run(&format!("{train} {recipe} --init first -o given"), 0);
    fixture.run(&format!("m2t import first {recipe} -o imported"), 0);
    fixture.run(&format!("{train} --data set/train -o imported"), 0);

    let [given, imported] =
        ["given", "imported"].map(|run| fixture.run(&format!("m2t checkpoint digest {run}"), 0));
    assert_eq!(given, imported);
}

/// The stored run stopped after two of its four steps.
#[test]
fn a_stored_checkpoint_of_format_2_continues() {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/released/checkpoint-2");
    crate::fixture::succeed(fixture.command("cp -r").args([stored, "run"]));

    fixture.run(
        "m2t train -o run --data set/train -d cpu:1 --listen 127.0.0.1:0",
        0,
    );
    let metrics = fixture.json("run/metrics.jsonl");
    assert_eq!(Vec::from_iter(metrics.iter().map(|line| &line["step"])), [3, 4]);
}

/// The samples are packs and a listing of version 2, a run's results, and a grid of heads and a branch that have stopped.
#[test]
fn stored_results_open_and_a_stored_grid_and_branch_continue() {
    let fixture = CommandFixture::new();
    let stored = concat!(env!("CARGO_MANIFEST_DIR"), "/released/results-1/.");
    crate::fixture::succeed(fixture.command("cp -r").args([stored, "."]));

    fixture.run("m2t report parent --to table.csv", 0);
    fixture.expect("cat table.csv", 0, "grid");
    fixture.expect("m2t metrics parent --results", 0, "\"n_images\":6");

    for (run, first) in [("grid", 5), ("branch", 3)] {
        fixture.run(
            &format!("m2t train -f {run}/recipe.json -o {run} --data pack -d cpu:1 --listen 127.0.0.1:0"),
            0,
        );
        assert_eq!(fixture.json(&format!("{run}/metrics.jsonl"))[0]["step"], first);
    }
    fixture.expect("m2t audit branch", 0, "branch: of parent at step 2, lr256 0.01");
    fixture.run("m2t export grid --to head.safetensors", 0);
    let head = std::fs::read(fixture.path("head.safetensors")).unwrap();
    let head = String::from_utf8_lossy(&head);
    let places = ["zebra", "mouse", "ant"].map(|name| head.find(&format!("\"{name}")).unwrap());
    assert!(places.is_sorted(), "{places:?}");
}

/// The sample is a branch of DINO that stopped after four of its six steps. It has a history, measures and the state of its loss.
#[test]
fn a_stored_branch_continues_with_its_history_its_measures_and_the_state_of_its_loss() {
    let fixture = CommandFixture::new();
    for (stored, name) in [("history-1", "run"), ("results-1/pack", "pack")] {
        let stored = format!("{}/released/{stored}", env!("CARGO_MANIFEST_DIR"));
        crate::fixture::succeed(fixture.command("cp -r").args([&stored, name]));
    }
    let before = crate::spools::newest(&fixture, "run");

    fixture.run("m2t train -o run --data pack -d cpu:1 --listen 127.0.0.1:0", 0);
    let loss = fixture.json("run/metrics.jsonl")[0]["loss"].as_f64().unwrap();
    assert!(
        (loss - 5.3638).abs() < 0.01,
        "the run that did not stop had 5.3638, not {loss}"
    );
    let mut measures = crate::spools::newest(&fixture, "run").measures;
    measures.retain(|step, _| *step <= before.step);
    assert_eq!((measures.len(), measures), (3, before.measures));

    fixture.run("m2t export run --to encoder.safetensors", 0);
    fixture.expect("cat encoder.md", 0, "centre_momentum: 0.9 → 0.5 at step 2");
}

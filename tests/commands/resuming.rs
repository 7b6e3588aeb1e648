//! A run is what it has stored: its output folder alone continues it.

use std::collections::BTreeSet;

use m2t_common::recipe::load;
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::events::streets;
use crate::fixture::{CommandFixture, TRAIN_HERE, listening_on};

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

    fixture.fake_trainers();
    let mut first = format!("-f tiny.toml --data {data} -b 8 --world 1 --set steps=100000");
    first.extend(sets.split_whitespace().map(|set| format!(" --set run.{set}")));
    for options in [first.as_str(), ""] {
        let mut run = fixture.start(&format!("{TRAIN_HERE} -o out {options}"));
        fixture.await_steps("out", 1);
        run.signal(Signal::TERM);
        run.expect_exit(4);
        assert_stored();
    }

    listening_on(&fixture.start("m2t-coordinator -o out --listen 127.0.0.1:0"));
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
    assert_kept(&streets(), "set", OF_MASKS);
}

#[test]
fn an_extension_keeps_a_changed_key_and_adopts_neither_new_images_nor_the_checkpoint_of_another_run() {
    let fixture = CommandFixture::new();
    fixture.fake_trainers();
    let first = format!("{TRAIN_HERE} -f tiny.toml --data data --set run.checkpoint_every=0");
    fixture.assert_answers(&format!(
        r#"2 | m2t-coordinator -o out --listen 127.0.0.1:0 | holds no run to continue
         0 | {first} -o out --set steps=2 |
         0 | {first} -o other --set steps=4 |
         2 | {TRAIN_HERE} -o out -b 8 --set lr_schedule=cosine | batch (now 8, was 16), lr_schedule (now "cosine", was "warmup_cosine");
         2 | m2t-coordinator -o out --listen 127.0.0.1:0 --seed 3 | seed (now 3, was 0) & another output folder
         0 | cp -r other/checkpoints/step-000000004 out/checkpoints |
         0 | m2t checkpoint path out | out/checkpoints/step-000000002 & step-000000004 is passed over
         0 | cp data/odd/0001.jpg data/odd/new.jpg |
         0 | {TRAIN_HERE} -o out --extend --set steps=4 --set run.keep_checkpoints=9 | finished at step 4 & ignores 1 new file
         0 | diff -r other/checkpoints/step-000000004 out/checkpoints/step-000000004.damaged |
         0 | {TRAIN_HERE} -o out --extend --set steps=5 | finished at step 5
         0 | cat out/ledger.json | "extended":[2,4]
         0 | m2t audit out | clean: 5 steps"#
    ));
    assert_eq!(fixture.json("out/recipe.json")[0]["run"]["keep_checkpoints"], 9);
}

/// The stored run stopped after two of its four steps.
#[test]
fn a_stored_checkpoint_of_format_2_continues() {
    let fixture = CommandFixture::with_stored("checkpoint-2", "run");
    fixture.run(&format!("{TRAIN_HERE} -o run --data set/train"), 0);
    assert_eq!(fixture.column("run", "step"), [3.0, 4.0]);
}

/// The samples are packs and a listing of version 2, a run's results, and a grid of heads and a branch that have stopped.
#[test]
fn stored_results_open_and_a_stored_grid_and_branch_continue() {
    let fixture = CommandFixture::with_stored("results-1", ".");
    fixture.assert_answers(&format!(
        r#"0 | m2t report parent --to table.csv |
         0 | cat table.csv | grid
         0 | m2t metrics parent --results | "n_images":6
         0 | {TRAIN_HERE} -f grid/recipe.json -o grid --data pack |
         0 | {TRAIN_HERE} -f branch/recipe.json -o branch --data pack |
         0 | m2t audit branch | branch: of parent at step 2, lr256 0.01
         0 | m2t export grid --to head.safetensors |"#
    ));
    for (run, first) in [("grid", 5), ("branch", 3)] {
        assert_eq!(fixture.json(&format!("{run}/metrics.jsonl"))[0]["step"], first);
    }

    let head = std::fs::read(fixture.path("head.safetensors")).unwrap();
    let head = String::from_utf8_lossy(&head);
    let places = ["zebra", "mouse", "ant"].map(|name| head.find(&format!("\"{name}")).unwrap());
    assert!(places.is_sorted(), "{places:?}");
}

/// The sample is a branch of DINO that stopped after four of its six steps. It has a history, measures and the state of its loss.
#[test]
fn a_stored_branch_continues_with_its_history_its_measures_and_the_state_of_its_loss() {
    let fixture = CommandFixture::with_stored("history-1", "run");
    fixture.copy_stored("results-1/pack", "pack");
    let before = fixture.newest("run");
    fixture.run(&format!("{TRAIN_HERE} -o run --data pack"), 0);

    let loss = fixture.json("run/metrics.jsonl")[0]["loss"].as_f64().unwrap();
    assert!(
        (loss - 5.3638).abs() < 0.01,
        "without the stop it was 5.3638, not {loss}"
    );
    let mut measures = fixture.newest("run").measures;
    measures.retain(|step, _| *step <= before.step);
    assert_eq!((measures.len(), measures), (3, before.measures));

    fixture.run("m2t export run --to encoder.safetensors", 0);
    fixture.expect("cat encoder.md", 0, "centre_momentum: 0.9 → 0.5 at step 2");
}

//! The table of keys against real runs: what a branch makes of each key, and what a repeated command must repeat.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::recipe::keys::{Changer, Effect, KEYS, Key};
use safetensors::SafeTensors;
use serde_json::{Value, json};

use crate::fixture::CommandFixture;
use crate::spools::newest;

const HERE: &str = "--listen 127.0.0.1:0 -d cpu:1";
const RECIPE: &str = "base = '8x_2080ti_100e'\narch = 'resnet18'\nchannels = 4\nhidden_dim = 16\nlow_dim = 8\npixels = 16\nworld = 2\n\
    batch = 16\nepochs = 3\nwarmup_epochs = 0\n[run]\nmeasured_images = 0\nonline_probe = false\nkeep_every = 1\n";

/// Between them, they give every key of pretraining an effect.
const PARENTS: [&str; 4] = [
    "views.small=1 views.small_pixels=8 views.cutout=1",
    "optimizer=adamw lr256=0.01 loss=infonce lr_schedule=multistep milestones=[2]",
    "optimizer=lars",
    "loss_function=vicreg arch=vit_tiny channels=64 optimizer=adamw lr256=0.01 pixels=32",
];

/// Values for the keys whose type gives no other.
const NAMED_VALUES: &str = r#"{
    "arch": "resnet34", "stem": "small", "dtype": "bfloat16", "lr_schedule": "multistep", "milestones": [1], "loss": "infonce",
    "loss_sees": "rank", "loss_function": "simclr", "optimizer": "muon", "weight_decay_on": "weights", "teacher_norm": "batch",
    "teacher_statistics": "local", "reduction": "float", "augment_on": "device", "cpu_kernels": "libtorch",
    "initial_blocks": "identity", "initial_filters": "cosine", "encoder_statistics": "fixed", "augment.windows": "random",
    "images.integer_range": [0, 9], "images.float_range": [0, 9], "images.bands": [1], "pixels": 24, "views.small_pixels": 16,
    "views.cutout_pixels": 24, "clip_grad_norm": 0.001, "run.mixed_arithmetic": "allow", "run.on_not_finite": "skip",
    "run.on_collapse": "warn", "run.ledger": "full", "run.evaluate": "light", "run.checkpoint_interval": "1s",
    "run.read_timeout": "5s", "run.data_wait": "5m", "run.pause_limit": "5m", "run.restart_window": "5m",
    "run.heartbeat_timeout": "5s", "run.folds": 2, "run.measured_images": 16, "run.evaluate_on": "../val", "run.annotations": [],
    "run.ignore_classes": [], "run.evaluate_masks": false, "run.instance_masks": false, "run.skip_empty": false
}"#;

fn other_value(key: &str, value: &Value) -> Value {
    let named: Value = NAMED_VALUES.parse().unwrap();
    match (named.get(key), value) {
        (Some(named), _) => named.clone(),
        (_, Value::Bool(is_on)) => json!(!is_on),
        (_, Value::Array(items)) => items.iter().map(|item| other_value("", item)).collect(),
        (_, Value::Number(n)) if n.is_f64() => {
            json!(n.as_f64().filter(|n| *n > 0.0).map_or(0.5, |n| n / 2.0))
        }
        (_, Value::Number(n)) => json!(n.as_u64().unwrap() + 1),
        _ => panic!("{key} needs an entry in NAMED_VALUES"),
    }
}

fn with_images() -> CommandFixture {
    let fixture = CommandFixture::new();
    fixture.few_photographs();
    fixture.write("own.toml", RECIPE);
    fixture
}

fn train(fixture: &CommandFixture, run: &str, sets: &str) {
    let sets = String::from_iter(sets.split_whitespace().flat_map(|set| [" --set ", set]));
    fixture.run(
        &format!("m2t train -f own.toml --data set/train {HERE} -o {run}{sets}"),
        0,
    );
}

/// Branches after the first epoch. Returns the digest at the end, or `None` for a refusal.
fn branch(fixture: &CommandFixture, parent: &str, sets: &[String]) -> Option<String> {
    let _ = std::fs::remove_dir_all(fixture.path("branch"));
    let mut command = fixture.command(&format!(
        "m2t train --init {parent}/checkpoints/step-000000003#branch {HERE} -o branch"
    ));
    let output = command
        .args(sets.iter().map(|set| format!("--set={set}")))
        .output()
        .unwrap();
    match output.status.code() {
        Some(0) => Some(newest(fixture, "branch").state_digest),
        Some(2) => None,
        _ => panic!("{sets:?}: {}", String::from_utf8_lossy(&output.stderr)),
    }
}

#[test]
fn each_key_of_a_branch_changes_the_weights_or_is_refused_unless_its_row_says_otherwise() {
    let fixture = with_images();
    let mut accepted = BTreeSet::new();
    let mut tried = BTreeSet::new();
    for (number, sets) in PARENTS.iter().enumerate() {
        let parent = format!("parent{number}");
        train(&fixture, &parent, sets);
        let manifest = newest(&fixture, &parent);

        let mut harmless = Vec::new();
        for (name, value) in manifest.recipe.keys() {
            let key = Key::of(&name);
            let other = other_value(&name, &value);
            let set = format!("{name}={other}");
            tried.insert(key.name);
            // The images are square, and these keys only may change the bits.
            let may_keep_bits = key.effect == Effect::Rounding
                || ["augment.windows", "run.elastic", "run.on_not_finite"].contains(&key.name);
            if accepted.contains(&name)
                || other == value
                || may_keep_bits
                || (number > 0 && key.changer == Changer::NewRun)
            {
                continue;
            }

            if !key.changes_weights() && key.changer != Changer::NewRun {
                harmless.push(set);
                accepted.insert(name);
            } else if let Some(digest) = branch(&fixture, &parent, std::slice::from_ref(&set)) {
                assert_ne!(key.changer, Changer::NewRun, "{set}");
                assert_ne!(digest, manifest.state_digest, "{set} has no effect on {sets}");
                accepted.insert(name);
            }
        }
        if !harmless.is_empty() {
            assert_eq!(
                branch(&fixture, &parent, &harmless),
                Some(manifest.state_digest),
                "{harmless:?}"
            );
        }
    }

    // The others belong to other kinds of runs, or m2t sets them.
    let is_of_others = |name: &str| {
        ["backbone.", "distill.", "linear.", "run.", "steps", "stores_"]
            .iter()
            .any(|start| name.starts_with(start))
    };
    let untried = Vec::from_iter(
        KEYS.iter()
            .map(|key| key.name)
            .filter(|name| !tried.contains(name) && !is_of_others(name)),
    );
    assert_eq!(untried, [""; 0]);
    for name in [
        "loss_sees",
        "loss_options.variance",
        "milestones",
        "trust_coefficient",
        "drop_path",
        "views.hole_area",
    ] {
        assert!(accepted.contains(name), "no branch could change {name}");
    }
}

/// Returns the student's convolutions.
fn weights(fixture: &CommandFixture, checkpoint: &str) -> BTreeMap<String, Vec<f32>> {
    let file = std::fs::read(fixture.path(checkpoint).join("state.safetensors")).unwrap();
    let mut tensors = SafeTensors::deserialize(&file).unwrap().tensors();
    tensors.retain(|(name, tensor)| name.starts_with("student.") && tensor.shape().len() == 4);
    let numbers = |bytes: &[u8]| {
        bytes
            .as_chunks()
            .0
            .iter()
            .map(|four| f32::from_le_bytes(*four))
            .collect()
    };
    BTreeMap::from_iter(
        tensors
            .into_iter()
            .map(|(name, tensor)| (name, numbers(tensor.data()))),
    )
}

#[test]
fn a_branch_to_any_optimizer_at_a_tiny_rate_is_refused_or_leaves_the_weights_in_place() {
    const OPTIMIZERS: [&str; 4] = ["sgd", "lars", "adamw", "muon"];
    let fixture = with_images();
    let mut accepted = Vec::new();
    for from in OPTIMIZERS {
        train(&fixture, from, &format!("optimizer={from} lr256=0.02"));
        let before = weights(&fixture, &format!("{from}/checkpoints/step-000000003"));
        for to in OPTIMIZERS {
            if branch(
                &fixture,
                from,
                &[format!("optimizer={to}"), "lr256=1e-9".to_owned()],
            )
            .is_none()
            {
                continue;
            }

            let after = weights(&fixture, "branch/checkpoints/step-000000009");
            let pairs = before.values().flatten().zip(after.values().flatten());
            let moved: f32 = pairs.map(|(before, after)| (before - after).powi(2)).sum();
            let norm: f32 = before.values().flatten().map(|weight| weight.powi(2)).sum();
            assert!((moved / norm).sqrt() < 1e-3, "{from} to {to}");
            accepted.extend((from != to).then_some((from, to)));
        }
    }
    assert_eq!(accepted, [("adamw", "muon"), ("muon", "adamw")]);
}

#[test]
fn a_command_that_has_lost_a_key_does_not_return_the_run_with_it() {
    let fixture = with_images();
    let of_file = format!("m2t train -f own.toml --data set/train {HERE} -o named");
    let automatic =
        format!("m2t train set/train {HERE} -o automatic --epochs 1 --set channels=4 --set pixels=16");
    let of_branch = format!("m2t train --init named/checkpoints/step-000000003#branch {HERE} --lr 0.1");
    for (line, decay) in [(&of_file, 0.03), (&automatic, 0.03), (&of_branch, 0.02)] {
        let whole = format!("{line} --set weight_decay={decay}");
        fixture.run(&format!("{whole} --set run.loader_ahead=3"), 0);
        fixture.expect(&whole, 0, "finished");
        fixture.expect(line, 2, &format!("began with weight_decay = {decay}, which"));
    }

    // The folder alone takes all keys, and a key at its default need not be repeated.
    for run in ["named", "automatic", "outputs/named-3"] {
        fixture.expect(&format!("m2t train -o {run} {HERE}"), 0, "finished");
    }
    train(&fixture, "usual", "momentum=0.9 seed=0");
    train(&fixture, "usual", "");
}

#[test]
fn a_shorter_branch_cools_down_from_its_rate_and_a_refused_one_leaves_no_run() {
    let fixture = with_images();
    train(&fixture, "parent", "epochs=10 warmup_epochs=1");
    let line = format!("m2t train --init parent/checkpoints/step-000000012#branch {HERE} -o short");
    fixture.write("wide.loss", "m2t-loss 1 wide\nprediction\nlow_dim\neq %1 256\nrequire %2 # low_dim = 256\nmean %0 0 1\nterm mean %4\nend\n");
    fixture.expect(&format!("{line} --loss wide.loss"), 2, "low_dim = 256");
    for (set, words) in [
        ("frozen_steps=20", "no effect after step 12"),
        ("initial_blocks=identity", "no effect after step 12"),
    ] {
        fixture.expect(&format!("{line} --set {set}"), 2, words);
    }

    fixture.run(&format!("{line} --epochs 6"), 0);
    let rates = |run: &str| {
        Vec::from_iter(
            fixture
                .json(&format!("{run}/metrics.jsonl"))
                .iter()
                .map(|line| line["learning_rate"].as_f64().unwrap()),
        )
    };
    let [long, short] = ["parent", "short"].map(rates);
    assert_eq!([short[0], short[1], short[5]], [long[12], long[15], long[27]]);
    assert_eq!(short.len(), 6);
    fixture.run("m2t audit short", 0);
    fixture.expect(&format!("{line} --epochs 6"), 0, "finished");

    fixture.run("m2t export short --to a*b.pth", 0);
    let card = std::fs::read_to_string(fixture.path("a*b.md")).unwrap();
    assert!(
        card.contains("# a\\*b.pth\n") && card.contains("epochs: 10 → 6 at step 12"),
        "{card}"
    );
}

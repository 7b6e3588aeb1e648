//! Tests of keys that have no effect in their recipe.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::recipe::resolve::RecipeSource;
use crate::recipe::{RecipeError, ResolvedRecipe, resolve_with_origins};

const METHODS: [&str; 7] = [
    "",
    "teacher_norm = 'batch'\noptimizer = 'lars'",
    "loss = 'infonce'\noptimizer = 'adamw'",
    "loss = 'infonce_student'",
    "loss_function = 'm2t-loss 1 own;projection;term own %0;end'",
    "distill.pixels = 224",
    "base = 'linear_byol'",
];

fn decided(toml: &str, sets: &[&str]) -> Result<ResolvedRecipe, RecipeError> {
    let sets = Vec::from_iter(sets.iter().map(ToString::to_string));
    resolve_with_origins(RecipeSource::Experiment { name: "mine", toml }, &sets, None)
}

/// Returns other values of a key. Some may be out of its bounds.
fn others(toml: &str, key: &str, value: &Value) -> Vec<Value> {
    match value {
        _ if key.ends_with("_range") => vec![json!([0, 9])],
        _ if key == "loss_function" => vec![json!("m2t-loss 1 own;features;term own %0;end")],
        Value::Array(items) if items.is_empty() => vec![json!([1])],
        Value::Array(items) => vec![json!(vec![0.75; items.len()])],
        Value::Bool(is_on) => vec![json!(!is_on)],
        Value::Number(n) if n.is_f64() => vec![json!(0.123)],
        Value::Number(n) => Vec::from_iter([1, 8].map(|more| json!(n.as_u64().unwrap() + more))),
        _ => match decided(toml, &[&format!("{key}=x")]) {
            Err(RecipeError::UnknownName { known, .. }) => {
                Vec::from_iter(known.iter().map(|name| json!(name)))
            }
            _ => Vec::new(),
        },
    }
}

#[test]
fn a_changed_key_is_refused_or_changes_the_digest_in_each_method() {
    // A key is tried until it has had an effect once, and once for each cause that takes its effect away.
    let mut settled = BTreeSet::new();
    for toml in METHODS {
        let baseline = decided(toml, &[]).unwrap().recipe;
        let digest = baseline.digest();
        for (key, value) in baseline.keys() {
            let case = (key.clone(), baseline.idle_by(&key).map(|cause| cause.name));
            if key.starts_with("run.")
                || key.ends_with(".digest")
                || key == "cpu_kernels"
                || settled.contains(&case)
            {
                continue;
            }

            let mut others = others(toml, &key, &value);
            others.retain(|other| *other != value);
            assert!(!others.is_empty(), "{key} is not tried");
            for other in others {
                let Ok(changed) = decided(toml, &[&format!("{key}={other}")]) else {
                    continue;
                };
                settled.insert(case.clone());
                let is_same_method = key == "loss" && changed.recipe.method() == baseline.method();
                if changed.refuse_idle_keys().is_ok() && !is_same_method {
                    assert_ne!(changed.recipe.digest(), digest, "{key} = {other} with {toml}");
                    let differences = changed.recipe.differences(&baseline);
                    assert!(differences.iter().any(|(name, ..)| *name == key), "{key}");
                    break;
                }
            }
        }
    }
}

#[test]
fn the_refusal_names_the_cause_and_the_digest_ignores_the_key() {
    for (toml, set, words) in [
        (
            "",
            "weight_decay_on=weights",
            "has no effect with optimizer = \"sgd\" (default); leave out the key",
        ),
        (
            "optimizer = 'lars'",
            "weight_decay_on=weights",
            "with optimizer = \"lars\" (mine.toml, line 1)",
        ),
        (
            "base = 'linear_byol'",
            "encoder_lr_share=0.5",
            "in a linear evaluation",
        ),
        ("distill.pixels = 224", "teacher_norm=batch", "in a distillation"),
        ("", "temperature=0.1", "with loss = \"momentum2_teacher\""),
        ("", "milestones=[5]", "with lr_schedule"),
        ("", "adam_beta2=0.9", "with optimizer"),
    ] {
        let changed = decided(toml, &[set]).unwrap();
        let said = changed.refuse_idle_keys().unwrap_err().to_string();
        assert!(
            said.starts_with(&format!("--set {set}: ")) && said.contains(words),
            "{said}"
        );
        assert_eq!(
            changed.recipe.digest(),
            decided(toml, &[]).unwrap().recipe.digest()
        );
    }
}

#[test]
fn a_key_that_loses_its_effect_in_a_higher_layer_gets_its_default() {
    for toml in [
        "base = 'linear_moco'",
        "lr_schedule = 'multistep'\nmilestones = [5]",
    ] {
        let resolved = decided(toml, &["lr_schedule=cosine"]).unwrap();
        resolved.refuse_idle_keys().unwrap();
        assert!(resolved.recipe.training.milestones.is_empty());
    }
}

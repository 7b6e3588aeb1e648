//! Tests of the origin of each value, and that shown recipes resolve to themselves.

use std::collections::BTreeMap;

use super::RecipeSource;
use crate::recipe::{Length, ResolvedRecipe, ValueOrigin, presets, resolve, resolve_with_origins};

const OWN: &str =
    "base = \"32x_v100_100e\"\n\nepochs = 50\nseed = 4\naugment.hue = 0.2\n[run]\nkeep_checkpoints = 7\n";

fn own(sets: &[&str]) -> ResolvedRecipe {
    let sets: Vec<String> = sets.iter().map(|set| (*set).to_owned()).collect();
    let source = RecipeSource::Experiment {
        name: "own",
        toml: OWN,
    };
    resolve_with_origins(source, &sets, Some(64)).unwrap()
}

#[test]
fn every_key_knows_who_wrote_it() {
    let resolved = own(&["seed=5", "run.heartbeat_timeout = 10s", "steps=40"]);
    let shown: BTreeMap<String, (String, String)> = resolved
        .entries
        .iter()
        .map(|entry| (entry.key.clone(), (entry.value_text(), entry.origin.to_string())))
        .collect();
    for (key, value, origin) in [
        ("arch", "\"resnet50\"", "default"),
        ("optimizer", "\"lars\"", "preset 32x_v100_100e"),
        ("weight_decay", "1e-6", "preset 32x_v100_100e"),
        ("world", "64", "--world 64"),
        ("steps", "40", "--set steps=40"),
        ("seed", "5", "--set seed=5"),
        ("augment.hue", "0.2", "own.toml, line 5"),
        ("run.keep_checkpoints", "7", "own.toml, line 7"),
        (
            "run.heartbeat_timeout",
            "\"10s\"",
            "--set run.heartbeat_timeout = 10s",
        ),
    ] {
        assert_eq!(
            shown.get(key),
            Some(&(value.to_owned(), origin.to_owned())),
            "{key}"
        );
    }
    assert!(!shown.contains_key("epochs") && !shown.contains_key("base"));
}

#[test]
fn what_is_shown_makes_the_same_recipe_again() {
    let resolved = own(&[
        "lr256=0.1234567890123456",
        "run.heartbeat_timeout=250ms",
        "weight_decay=1.2345e-9",
    ]);
    // Dotted keys stand for tables.
    let lines: Vec<String> = resolved
        .entries
        .iter()
        .map(|entry| format!("{} = {}", entry.key, entry.value_text()))
        .collect();
    let toml = lines.join("\n");
    let again = resolve_with_origins(
        RecipeSource::Experiment {
            name: "own",
            toml: &toml,
        },
        &[],
        None,
    )
    .unwrap();
    assert_eq!(again.recipe.keys(), resolved.recipe.keys());
    assert_eq!(again.recipe.digest(), resolved.recipe.digest());
    let from_file = |entry: &crate::recipe::ResolvedEntry| matches!(entry.origin, ValueOrigin::File { .. });
    assert!(again.entries.iter().all(from_file));
}

#[test]
fn every_published_experiment_file_is_a_preset() {
    let mut found = Vec::new();
    for (folder, name, n_devices) in [
        ("exp_8_v100", "momentum2_teacher_{}_exp.py", None),
        (
            "exp_8_2080ti",
            "momentum2_teacher_{}_32batch_1mm_099_exp.py",
            None,
        ),
        (
            "exp_128_2080ti",
            "momentum2_teacher_{}_4096batch_16mm_exp.py",
            Some(32),
        ),
        (
            "exp_128_2080ti",
            "momentum2_teacher_{}_4096batch_16mm_exp.py",
            Some(128),
        ),
    ] {
        for length in ["100e", "200e", "300e"] {
            let path = format!(
                "momentum_teacher/exps/arxiv/{folder}/{}",
                name.replace("{}", length)
            );
            let preset = presets::choose(&path, n_devices).unwrap();
            assert!(preset.ends_with(length), "{path}: {preset}");
            found.push(preset);
        }
    }
    assert_eq!(found, presets::names());
    for (path, preset) in [
        ("momentum_teacher/exps/arxiv/linear_eval_exp.py", "linear_moco"),
        (
            "momentum_teacher/exps/arxiv/linear_eval_exp_byol.py",
            "linear_byol",
        ),
        (presets::DEFAULT_FILE, "momentum2_teacher"),
    ] {
        assert_eq!(presets::choose(path, Some(3)).unwrap(), preset);
    }
    for unknown in [
        "exp_8_v100/momentum2_teacher_400e_exp.py",
        "exp_8_v100/momentum2_teacher_100e_200e_exp.py",
        "exp_8_2080ti/momentum2_teacher_100e_exp.py",
        "exp_128_2080ti/momentum2_teacher_exp.py",
        "exp_8_v100/momentum2_teacher_100e_exp.toml",
        "momentum2_teacher_100e_exp.py",
        "8x_v100_100e",
    ] {
        assert_eq!(presets::choose(unknown, None).unwrap(), unknown);
    }
}

#[test]
fn a_file_that_was_published_for_two_clusters_names_both_on_any_other() {
    let file = "exps/exp_128_2080ti/momentum2_teacher_200e_4096batch_16mm_exp.py";
    for (n_devices, found) in [(Some(1), "there is 1"), (Some(64), "there are 64")] {
        let said = presets::choose(file, n_devices).unwrap_err().to_string();
        for words in [
            file,
            found,
            "32 devices (preset 32x_v100_200e)",
            "128 devices (preset 128x_2080ti_200e)",
        ] {
            assert!(said.contains(words), "{said}");
        }
    }
}

#[test]
fn the_default_of_the_published_program_has_forty_epochs() {
    let recipe = resolve(RecipeSource::Preset("momentum2_teacher"), &[], None).unwrap();
    assert_eq!(recipe.training.length, Length::Epochs(40));
    assert_eq!((recipe.training.world, recipe.global_batch()), (8, 256));
}

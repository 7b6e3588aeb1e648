//! Tests of stored recipes: what a resume makes of them, and the forms of earlier releases.

use serde_json::{Value, json};

use super::meant;
use crate::protocol::manifest::Manifest;
use crate::recipe::resolve::RecipeSource;
use crate::recipe::{Base, Recipe, Request, ResolvedRecipe, resolve, resolve_with_origins, resume};

/// A manifest of release 0.16, whose recipe is nested.
const NESTED: &str =
    include_str!("../../../../tests/released/views-1/checkpoints/step-000000002/manifest.json");

fn words(text: &str) -> Vec<String> {
    text.split_whitespace().map(str::to_owned).collect()
}

fn preset(name: &str) -> Base {
    Base::Preset(name.to_owned())
}

fn file(toml: &str) -> Base {
    let (name, toml) = ("mine".to_owned(), toml.to_owned());
    Base::Experiment { name, toml }
}

fn automatic(toml: &str) -> ResolvedRecipe {
    let name = "automatic";
    resolve_with_origins(RecipeSource::Experiment { name, toml }, &[], None).unwrap()
}

#[test]
fn a_resume_changes_only_what_the_user_gives_now() {
    let sets = words("epochs=5 lr256=0.3 run.keep_checkpoints=9 run.online_probe=false");
    let stored = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();

    for (base, sets, expected) in [
        (Base::Automatic, "", ""),
        (preset("8x_v100_100e"), "", ""),
        (file("base = '8x_v100_100e'"), "", ""),
        (preset("8x_v100_200e"), "", "epochs=200"),
        (file("base = '8x_2080ti_100e'\nseed = 1"), "", "batch=256 seed=1"),
        (Base::Automatic, "epochs=50 run.knn_k=3", "epochs=50 run.knn_k=3"),
        (Base::Automatic, "world=3", "batch=1023 world=3"),
    ] {
        let (sets, world) = (words(sets), None);
        let now = resume(&stored, &Request { base, sets, world })
            .unwrap()
            .recipe
            .keys();
        let changed = now
            .iter()
            .filter(|(key, value)| stored.keys().get(*key) != Some(value));
        assert_eq!(
            Vec::from_iter(changed.map(|(key, value)| format!("{key}={value}"))),
            words(expected)
        );
    }
}

#[test]
fn a_run_keeps_a_key_without_an_effect_that_it_began_with() {
    let stored = meant("", &["weight_decay_on=weights"]).unwrap();
    for (set, is_taken) in [
        ("weight_decay_on=weights", true),
        ("weight_decay_on=all", true),
        ("temperature=0.5", false),
    ] {
        let (base, sets, world) = (Base::Automatic, words(set), None);
        let resumed = resume(&stored, &Request { base, sets, world }).unwrap();
        assert_eq!(resumed.refuse_idle_keys().is_ok(), is_taken, "{set}");
        assert_eq!(resumed.recipe == stored, is_taken, "{set}");
    }
}

#[test]
fn a_nested_manifest_is_checked_as_it_was_written_and_then_has_todays_keys() {
    let manifest = Manifest::parse(NESTED.as_bytes()).unwrap();
    let old: Value = serde_json::from_str(NESTED).unwrap();
    let (old, keys) = (&old["recipe"]["training"], manifest.recipe.keys());

    assert_eq!(manifest.recipe.training.batch_per_rank(), old["batch_per_rank"]);
    assert_eq!(
        (&keys["lr_schedule"], &keys["views.small"]),
        (&old["course"], &old["views"]["small"])
    );
    assert_eq!(keys["run.loader_threads"], 0);
    assert_eq!(manifest.recipe_digest, manifest.recipe.digest());
    assert_eq!(
        Manifest::parse(&serde_json::to_vec(&manifest).unwrap()),
        Ok(manifest)
    );

    let edited = NESTED.replace("\"seed\": 0", "\"seed\": 1");
    assert!(
        Manifest::parse(edited.as_bytes())
            .unwrap_err()
            .contains("its recipe was changed")
    );
}

#[test]
fn a_stored_recipe_gets_the_defaults_of_newer_keys_and_a_manifest_notices_a_lost_one() {
    let manifest = Manifest::parse(NESTED.as_bytes()).unwrap();
    let mut stored = json!(manifest);
    stored["recipe"]["run"]
        .as_object_mut()
        .unwrap()
        .remove("knn_k")
        .unwrap();
    assert_eq!(
        Manifest::parse(stored.to_string().as_bytes()).as_ref(),
        Ok(&manifest)
    );

    stored["recipe"].as_object_mut().unwrap().remove("seed").unwrap();
    assert_eq!(
        serde_json::from_value::<Recipe>(stored["recipe"].clone()).unwrap(),
        manifest.recipe
    );
    assert!(Manifest::parse(stored.to_string().as_bytes()).is_err());
}

#[test]
fn retired_keys_mean_their_successors_in_any_file_and_are_refused_by_set() {
    for (old, new) in [
        (
            "cpu_kernels = 'm2t'\nomit_frozen_state = false\nimages = { listing = 1, decoding = 1 }",
            "",
        ),
        (
            "[run]\nstratified = false\nevaluation_rules = 1\nnarrow_gpu_sums = false",
            "",
        ),
        (
            "[run]\nverify_tolerance = 0.1\nverify_strictly = true\nweights_pixels = 0",
            "",
        ),
        ("[run]\nloader_threads = 2\nmore_loader_threads = true", ""),
        (
            "[run]\nloader_threads = 2\nmore_loader_threads = false",
            "run.loader_threads = 2",
        ),
        ("run.replica_check = 20", "run.verify_every = 20"),
        (
            "[run]\nreplica_check = 500\nverify_every = 0",
            "run.verify_every = 0",
        ),
        (
            "[augment]\ncrop_window = true\nfixed_windows = 'none'",
            "augment.windows = 'random'",
        ),
        (
            "[augment]\ncrop_window = true\nfixed_windows = 'tiles'",
            "augment.windows = 'tiles'",
        ),
    ] {
        assert_eq!(meant(old, &[]).unwrap(), meant(new, &[]).unwrap(), "{old}");
    }
    assert!(meant("", &["augment.crop_window=true"]).is_err());
}

#[test]
fn a_stored_automatic_file_may_have_idle_keys() {
    let resolved = automatic("optimizer = 'adamw'\ntrust_coefficient = 0.05");
    resolved.refuse_idle_keys().unwrap();
    assert_eq!(resolved.recipe, automatic("optimizer = 'adamw'").recipe);
}

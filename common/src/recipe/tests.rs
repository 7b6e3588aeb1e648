//! Tests of recipes: layers, digests and plans.

mod following;
mod idle;
mod images;
mod losses;
mod methods;
mod origins;
mod refusals;
mod schedules;
mod stored;

use super::resolve::RecipeSource;
use super::*;
use crate::ids::Step;

fn meant(toml: &str, sets: &[&str]) -> Result<Recipe, RecipeError> {
    let sets: Vec<String> = sets.iter().map(|s| (*s).to_owned()).collect();
    resolve(RecipeSource::Experiment { name: "test", toml }, &sets, None)
}

#[test]
fn every_preset_resolves_and_differs_from_the_others() {
    assert_eq!(presets::names().len(), 12);
    let names = presets::complete_recipes();
    let digests: std::collections::BTreeSet<String> = names
        .iter()
        .map(|name| resolve(RecipeSource::Preset(name), &[], None).unwrap().digest().0)
        .collect();
    assert_eq!(digests.len(), names.len());
}

#[test]
fn layers_lie_in_order() {
    let toml = "base = \"32x_v100_100e\"\nepochs = 5\nwarmup_epochs = 1\n[augment]\nhue = 0.05\n";
    let recipe = meant(toml, &["augment.hue=0.2", "optimizer=sgd", "lr256 = 0.1"]).unwrap();
    assert_eq!(recipe.training.world, 32);
    assert_eq!(recipe.training.length, Length::Epochs(5));
    assert_eq!((recipe.augment.hue, recipe.augment.contrast), (0.2, 0.4));
    assert_eq!(
        (recipe.training.optimizer, recipe.training.lr256),
        (OptimizerKind::Sgd, 0.1)
    );
}

#[test]
fn steps_take_the_place_of_epochs_and_back() {
    assert_eq!(
        meant("steps = 40", &[]).unwrap().training.length,
        Length::Steps(40)
    );
    assert_eq!(
        meant("steps = 40", &["epochs=20"]).unwrap().training.length,
        Length::Epochs(20)
    );
    assert!(meant("steps = 40\nepochs = 2", &[]).is_err());
}

#[test]
fn the_world_of_the_command_line_wins_and_the_batch_stays_global() {
    let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[], Some(32)).unwrap();
    assert_eq!(
        (recipe.training.world, recipe.training.batch_per_rank()),
        (32, 32)
    );
}

#[test]
fn the_digest_covers_mathematics_and_not_operation() {
    let plain = meant("", &[]).unwrap();
    assert_eq!(
        plain.digest(),
        meant("", &["run.checkpoint_every=7"]).unwrap().digest()
    );
    let other = meant("", &["augment.hue=0.05", "seed=3"]).unwrap();
    assert_ne!(plain.digest(), other.digest());
    let keys: Vec<String> = plain
        .differences(&other)
        .into_iter()
        .map(|(key, _, _)| key)
        .collect();
    assert_eq!(keys, ["augment.hue", "seed"]);
}

#[test]
fn a_recipe_survives_json_with_every_bit() {
    let recipe = meant("", &["lr256=0.1234567890123456", "run.heartbeat_timeout=250ms"]).unwrap();
    let json = serde_json::to_string(&recipe).unwrap();
    assert_eq!(serde_json::from_str::<Recipe>(&json).unwrap(), recipe);
}

#[test]
fn a_plan_follows_from_recipe_and_data() {
    let recipe = meant("base = \"8x_v100_100e\"", &[]).unwrap();
    let plan = recipe.plan(1_281_167).unwrap();
    assert_eq!(
        (plan.sampler.steps_per_epoch(), plan.schedule.total_steps),
        (1251, 125_100)
    );
    assert_eq!(
        (plan.schedule.warmup_steps, plan.schedule.peak_learning_rate),
        (12_510, 0.2)
    );
    assert_eq!(plan.sampler.epoch(Step(1251)), 1);
    assert_eq!(
        recipe.plan(1_000),
        Err(PlanError::NoFullBatch {
            n_samples: 1_000,
            batch: 1_024
        })
    );
    let long = meant("steps = 3", &[]).unwrap();
    assert!(matches!(
        long.plan(1_281_167),
        Err(PlanError::WarmupTooLong { .. })
    ));
}

#[test]
fn the_ledger_is_set_with_and_without_its_table() {
    for set in ["ledger=full", "run.ledger=full", "ledger = \"full\""] {
        assert_eq!(meant("", &[set]).unwrap().run.ledger, LedgerDetail::Full, "{set}");
    }
    assert_eq!(meant("", &[]).unwrap().run.ledger, LedgerDetail::Brief);
}

#[test]
fn states_are_compared_at_every_so_many_steps_where_devices_hold_the_whole_state() {
    let checked = |sets: &[&str], step| meant("", sets).unwrap().is_desync_check(Step(step));
    assert!(checked(&[], 500) && checked(&[], 1_000) && !checked(&[], 501) && !checked(&[], 0));
    assert!(checked(&["run.verify_every=3"], 6) && checked(&["run.verify_every=0"], 500));
    assert!(!checked(&["teacher_statistics=local"], 500));
}

#[test]
fn a_file_with_only_a_base_is_that_preset() {
    for name in presets::complete_recipes() {
        let preset = resolve(RecipeSource::Preset(&name), &[], None).unwrap();
        assert_eq!(
            meant(&format!("base = {name:?}"), &[]).unwrap().keys(),
            preset.keys()
        );
        assert_eq!(preset.training.cpu_kernels, CpuKernels::M2t2);
    }
}

#[test]
fn the_defaults_have_at_most_127_keys() {
    let recipe = meant("", &[]).unwrap();
    assert!(recipe.keys().len() <= 127, "{}", recipe.keys().len());
    assert_eq!(recipe.run.replaced_limit, REPLACED_LIMIT);
}

#[test]
fn the_work_of_an_image_counts_dropped_tokens_and_muon() {
    let work = |keys: &str| {
        let toml = format!("arch = 'vit_tiny'\nloss = 'infonce_student'\n{keys}");
        meant(&toml, &[]).unwrap().work()
    };
    assert!((work("drop_tokens = [0.75, 0.25]") / work("") - 0.5).abs() < 1e-12);

    let [small, large] =
        [64, 128].map(|batch| work(&format!("optimizer = 'muon'\nbatch = {batch}")) - work(""));
    assert!(large > 0.0 && (small / large - 2.0).abs() < 1e-9);
}

#[test]
fn each_kind_of_view_is_drawn_with_its_own_keys() {
    let toml = "[views]\nsmall = 1\nsmall_pixels = 32\nsmall_crop_area = [0.1, 0.2]\n\
        cutout = 1\ncutout_pixels = 64\ncutout_crop_area = [0.5, 0.6]\nhole_area = [0.3, 0.4]\nblur_p = 0.7";
    let views = meant(toml, &[]).unwrap().views();
    let drawn = |view: &View| {
        (
            view.pixels,
            view.augment.crop_area,
            view.augment.blur_p,
            view.hole_area,
        )
    };
    assert_eq!(
        Vec::from_iter(views[1..].iter().map(drawn)),
        [
            (224, [0.08, 1.0], [1.0, 0.1], None),
            (32, [0.1, 0.2], [0.7; 2], None),
            (64, [0.5, 0.6], [0.7; 2], Some([0.3, 0.4])),
        ]
    );
}

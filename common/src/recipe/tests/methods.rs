//! Tests of the choice of a method, and of what passes from one run to the next.

use serde_json::json;

use crate::Step;
use crate::recipe::facts::{EarlierRun, Pretrained, Weights};
use crate::recipe::history::History;
use crate::recipe::resolve::RecipeSource;
use crate::recipe::{
    Base, Facts, LossFunction, Method, Recipe, Request, decide, presets, resolve_with_origins, resume,
};

const OWN: &str =
    "loss_function='m2t-loss 2 own;key weight 1.0;key least 1.0;forward;projection;term own %0;end'";

fn request(sets: &[&str]) -> Request {
    Request {
        base: Base::Automatic,
        sets: sets.iter().map(ToString::to_string).collect(),
        world: None,
    }
}

fn new(sets: &[&str]) -> Recipe {
    decide(&request(sets), &Facts::default()).unwrap().recipe
}

fn resumed(stored: &Recipe, sets: &[&str]) -> Recipe {
    resume(stored, &request(sets)).unwrap().recipe
}

fn continued(earlier: &Recipe, sets: &[&str]) -> Recipe {
    let earlier = EarlierRun {
        recipe: earlier.clone(),
        teacher: None,
        folder: None,
    };
    let weights = Pretrained {
        earlier: Some(Box::new(earlier)),
        ..Pretrained::default()
    };
    let facts = Facts {
        weights: Some(Weights::New(weights)),
        ..Facts::default()
    };
    decide(&request(sets), &facts).unwrap().recipe
}

#[test]
fn each_name_selects_its_method_which_is_stored_and_printed() {
    for method in Method::all().filter(|method| method.needs_no_file()) {
        let [recipe, by_option] =
            ["loss", "loss_function"].map(|key| new(&[&format!("{key}={}", method.name())]));
        assert_eq!(recipe, by_option);
        assert_eq!(
            recipe.training.loss_function,
            method.program().unwrap_or_default()
        );
        assert_eq!(json!(recipe)["loss"], method.name());
        assert_eq!(serde_json::from_value::<Recipe>(json!(recipe)).unwrap(), recipe);

        let entries = resume(&recipe, &request(&[])).unwrap().entries;
        let toml = &String::from_iter(
            entries
                .iter()
                .map(|entry| format!("{} = {}\n", entry.key, entry.value)),
        );
        let printed = resolve_with_origins(RecipeSource::Experiment { name: "x", toml }, &[], None).unwrap();
        assert!(
            printed.recipe.digest() == recipe.digest() && !toml.contains("m2t-loss"),
            "{toml}"
        );
    }
}

#[test]
fn the_highest_layer_decides_the_method() {
    for (toml, sets, method) in [
        ("", &[OWN][..], Method::Function),
        ("loss = 'infonce'", &[OWN], Method::Function),
        ("loss = 'infonce_student'", &[OWN], Method::FunctionStudent),
        ("loss = 'dino'", &[OWN], Method::Function),
        (OWN, &["loss=function_student"], Method::FunctionStudent),
        (OWN, &["loss=distance"], Method::Momentum2Teacher),
        (OWN, &["loss=swav"], Method::Swav),
        ("", &["loss=distance", "teacher_norm=batch"], Method::Byol),
        ("teacher_norm = 'batch'", &["loss=distance"], Method::Byol),
        (
            "teacher_norm = 'batch'",
            &["loss=momentum2_teacher"],
            Method::Momentum2Teacher,
        ),
        (
            "loss = 'momentum2_teacher'",
            &["teacher_norm=batch"],
            Method::Byol,
        ),
        (
            "loss = 'momentum2_teacher'",
            &["distill.pixels=64"],
            Method::Distillation,
        ),
        ("loss = 'function'\nloss_function = 'dino'", &[], Method::Dino),
        ("loss_function = 'dino'", &["loss=infonce"], Method::Infonce),
        (
            "loss_function = 'dino'",
            &["loss_function=simclr"],
            Method::Simclr,
        ),
        ("", &["loss_function=simclr", "loss=function"], Method::Function),
    ] {
        let sets = request(sets).sets;
        let resolved =
            resolve_with_origins(RecipeSource::Experiment { name: "x", toml }, &sets, None).unwrap();
        resolved.refuse_idle_keys().unwrap();
        let repeated = Request {
            base: Base::Experiment {
                name: "x".to_owned(),
                toml: toml.to_owned(),
            },
            sets: sets.clone(),
            world: None,
        };
        assert_eq!(
            resume(&resolved.recipe, &repeated).unwrap().recipe,
            resolved.recipe,
            "{toml} {sets:?}"
        );

        let training = resolved.recipe.training;
        assert_eq!(training.loss, method, "{toml} {sets:?}");
        assert_eq!(
            training.loss_function.is_empty(),
            !method.has_program(),
            "{toml} {sets:?}"
        );
    }
}

#[test]
fn a_run_keeps_the_program_and_the_options_that_it_began_with() {
    let mut stored = new(&["loss=dino", "loss_options.n_prototypes=7"]);
    stored.training.loss_function = stored.training.loss_function.replace("1e-12", "1e-11");

    for sets in [&[][..], &["loss=dino"], &["loss_function=dino"]] {
        assert_eq!(resumed(&stored, sets), stored, "{sets:?}");
        let later = continued(&stored, sets).training;
        assert_eq!(later.loss, Method::Dino);
        assert_eq!(later.loss_function, stored.training.loss_function, "{sets:?}");
        assert_eq!(later.loss_options, stored.training.loss_options, "{sets:?}");
    }
}

#[test]
fn an_edited_loss_keeps_the_options_that_were_set_and_another_loss_gets_none() {
    let stored = new(&[OWN, "loss_options.weight=0.25"]);
    let edited = OWN.replace("least 1.0", "least 0.5");
    let other = OWN.replace("2 own", "2 other");

    for next in [resumed, continued] {
        let options = |sets: &[&str]| json!(next(&stored, sets).training.loss_options);
        assert_eq!(options(&[&edited]), json!({"weight": 0.25, "least": 0.5}));
        assert_eq!(
            options(&[&edited, "loss_options.weight=2"]),
            json!({"weight": 2.0, "least": 0.5})
        );
        assert_eq!(options(&[&other]), json!({"weight": 1.0, "least": 1.0}));
    }
}

#[test]
fn every_option_of_a_method_has_bounds() {
    for method in Method::all() {
        let options = method
            .program()
            .map(|text| LossFunction::parse(&text).unwrap().keys);
        for (name, _) in options.unwrap_or_default() {
            for wrong in [-1, 2_000_000] {
                let sets = [
                    &format!("loss={}", method.name()),
                    &format!("loss_options.{name}={wrong}"),
                ];
                let refusal = decide(&request(&sets.map(String::as_str)), &Facts::default()).unwrap_err();
                assert!(refusal.to_string().contains("must lie between"), "{refusal}");
            }
        }
    }
}

#[test]
fn a_history_gives_back_the_keys_of_each_period() {
    let periods = [
        (0, &["loss=byol", "epochs=20"][..]),
        (5, &[OWN, "loss_options.weight=0.25", "lr256=0.5"]),
        (9, &["loss=infonce", "steps=7000"]),
    ];
    let mut recipes = vec![new(periods[0].1)];
    let mut history = History::default();
    for (step, sets) in &periods[1..] {
        let before = recipes.last().unwrap();
        let now = resumed(before, sets);
        history.record(Step(*step), before, &now);
        recipes.push(now);
    }

    let mut last = recipes[2].clone();
    last.history = Some(history);
    let last: Recipe = serde_json::from_value(json!(last)).unwrap();
    let whole = last.experiment(Step(7000), "data", 1 << 20);
    for ((step, recipe), found) in periods
        .map(|(step, _)| step)
        .into_iter()
        .zip(&recipes)
        .zip(&whole.periods)
    {
        assert_eq!(
            *found,
            (Step(step), recipe.experiment(Step(1), "", 0).periods.remove(0).1)
        );
    }
    assert_eq!(whole.courses()["lr256"].to_string(), "0.05 → 0.5 at step 5");
    assert_eq!(whole.training.unwrap().end, None);
    assert_eq!(
        last.experiment(Step(5), "data", 0),
        recipes[0].experiment(Step(5), "data", 0)
    );
}

#[test]
fn a_later_key_changes_the_name_of_a_parent_only_if_it_is_used() {
    let mut experiment = new(&[]).experiment(Step(1), "data", 0);
    let name = crate::recipe::history::first_format::identity(&experiment);

    // These two are no keys of the first histories.
    for (key, value, is_same) in [("run.folds", 0, true), ("run.restarts", 9, false)] {
        experiment.periods[0].1.insert(key.to_owned(), json!(value));
        assert_eq!(
            crate::recipe::history::first_format::identity(&experiment) == name,
            is_same
        );
    }
}

fn of_preset(name: &str, sets: &[&str]) -> Result<Recipe, String> {
    let resolved = resolve_with_origins(RecipeSource::Preset(name), &request(sets).sets, None);
    let checked = resolved.and_then(|own| own.refuse_idle_keys().map(|()| own.recipe));
    checked.map_err(|error| error.to_string())
}

#[test]
fn a_name_gives_the_heads_views_norms_and_options_of_its_preset_on_any_other() {
    for name in presets::of_methods() {
        let published = of_preset(&name, &[]).unwrap();
        let sets = [
            format!("loss={}", published.method().name()),
            format!("arch={}", published.model.arch),
        ];
        for other in ["8x_v100_100e", "dino_resnet50"] {
            let named = of_preset(other, &[&sets[0], &sets[1]]).unwrap();
            let parts = |own: &Recipe| {
                (
                    own.model.clone(),
                    own.views(),
                    own.training.loss_options.clone(),
                    own.synchronised_norms(),
                )
            };
            assert_eq!(parts(&named), parts(&published), "{name} on {other}");
        }
    }
}

#[test]
fn a_key_that_a_method_would_ignore_acts_or_is_refused() {
    let warm = of_preset("8x_v100_100e", &["loss=simclr", "temperature=0.2"]).unwrap();
    assert_eq!(json!(warm.training.loss_options), json!({"temperature": 0.2}));
    assert_eq!(resumed(&warm, &["loss=simclr", "temperature=0.2"]), warm);

    for (preset, set, words) in [
        (
            "dino_resnet50",
            "temperature=0.2",
            "student_temperature, teacher_temperature",
        ),
        (
            "dino_resnet50",
            "loss_options.teacher_momentum=0.9",
            "is no number of this loss",
        ),
        ("swav_resnet50", "views.small_weight=5", "has no effect"),
        ("dino_vit_small", "statistics_momentum=0.5", "has no effect"),
        ("dino_vit_small", "batch=4096", "lower the batch"),
        ("dino_vit_small", "optimizer=muon", "does not work with Muon"),
    ] {
        let refusal = of_preset(preset, &[set]).unwrap_err();
        assert!(refusal.contains(words), "{refusal}");
    }

    let [early, late] =
        [0.01, 0.02].map(|share| new(&["loss=dino", &format!("loss_options.frozen_share={share}")]));
    assert!(
        early.forbids_late_branch(&late, 0.015).is_none() && early.forbids_late_branch(&late, 0.5).is_some()
    );
}

#[test]
fn a_recipe_that_the_last_release_printed_keeps_its_heads_and_norms() {
    let toml = "loss = 'function'\nloss_function = 'dino'\naugment_on = 'cpu'\nteacher_norm = 'batch'\nhidden_dim = 64\n\
                temperature = 0.2\nloss_options = { n_prototypes = 128, teacher_momentum = 0.99 }";
    let resolved = resolve_with_origins(RecipeSource::Experiment { name: "x", toml }, &[], None).unwrap();
    resolved.refuse_idle_keys().unwrap();

    let recipe = resolved.recipe;
    assert_eq!((recipe.method(), recipe.model.hidden_dim), (Method::Dino, 64));
    assert!(recipe.has_predictor() && !recipe.synchronised_norms().any());
}

#[test]
fn a_loss_has_a_teacher_only_for_targets_and_a_predictor_if_it_reads_predictions() {
    for (inputs, expected) in [
        ("projections;predictions", (false, true)),
        ("projections;targets", (true, true)),
        ("projections;features", (false, false)),
    ] {
        let recipe = new(&[&format!(
            "loss_function='m2t-loss 2 own;{inputs};views;term own %0;end'"
        )]);
        assert_eq!(
            (recipe.method().has_momentum_teacher(), recipe.has_predictor()),
            expected,
            "{inputs}"
        );
    }
    assert!(!new(&["loss=dino"]).has_predictor());
}

#[test]
fn byol_synchronises_a_new_run_and_keeps_the_norms_of_an_earlier_one() {
    let [named, plain] = [new(&["loss=byol"]), new(&["teacher_norm=batch"])];
    let norms = named.synchronised_norms();
    assert!(norms.student && norms.teacher && !plain.synchronised_norms().any());

    for (earlier, next) in itertools::iproduct!([&named, &plain], [resumed, continued]) {
        assert_eq!(
            next(earlier, &["loss=byol"]).synchronised_norms(),
            earlier.synchronised_norms()
        );
    }
}

#[test]
fn the_choices_that_the_last_release_recorded_get_no_further_keys_of_their_method() {
    let toml = "loss = 'function_student'\nloss_function = 'simclr'\nlow_dim = 128";
    let source = RecipeSource::Experiment {
        name: "automatic",
        toml,
    };
    let recipe = resolve_with_origins(source, &[], None).unwrap().recipe;

    assert_eq!(
        (recipe.method(), &recipe.augment),
        (Method::Simclr, &Recipe::default().augment)
    );
    assert!(!recipe.synchronised_norms().any() && recipe.model.hidden_dim == 4096);
}

#[test]
fn a_branch_of_sgd_keeps_its_exemptions() {
    let [plain, exempting] = [new(&[]), new(&["weight_decay_on=matrices"])];
    assert!(plain.forbids_branch(&exempting, Step(0)).is_none());
    assert!(
        plain
            .forbids_branch(&exempting, Step(1))
            .unwrap()
            .contains("weight_decay_on")
    );
}

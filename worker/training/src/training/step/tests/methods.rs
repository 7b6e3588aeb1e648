//! Steps of the published methods, and of losses that need more than these.

use m2t_common::recipe::resolve::{RecipeSource, resolve_with_origins};
use m2t_common::recipe::{Method, ResolvedRecipe};

use super::{Bench, Committed, StopRequest, WORLD};
use crate::training::loss_start;

/// Keys that only some methods read.
const OTHER_VALUES: &str =
    "views.small_weight=3 temperature=0.3 parameter_momentum=0.5 statistics_momentum=0.25 loss_sees=rank";

fn decided(sets: &[&str]) -> Option<ResolvedRecipe> {
    let toml = "arch = 'resnet18'\nchannels = 2\nhidden_dim = 8\nlow_dim = 4\npixels = 16\nworld = 3\nbatch = 12\nsteps = 3\n\
                warmup_epochs = 0\noptimizer = 'adamw'\nviews.small = 1\nstudent_norm = 'batch'\nteacher_norm = 'momentum'";
    let sets = Vec::from_iter(sets.iter().map(ToString::to_string));
    resolve_with_origins(RecipeSource::Experiment { name: "x", toml }, &sets, None).ok()
}

fn two_steps(resolved: &ResolvedRecipe) -> (Bench, Committed) {
    let recipe = &resolved.recipe;
    let mut bench = Bench::new(recipe);
    loss_start::fill(recipe, &bench.state, None).unwrap();
    let inputs = || bench.objective.generated_inputs(recipe, bench.state.device());
    let batch = Vec::from_iter((0..WORLD).map(|_| inputs()));

    bench.step_of(&batch, StopRequest::Continue).unwrap();
    let committed = bench.step_of(&batch, StopRequest::Continue).unwrap();
    (bench, committed)
}

#[test]
fn each_key_that_a_published_method_accepts_changes_its_weights() {
    for method in Method::all().filter(|method| method.program().is_some()) {
        let name = format!("loss={}", method.name());
        let options = decided(&[&name]).unwrap().recipe.training.loss_options;
        let sizes = Vec::from_iter(
            options
                .keys()
                .filter(|key| key.starts_with("n_"))
                .map(|key| format!("loss_options.{key}=6")),
        );
        let with = |set: &str| decided(&[&name, sizes.first().map_or("seed=0", String::as_str), set]);
        let baseline = two_steps(&with("seed=0").unwrap()).0.digest();

        let other = |key: &String| {
            format!(
                "loss_options.{key}={}",
                if key.starts_with("n_") { 5.0 } else { 0.75 }
            )
        };
        for set in options
            .keys()
            .map(other)
            .chain(OTHER_VALUES.split(' ').map(str::to_owned))
        {
            let Some(changed) = with(&set) else {
                assert!(!set.starts_with("loss_options"), "{set} with {name}");
                continue;
            };
            let has_effect = two_steps(&changed).0.digest() != baseline;
            assert_eq!(
                has_effect,
                changed.refuse_idle_keys().is_ok(),
                "{set} with {name}"
            );
        }
    }
}

#[test]
fn a_term_without_a_gradient_is_logged_as_a_mean_and_not_minimised() {
    let plain = "loss_function='m2t-loss 1 own;prediction;target;mul %0 %1;mean %2 0 1;term product %3;end'";
    let measuring = plain.replace(
        ";end",
        ";full 0.25;term accuracy %4;full nan;term precision %5;end",
    );

    for sees in ["loss_sees=batch", "loss_sees=rank"] {
        let [(one, without), (other, with)] =
            [plain, &measuring].map(|loss| two_steps(&decided(&[loss, sees]).unwrap()));
        assert_eq!((one.digest(), without.loss), (other.digest(), with.loss));
        assert!(
            (with.loss_parts["loss_accuracy"] - 0.25).abs() < 1e-6,
            "{:?}",
            with.loss_parts
        );
    }
}

#[test]
fn a_term_on_the_features_counts_while_the_encoder_is_frozen() {
    let loss = "loss_function='m2t-loss 1 own;prediction;mean %0 0 1;term own %1;features;mean %2 0 1;term level %3;end'";
    let (_, step) = two_steps(&decided(&[loss, "loss_sees=rank", "frozen_steps=3"]).unwrap());
    let [own, level] = ["loss_own", "loss_level"].map(|name| step.loss_parts[name]);
    assert!(level > 0.01 && (own + level - step.loss).abs() < 1e-5, "{step:?}");
}

#[test]
fn a_student_without_a_teacher_trains_a_predictor_for_each_kind_of_view() {
    let simsiam = "loss_function='m2t-loss 2 own;views;predictions;projections;detach %2;flip %3 0;mul %1 %4;mean %5 0 1 2;term own %6;end'";
    let resolved = decided(&[simsiam, "weight_decay=0"]).unwrap();
    assert_eq!(resolved.recipe.method(), Method::FunctionStudent);

    let [before, after] = [Bench::new(&resolved.recipe), two_steps(&resolved).0].map(|bench| {
        let group = m2t_torch::collective::SingleDevice::default();
        bench.state.snapshot(WORLD, &group).unwrap().tensors
    });
    for name in [
        "student.fc.7.weight",
        "student.fc.predictors.small.7.weight",
        "teacher.fc.1.running_mean",
    ] {
        assert!(before[name].bytes != after[name].bytes, "{name}");
    }
}

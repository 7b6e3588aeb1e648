//! Tests of the verdicts on measures and evaluations.

mod masks;
mod weighing;

use super::*;
use crate::quality::evaluation::{Counts, Outcomes};
use crate::quality::{FEATURE_SPREAD, IMAGE_SPREAD};
use crate::recipe::KnnSettings;
use crate::recipe::resolve::{RecipeSource, resolve};

const WEIGHTS: &str = "encoder_statistics = 'fixed'\nencoder_lr_share = 0.3\nrun.weights_pixels = 224";

fn recipe(pixels: u32, keys: &str) -> Recipe {
    let toml = &format!("arch = 'resnet18'\npixels = {pixels}\n{keys}");
    resolve(RecipeSource::Experiment { name: "mine", toml }, &[], None).unwrap()
}

/// Returns a k-NN result in which the images of `right` are classified correctly, and the others of 400 are not.
fn paired(step: u64, encoder: EncoderKind, pixels: u32, right: std::ops::Range<u64>) -> EvaluationLine {
    let results = Vec::from_iter((0..400).map(|image| (None::<()>, right.contains(&image))));
    EvaluationLine {
        pixels: Some(pixels),
        outcomes: Some(Outcomes::new("these".to_owned(), &results)),
        ..line(step, encoder, Method::Knn, right.end - right.start)
    }
}

fn line(step: u64, encoder: EncoderKind, method: Method, n_correct: u64) -> EvaluationLine {
    EvaluationLine {
        settings: (method == Method::Knn).then_some(KnnSettings::USUAL),
        step: Step(step),
        encoder,
        n_memory: 1000,
        ..EvaluationLine::new(
            method,
            Counts {
                n_classified: 400,
                n_correct,
                n_correct5: 400,
            },
        )
    }
}

fn knn(correct_by_step: &[(u64, u64)]) -> Vec<EvaluationLine> {
    let line = |&(step, n_correct): &(u64, u64)| line(step, EncoderKind::Teacher, Method::Knn, n_correct);
    correct_by_step.iter().map(line).collect()
}

#[test]
fn a_gain_that_the_statistics_of_the_views_explain_is_no_gain() {
    let recipe =
        crate::recipe::resolve::resolve(crate::recipe::resolve::RecipeSource::Preset("demo"), &[], None)
            .unwrap();
    let pixels = recipe.training.pixels;
    let mut lines = vec![
        paired(0, EncoderKind::Teacher, pixels, 0..200),
        paired(9, EncoderKind::Teacher, pixels, 0..240),
    ];
    assert_eq!(
        compare(&lines, &recipe, Stage::Ended).unwrap().change,
        Change::Better
    );

    lines.push(paired(0, EncoderKind::Calibrated, pixels, 2..240));
    let comparison = compare(&lines, &recipe, Stage::Ended).unwrap();
    assert_eq!(comparison.change, Change::NotMeasurable);
    assert_eq!(
        Vec::from_iter(comparison.baselines.iter().map(Figure::score)),
        [0.595]
    );
    assert_eq!(Course::of(&lines, Method::Knn).unwrap().start, lines.last());

    lines[1] = paired(9, EncoderKind::Teacher, pixels, 0..100);
    assert_eq!(Course::of(&lines, Method::Knn).unwrap().best, &lines[2]);
}

#[test]
fn an_encoder_whose_weights_cannot_have_moved_is_not_called_better() {
    let lines = [(0, 200), (50, 240)].map(|(step, n)| paired(step, EncoderKind::Teacher, 64, 0..n));
    for (keys, expected) in [
        ("lr256 = 1e-6", Change::Better),
        ("lr256 = 1e-9", Change::Unknown),
        ("encoder_lr_share = 0", Change::Unknown),
        ("frozen_steps = 50", Change::Unknown),
    ] {
        let comparison = compare(&lines, &recipe(64, keys), Stage::Ended).unwrap();
        assert_eq!(comparison.change, expected, "{keys}");
        assert_eq!(
            comparison.text.contains("hardly moved"),
            expected == Change::Unknown
        );
    }
}

#[test]
fn too_little_spread_or_rank_is_a_collapse() {
    for (spread, rank, is_collapsed) in [
        (0.6, 40.0, false),
        (0.01, 40.0, true),
        (0.6, 1.1, true),
        (0.0, 0.0, true),
    ] {
        let measures = Measures::from([
            (FEATURE_SPREAD.to_owned(), spread),
            (EFFECTIVE_RANK.to_owned(), rank),
        ]);
        assert_eq!(
            collapse(&measures, &Measures::new(), &recipe(64, "")).is_some(),
            is_collapsed,
            "{spread} {rank}"
        );
    }
    assert_eq!(
        collapse(&Measures::new(), &Measures::new(), &recipe(64, "")),
        None
    );
}

#[test]
fn a_rank_far_below_that_of_the_start_is_a_collapse() {
    let of_rank = |rank| {
        Measures::from([
            (FEATURE_SPREAD.to_owned(), 0.25),
            (EFFECTIVE_RANK.to_owned(), rank),
        ])
    };
    for (keys, initial, rank, is_collapsed) in [
        ("", 16.4, 7.4, true),
        ("", 300.0, 40.0, true),
        ("", 7.8, 5.1, true),
        ("", 6.7, 6.5, false),
        ("", 17.8, 36.6, false),
        (WEIGHTS, 228.6, 130.0, false),
        (WEIGHTS, 174.0, 79.0, false),
        (WEIGHTS, 139.0, 20.0, true),
        (WEIGHTS, 138.0, 16.0, true),
    ] {
        let verdict = collapse(&of_rank(rank), &of_rank(initial), &recipe(64, keys));
        assert_eq!(verdict.is_some(), is_collapsed, "{initial} {rank}");
    }

    let mut vit = recipe(64, WEIGHTS);
    vit.model.arch = serde_json::from_value("vit_tiny".into()).unwrap();
    assert!(collapse(&of_rank(24.0), &of_rank(97.0), &vit).is_none());
    assert!(collapse(&of_rank(8.0), &of_rank(97.0), &vit).is_some());
}

#[test]
fn the_cure_for_a_collapse_names_only_keys_that_the_run_uses() {
    let distils = format!(
        "distill.digest = '{}'\ndistill.pixels = 224\nweight_decay = 0",
        "a".repeat(64)
    );
    let fixed = format!("{distils}\n{WEIGHTS}");
    for (keys, expected) in [
        (
            "",
            "a third of lr256, or less weight_decay, or a parameter_momentum closer to 1",
        ),
        (&fixed, "--set encoder_statistics=matched, or a third of lr256"),
        (&fixed.replace("fixed", "matched"), "a third of lr256"),
    ] {
        let text = passed_collapse(Step(3), &recipe(64, keys)).text;
        assert!(
            text.ends_with(&format!("hint: start again with {expected}")),
            "{text}"
        );
    }
}

fn variety([spread, rank]: [f64; 2]) -> Measures {
    Measures::from([(FEATURE_SPREAD.into(), spread), (EFFECTIVE_RANK.into(), rank)])
}

#[test]
fn only_what_was_lost_since_the_start_is_a_collapse() {
    for (start, end, is_collapsed) in [
        // A fixed camera, copies of one file, a plain texture, and a tiny module.
        ([0.028, 2.1], [0.028, 2.1], false),
        ([0.028, 2.1], [0.012, 1.4], false),
        ([1e-7, 1.0], [0.0, 1.0], false),
        ([0.102, 20.0], [0.098, 19.0], false),
        ([0.3, 2.9], [0.3, 2.6], false),
        ([0.028, 2.1], [0.002, 1.0], true),
        ([0.102, 20.0], [0.6, 1.5], true),
        ([0.3, 2.9], [0.3, 1.6], true),
        ([0.6, 50.0], [0.09, 40.0], true),
    ] {
        for keys in ["", WEIGHTS] {
            let verdict = collapse(&variety(end), &variety(start), &recipe(64, keys));
            assert_eq!(verdict.is_some(), is_collapsed, "{keys} {start:?} {end:?}");
        }
    }
}

#[test]
fn the_noise_that_a_calibrated_start_magnifies_is_no_loss() {
    for (images, end, is_collapsed) in [
        (0.034, [0.052, 2.1], false),
        (0.034, [0.001, 1.0], true),
        (0.26, [0.052, 2.1], true),
    ] {
        let mut initial = variety([0.787, 38.8]);
        initial.extend([(UNCALIBRATED_RANK.into(), 1.1), (IMAGE_SPREAD.into(), images)]);
        let verdict = collapse(&variety(end), &initial, &recipe(64, ""));
        assert_eq!(verdict.is_some(), is_collapsed, "{images} {end:?}");
    }
}

#[test]
fn a_normalisation_is_doubted_only_if_the_images_differ_and_their_features_do_not() {
    for (keys, images, start, is_doubted) in [
        (WEIGHTS, 0.7, [0.01, 9.0], true),
        (WEIGHTS, 0.04, [0.01, 9.0], false),
        (WEIGHTS, 0.7, [0.3, 2.9], false),
        ("", 0.7, [0.01, 9.0], false),
    ] {
        let mut initial = variety(start);
        initial.insert(IMAGE_SPREAD.into(), images);
        let doubt = doubt_normalisation(&initial, &recipe(64, keys));
        assert_eq!(doubt.is_some(), is_doubted, "{keys} {images} {start:?}");
    }
}

#[test]
fn a_history_depends_neither_on_repeated_steps_nor_on_the_order_of_its_measures() {
    let recipe = recipe(64, "");
    let ranks = [50.0, 40.0, 4.0, 3.5, 60.0, f64::NAN];
    let mut log = history_of(&ranks[1..], &recipe).later;
    log.insert(Step(0), variety([0.5, ranks[0]]));
    let upto = |last| MeasureLog::from_iter(log.range(..=Step(last)).map(|(step, of)| (*step, of.clone())));
    let straight = MeasureHistory::of(log.clone(), &recipe);

    for step in [0, 10, 20, 30, 40] {
        let mut history = straight.clone();
        history.truncate_after(Step(step), &recipe);
        assert_eq!(history, MeasureHistory::of(upto(step), &recipe));

        let mut history = MeasureHistory::default();
        history.add(Step(50), log[&Step(50)].clone(), &recipe);
        history.complete(upto(step), &recipe);
        for (step, measures) in log.range(Step(1)..) {
            history.add(*step, measures.clone(), &recipe);
        }
        assert_eq!(history, straight);
    }
}

#[test]
fn a_collapse_that_has_passed_is_told_only_in_the_end() {
    let recipe = recipe(64, "");
    let mut history = MeasureHistory::default();
    for (step, spread) in [(1, 0.6), (2, 0.01), (3, 0.01), (4, 0.6)] {
        let measures = Measures::from([(FEATURE_SPREAD.into(), spread), (EFFECTIVE_RANK.into(), 40.0)]);
        history.add(Step(step), measures, &recipe);
    }

    let verdicts = |stage: Stage| judge(&[], &history, &recipe, stage.into()).verdicts;
    assert!(verdicts(Stage::Ongoing).is_empty());
    assert_eq!(verdicts(Stage::Ended), [passed_collapse(Step(2), &recipe)]);
}

/// Has the `ranks` at the steps 10, 20 and so on. NaN stands for features that are not finite.
fn history_of(ranks: &[f64], recipe: &Recipe) -> MeasureHistory {
    let mut history = MeasureHistory::default();
    for (step, rank) in (1..).zip(ranks) {
        let measures = match rank.is_nan() {
            true => Measures::from([(NOT_FINITE.into(), 1.0)]),
            false => Measures::from([(FEATURE_SPREAD.into(), 0.5), (EFFECTIVE_RANK.into(), *rank)]),
        };
        history.add(Step(10 * step), measures, recipe);
    }
    history
}

#[test]
fn a_state_is_healthy_only_between_healthy_measures() {
    let recipe = recipe(64, "");
    let healthy = |history: &MeasureHistory| {
        Vec::from_iter((0..=70).step_by(5).filter(|step| history.is_healthy(Step(*step))))
    };

    let mut history = history_of(&[40.0, 40.0, 1.0, 40.0, f64::NAN, 40.0], &recipe);
    assert_eq!(healthy(&history), [0, 5, 10, 15, 20, 40, 60]);
    assert!(!history.has_diverged());

    history.truncate_after(Step(15), &recipe);
    assert_eq!(healthy(&history), [0, 5, 10]);
    assert_eq!(history.first_collapse, None);
}

#[test]
fn features_that_are_not_finite_are_a_divergence() {
    let recipe = recipe(64, "");
    let history = history_of(&[40.0, f64::NAN], &recipe);
    assert!(history.has_diverged());
    let text = history.collapse(&recipe).unwrap().text;
    assert!(text.starts_with("the encoder has diverged"), "{text}");
}

#[test]
fn a_run_from_random_weights_recovers_once_its_rank_is_higher_than_ever() {
    for (keys, ranks, is_collapsed) in [
        ("", [9.0, 2.0, 60.0], false),
        ("", [90.0, 2.0, 60.0], true),
        ("", [2.0, 2.0, 3.1], true),
        (WEIGHTS, [9.0, 2.0, 60.0], true),
    ] {
        let recipe = recipe(64, keys);
        let verdicts = judge(&[], &history_of(&ranks, &recipe), &recipe, Stage::Ended.into()).verdicts;
        assert_eq!(!verdicts.is_empty(), is_collapsed, "{keys} {ranks:?}");
    }
}

fn measures_of(rank: f64, uncalibrated: Option<f64>) -> Measures {
    let mut measures = Measures::from([(FEATURE_SPREAD.into(), 0.5), (EFFECTIVE_RANK.into(), rank)]);
    measures.extend(uncalibrated.map(|rank| (UNCALIBRATED_RANK.into(), rank)));
    measures
}

#[test]
fn a_deep_random_encoder_is_compared_with_its_calibrated_rank() {
    // The healthy ones are the lowest of runs on blood cells.
    for (uncalibrated, initial, rank, is_collapsed) in [
        (2.3, 400.0, 12.0, true),
        (16.4, 48.0, 7.4, true),
        (13.8, 51.1, 18.3, false),
        (1.7, 58.2, 22.9, false),
    ] {
        let initial = measures_of(initial, Some(uncalibrated));
        let verdict = collapse(&measures_of(rank, None), &initial, &recipe(64, ""));
        assert_eq!(verdict.is_some(), is_collapsed, "{initial:?} {rank}");
    }
}

#[test]
fn statistics_that_have_not_settled_raise_no_alarm_while_the_run_trains() {
    let contrastive = "loss = 'infonce_student'\nparameter_momentum = 0";
    // The first ranks are those of a MobileNetV3 on blood cells.
    for (keys, ranks, first_collapse, is_told_in_the_end) in [
        (contrastive, &[1.0, 1.1, 4.1, 43.1, 99.0][..], None, false),
        (contrastive, &[1.0, 1.1], None, true),
        (contrastive, &[1.0; 9], Some(Step(144)), true),
        (contrastive, &[99.0, 1.0], Some(Step(32)), true),
        ("", &[1.0], Some(Step(16)), true),
    ] {
        let recipe = recipe(64, keys);
        let mut history = MeasureHistory {
            initial: measures_of(149.4, Some(39.2)),
            ..MeasureHistory::default()
        };
        for (epoch, rank) in (1..).zip(ranks) {
            history.add(Step(16 * epoch), measures_of(*rank, None), &recipe);
        }

        assert_eq!(history.first_collapse, first_collapse, "{ranks:?}");
        assert_eq!(history.is_healthy(Step(16)), ranks[0] > 1.0, "{ranks:?}");
        let verdicts = judge(&[], &history, &recipe, Stage::Ended.into()).verdicts;
        assert_eq!(!verdicts.is_empty(), is_told_in_the_end, "{ranks:?}");
    }
}

#[test]
fn a_difference_that_chance_explains_is_neither_better_nor_worse() {
    let start = paired(0, EncoderKind::Teacher, 224, 100..300);
    for (right, expected) in [
        (100..300, Change::NotMeasurable),
        (103..300, Change::NotMeasurable),
        (100..305, Change::NotMeasurable),
        // Six images are a difference if no other changes, but not among 100 that do.
        (100..306, Change::Better),
        (106..300, Change::Worse),
        (150..356, Change::NotMeasurable),
        (156..350, Change::NotMeasurable),
    ] {
        let lines = [start.clone(), paired(9, EncoderKind::Teacher, 224, right.clone())];
        let recipe = recipe(224, WEIGHTS);
        assert_eq!(
            compare(&lines, &recipe, Stage::Ended).unwrap().change,
            expected,
            "{right:?}"
        );
        let verdict = below_start(&lines, &recipe, Stage::Ended);
        assert_eq!(verdict.is_some(), expected == Change::Worse, "{right:?}");
    }
}

#[test]
fn a_gain_over_a_crippled_start_is_worse_than_the_weights_at_their_best_size() {
    let lines = [
        paired(0, EncoderKind::Teacher, 64, 0..250),
        paired(0, EncoderKind::Untouched, 128, 0..320),
        paired(0, EncoderKind::Untouched, 224, 0..310),
        paired(9, EncoderKind::Teacher, 64, 0..280),
    ];
    let recipe = recipe(64, WEIGHTS);
    let comparison = compare(&lines, &recipe, Stage::Ended).unwrap();
    assert_eq!(comparison.change, Change::Worse);
    assert_eq!(
        Vec::from_iter(clauses(&comparison.text)),
        [
            "the encoder is worse than the pretrained weights at 128 pixels",
            "k-NN accuracy 70.0 % against 80.0 % (-10.0 ± 1.5 points)",
            "hint: keep the pretrained weights, or start again with --set pixels=128",
        ]
    );
    assert_eq!(
        comparison.rows()[1].1,
        "80.0 % at 128 pixels, 592 M MACs per image; 77.5 % at 224; 62.5 % at 64"
    );
    assert_eq!(
        below_start(&lines, &recipe, Stage::Ended).unwrap().text,
        comparison.text
    );
    assert_eq!(below_start(&lines, &recipe, Stage::Ongoing), None);
}

#[test]
fn advice_names_only_what_this_run_can_change() {
    for (keys, advice) in [
        ("", "more epochs, or with --init"),
        (WEIGHTS, "--set encoder_lr_share=0.1000"),
        ("run.weights_pixels = 224", "--set encoder_statistics=fixed"),
    ] {
        let text = below_start(&knn(&[(0, 200), (10, 100)]), &recipe(224, keys), Stage::Ended)
            .unwrap()
            .text;
        assert!(text.ends_with(advice), "{text}");
    }
}

#[test]
fn the_ending_warns_of_a_distillation_only_at_a_size_that_the_plan_warns_of() {
    let keys = format!(
        "distill.digest = '{}'\ndistill.pixels = 224\n{WEIGHTS}",
        "a".repeat(64)
    );
    for (pixels, n_steps, expected) in [
        (64, 300, false),
        (48, 300, true),
        (64, 40, true),
        (128, 40, false),
    ] {
        let recipe = recipe(pixels, &keys);
        assert_eq!(
            is_too_small(&recipe, 224, n_steps),
            expected,
            "{pixels} {n_steps}"
        );
        let text = without_evaluations(&recipe, Step(n_steps));
        assert_eq!(text.contains("it may be worse"), expected, "{text}");
    }
}

#[test]
fn a_run_whose_evaluations_failed_is_not_said_to_have_them_off() {
    for (keys, cause) in [
        ("", "run.evaluate is off"),
        ("run.evaluate = 'light'", "no evaluation succeeded"),
    ] {
        let text = without_evaluations(&recipe(64, keys), Step(9));
        assert_eq!(clauses(&text).nth(1), Some(cause));
    }
}

#[test]
fn no_gain_is_claimed_over_a_start_that_was_not_evaluated_alike() {
    let start = paired(0, EncoderKind::Teacher, 64, 0..200);
    let end = paired(9, EncoderKind::Teacher, 64, 0..300);
    let mut on_others = end.clone();
    on_others.outcomes.as_mut().unwrap().images = "others".to_owned();
    let by_more = EvaluationLine {
        n_memory: 50_000,
        ..end.clone()
    };
    for (lines, keys, expected) in [
        (vec![start.clone(), end.clone()], "", Change::Better),
        (vec![start.clone(), on_others], "", Change::Unknown),
        (vec![start.clone(), by_more], "", Change::Unknown),
        (vec![end.clone()], "", Change::Unknown),
        (vec![start, end], WEIGHTS, Change::Unknown),
        // Earlier releases have neither outcomes nor the size of the weights.
        (
            knn(&[(0, 200), (9, 300)]),
            "encoder_statistics = 'fixed'",
            Change::Unknown,
        ),
        (knn(&[(0, 200), (9, 300)]), "", Change::Better),
        (knn(&[(0, 200), (9, 190)]), "", Change::NotMeasurable),
    ] {
        let comparison = compare(&lines, &recipe(64, keys), Stage::Ended).unwrap();
        assert_eq!(comparison.change, expected, "{}", comparison.text);
    }
}

#[test]
fn a_probe_that_falls_is_told_although_the_neighbours_gain() {
    let mut lines = knn(&[(0, 200), (10, 240)]);
    lines.push(line(0, EncoderKind::Teacher, Method::Probe, 300));
    lines.push(line(10, EncoderKind::Teacher, Method::Probe, 240));
    let text = below_start(&lines, &recipe(64, ""), Stage::Ended).unwrap().text;
    assert!(text.contains("probe accuracy 60.0 % against 75.0 %"), "{text}");
}

#[test]
fn the_best_state_is_the_latest_of_the_teachers_most_accurate_with_a_checkpoint() {
    let mut lines = knn(&[(0, 100), (10, 300), (20, 300), (30, 200)]);
    lines.push(line(30, EncoderKind::Student, Method::Knn, 400));
    lines.push(line(30, EncoderKind::Teacher, Method::Probe, 400));
    let step = |kept: &[u64]| best(&lines, |step| kept.contains(&step.0)).map(|line| line.step.0);
    assert_eq!(step(&[0, 10, 20, 30]), Some(20));
    assert_eq!(step(&[0, 30]), Some(30));
    assert_eq!(step(&[5]), None);
}

#[test]
fn closeness_is_to_the_weights_at_their_best_size_and_never_says_better() {
    use crate::quality::{TEACHER_NEIGHBOURS, TEACHER_NEIGHBOURS_ERROR, teacher_neighbours_at};
    use crate::recipe::resolve::{RecipeSource, resolve};
    let sets = ["pixels=128", "run.weights_pixels=224"].map(str::to_owned);
    let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();
    let measures = |share| {
        Measures::from([
            (TEACHER_NEIGHBOURS.into(), share),
            (TEACHER_NEIGHBOURS_ERROR.into(), 0.01),
        ])
    };
    let mut initial = measures(0.2);
    let of =
        |share, initial: &Measures| Closeness::of(&measures(share), initial, &recipe, Stage::Ended.into());
    assert_eq!(of(0.4, &initial), None);
    initial.insert(teacher_neighbours_at(224), 0.3);
    for (share, expected) in [
        (0.33, Approach::Closer),
        (0.325, Approach::NotMeasurable),
        (0.25, Approach::Further),
    ] {
        let found = of(share, &initial).unwrap();
        assert_eq!((found.change, found.baseline_pixels), (expected, 224));
        assert!(!found.text.contains("better"), "{}", found.text);
    }

    // An encoder that is its own teacher is known by its recipe, or else by its baseline.
    let mut own = recipe.clone();
    own.inputs.weights = crate::recipe::WeightsOrigin::OwnTeacher;
    let by_recipe = Closeness::of(&measures(0.25), &initial, &own, Stage::Ended.into());
    initial.insert(teacher_neighbours_at(224), 0.98);
    for found in [by_recipe.unwrap(), of(0.25, &initial).unwrap()] {
        assert_eq!(found.change, Approach::Unknown);
        assert!(
            found.text.contains("a folder per class") && !found.text.contains("keep"),
            "{}",
            found.text
        );
    }
}

#[test]
fn a_self_distillation_must_beat_its_teacher() {
    let lines = [
        paired(0, EncoderKind::Teacher, 224, 0..200),
        paired(0, EncoderKind::Frozen, 224, 0..360),
        paired(9, EncoderKind::Teacher, 224, 0..280),
    ];
    let mut recipe = recipe(224, WEIGHTS);
    assert_eq!(
        compare(&lines, &recipe, Stage::Ended).unwrap().change,
        Change::Better
    );

    recipe.inputs.weights = crate::recipe::WeightsOrigin::OwnTeacher;
    let found = compare(&lines, &recipe, Stage::Ended).unwrap();
    assert_eq!(found.change, Change::Worse);
    assert_eq!(
        found.baselines[0].multiply_adds.to_bits(),
        found.result.multiply_adds.to_bits()
    );
}

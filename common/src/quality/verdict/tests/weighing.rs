//! Tests of the one verdict on k-NN, probe and collapse, and of how often it is wrong by chance.

use super::*;
use crate::quality::evaluation::AccuracyContext;

fn probe(step: u64, n_correct: u64) -> EvaluationLine {
    EvaluationLine {
        method: Method::Probe,
        settings: None,
        ..paired(step, EncoderKind::Teacher, 224, 0..n_correct)
    }
}

fn from_200_to(n_correct: u64) -> Vec<EvaluationLine> {
    vec![
        paired(0, EncoderKind::Teacher, 224, 0..200),
        paired(9, EncoderKind::Teacher, 224, 0..n_correct),
    ]
}

fn distillation() -> Recipe {
    let keys = format!(
        "{WEIGHTS}\ndistill.digest = '{}'\ndistill.pixels = 224",
        "a".repeat(64)
    );
    recipe(224, &keys)
}

#[test]
fn neighbours_and_probe_give_one_verdict() {
    for (by_knn, by_probe, change, words) in [
        (300, 300, Change::Better, "); hint: use it at 224 pixels"),
        (
            300,
            202,
            Change::Better,
            "a linear probe shows no measurable change (+0.5 points)",
        ),
        (300, 100, Change::Unknown, "disagree"),
        (100, 300, Change::Unknown, "use it for a classifier"),
        (
            200,
            100,
            Change::Worse,
            "worse than at the start; probe accuracy 25.0 %",
        ),
        (
            200,
            300,
            Change::NotMeasurable,
            "a linear probe gains 25.0 points",
        ),
    ] {
        let lines = [from_200_to(by_knn), vec![probe(0, 200), probe(9, by_probe)]].concat();
        let recipe = recipe(224, WEIGHTS);
        let found = compare(&lines, &recipe, Stage::Ended).unwrap();
        assert!(found.change == change && found.text.contains(words), "{found:?}");
        let warning = below_start(&lines, &recipe, Stage::Ended).map(|verdict| verdict.text);
        assert_eq!(warning, (by_knn.min(by_probe) < 200).then_some(found.text));
    }
}

#[test]
fn folders_that_may_not_be_classes_show_no_change_and_choose_no_state() {
    let recipe = recipe(224, WEIGHTS);
    for (n_correct, has_doubtful_classes, change) in [
        (100, false, Change::Worse),
        (100, true, Change::Unknown),
        (300, true, Change::Unknown),
    ] {
        let mut lines = from_200_to(n_correct);
        for line in &mut lines {
            line.context = Some(AccuracyContext {
                standard_error: 0.02,
                mean_class_top1: 0.5,
                largest_class_share: 0.1,
                n_also_trained: 0,
                n_copies: 0,
                n_left_out: 0,
                n_in_several_classes: 0,
                has_doubtful_classes,
            });
        }

        let found = compare(&lines, &recipe, Stage::Ended).unwrap();
        assert_eq!(found.change, change, "{}", found.text);
        assert_eq!(found.text.contains("may not be classes"), has_doubtful_classes);
        assert_eq!(
            below_start(&lines, &recipe, Stage::Ended).is_none(),
            has_doubtful_classes
        );
        assert_eq!(best(&lines, |_| true).is_none(), has_doubtful_classes);
    }
}

#[test]
fn a_gain_that_has_another_explanation_is_not_called_better() {
    let sound = AccuracyContext {
        n_in_several_classes: 0,
        has_doubtful_classes: false,
        standard_error: 0.02,
        mean_class_top1: 0.75,
        largest_class_share: 0.25,
        n_also_trained: 0,
        n_copies: 0,
        n_left_out: 0,
    };

    let mut lines = from_200_to(300);
    lines[1].context = Some(AccuracyContext {
        n_copies: 40,
        n_left_out: 40,
        ..sound
    });
    let without_duplicates = compare(&lines, &distillation(), Stage::Ended).unwrap();
    assert_eq!(without_duplicates.change, Change::Better);

    for (context, is_collapsed, words) in [
        (sound, true, "collapsed; hint: do not use it"),
        (
            AccuracyContext {
                n_copies: 40,
                ..sound
            },
            false,
            "unreliable",
        ),
        (
            AccuracyContext {
                n_also_trained: 400,
                ..sound
            },
            false,
            "trained on",
        ),
        (
            AccuracyContext {
                largest_class_share: 0.75,
                ..sound
            },
            false,
            "largest class (75.0 %)",
        ),
    ] {
        let mut lines = from_200_to(300);
        lines[1].context = Some(sound);
        assert_eq!(
            compare(&lines, &distillation(), Stage::Ended).unwrap().change,
            Change::Better
        );
        lines[1].context = Some(context);
        let circumstances = Circumstances {
            is_collapsed,
            ..Stage::Ended.into()
        };
        let found = compare(&lines, &distillation(), circumstances).unwrap();
        assert!(
            found.change == Change::Unknown && found.text.contains(words),
            "{found:?}"
        );
    }
}

#[test]
fn a_verdict_on_an_earlier_state_names_its_step() {
    let circumstances = Circumstances {
        last_step: Step(12),
        ..Stage::Ended.into()
    };
    let text = compare(&from_200_to(300), &distillation(), circumstances)
        .unwrap()
        .text;
    assert!(
        text.contains("; this is at step 9, because step 12 was not evaluated; "),
        "{text}"
    );
}

#[test]
fn a_teacher_that_is_not_ahead_is_named_before_the_first_step_and_as_the_cause_of_harm() {
    for (n_correct, is_ahead) in [(150, false), (350, true)] {
        let mut lines = from_200_to(100);
        lines.insert(1, paired(0, EncoderKind::Frozen, 224, 0..n_correct));
        assert_eq!(
            Outset::of(&lines[..2], &distillation())
                .unwrap()
                .is_teacher_ahead(),
            is_ahead
        );
        let text = compare(&lines, &distillation(), Stage::Ended).unwrap().text;
        assert_eq!(text.ends_with("try another teacher"), !is_ahead, "{text}");
    }
}

#[test]
fn states_that_were_judged_on_other_images_are_neither_ranked_nor_subtracted() {
    let mut lines = from_200_to(390);
    for (step, n_correct) in [(20, 250), (30, 240)] {
        lines.push(paired(step, EncoderKind::Teacher, 224, 0..n_correct));
        lines.last_mut().unwrap().outcomes.as_mut().unwrap().images = "others".to_owned();
    }
    assert_eq!(best(&lines, |_| true).unwrap().step, Step(20));
    let course = Course::of(&lines, Method::Knn).unwrap();
    assert_eq!((course.start, course.best.step), (None, Step(20)));
}

/// Draws the evaluations of a run whose states all guess, and returns what its ending and the card of `--best` say.
fn by_chance(trial: u64, recipe: &Recipe) -> [Change; 2] {
    let mut numbers = blake3::Hasher::new().update(&trial.to_le_bytes()).finalize_xof();
    let mut below = |bound: u64| {
        let mut bytes = [0; 8];
        numbers.fill(&mut bytes);
        u64::from_le_bytes(bytes) % bound
    };
    let n_images = [8, 12, 20, 40, 100, 250, 500][below(7) as usize];
    let n_frames = [1, 1, 4, 25][below(4) as usize];
    // With one large class, a guess is often right.
    let percent_right = [10, 25, 50, 90][below(4) as usize];
    let mut draw = |step, encoder, pixels, method| {
        let mut is_right = false;
        let results = Vec::from_iter((0..n_images).map(|image| {
            if image % n_frames == 0 || below(10) == 0 {
                is_right = below(100) < percent_right;
            }
            (Some(image / n_frames), is_right)
        }));
        EvaluationLine {
            top1: results.iter().filter(|(_, is_right)| *is_right).count() as f64 / n_images as f64,
            n_images,
            pixels: Some(pixels),
            outcomes: Some(Outcomes::new(String::new(), &results)),
            ..line(step, encoder, method, 0)
        }
    };
    let mut lines = Vec::new();
    for method in [Method::Knn, Method::Probe] {
        lines.extend((0..=20).map(|step| draw(step, EncoderKind::Teacher, 128, method)));
        lines.extend(
            trial
                .is_multiple_of(2)
                .then(|| draw(0, EncoderKind::Untouched, 224, method)),
        );
    }
    let ending = compare(&lines, recipe, Stage::Ended).unwrap().change;
    let picked = best(&lines, |step| step > Step(0)).unwrap().step;
    lines.retain(|line| [Step(0), picked].contains(&line.step));
    let circumstances = Circumstances {
        n_choices: 20,
        ..Stage::Ended.into()
    };
    [ending, compare(&lines, recipe, circumstances).unwrap().change]
}

#[test]
fn meaningless_classes_are_rarely_called_better_or_worse() {
    let recipes = [recipe(128, WEIGHTS), recipe(128, "")];
    let mut n_wrong = [0, 0];
    for trial in 0..200 {
        for (n, change) in n_wrong
            .iter_mut()
            .zip(by_chance(trial, &recipes[trial as usize % 2]))
        {
            *n += u32::from(matches!(change, Change::Better | Change::Worse));
        }
    }
    assert!(n_wrong.iter().all(|n| *n <= 14), "{n_wrong:?}");
}

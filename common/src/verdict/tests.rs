//! Tests of the verdicts on measures and evaluations.

use std::time::Duration;

use super::*;
use crate::Generation;
use crate::evaluation::{Evaluation, KnnSettings};

fn line(step: u64, encoder: EncoderKind, method: Method, n_correct: u64) -> EvaluationLine {
    let evaluation = Evaluation {
        step: Step(step),
        encoder,
        method,
        n_images: 400,
        n_correct,
        n_correct5: 400,
        n_memory: 1000,
        duration: Duration::ZERO,
        context: None,
    };
    let settings = KnnSettings {
        k: 20,
        temperature: 0.07,
    };
    EvaluationLine::new(&evaluation, (0, Generation(1)), settings)
}

fn knn(correct_by_step: &[(u64, u64)]) -> Vec<EvaluationLine> {
    let line = |&(step, n_correct): &(u64, u64)| line(step, EncoderKind::Teacher, Method::Knn, n_correct);
    correct_by_step.iter().map(line).collect()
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
            collapse(&measures, &Measures::new()).is_some(),
            is_collapsed,
            "{spread} {rank}"
        );
    }
    assert_eq!(collapse(&Measures::new(), &Measures::new()), None);
}

#[test]
fn a_rank_far_below_that_of_the_start_is_a_collapse() {
    let of_rank = |rank| {
        Measures::from([
            (FEATURE_SPREAD.to_owned(), 0.25),
            (EFFECTIVE_RANK.to_owned(), rank),
        ])
    };
    for (initial, rank, is_collapsed) in [
        (16.4, 7.4, true),
        (300.0, 40.0, true),
        (7.8, 5.1, true),
        (228.6, 130.0, false),
        (6.7, 6.5, false),
        (17.8, 36.6, false),
    ] {
        let verdict = collapse(&of_rank(rank), &of_rank(initial));
        assert_eq!(verdict.is_some(), is_collapsed, "{initial} {rank}");
    }
}

#[test]
fn any_loss_counts_at_the_end_and_only_a_clear_one_before() {
    for (lines, ongoing, ended) in [
        (knn(&[(0, 200), (10, 199)]), false, true),
        (knn(&[(0, 200), (10, 170)]), true, true),
        (knn(&[(0, 200), (10, 100), (20, 200)]), false, false),
        // Earlier releases did not evaluate step 0.
        (knn(&[(10, 200), (20, 100)]), false, false),
    ] {
        assert_eq!(
            below_start(&lines, Stage::Ongoing).is_some(),
            ongoing,
            "{lines:?}"
        );
        assert_eq!(below_start(&lines, Stage::Ended).is_some(), ended, "{lines:?}");
    }
}

#[test]
fn a_probe_that_falls_is_told_although_the_neighbours_gain() {
    let mut lines = knn(&[(0, 200), (10, 240)]);
    lines.push(line(0, EncoderKind::Teacher, Method::Probe, 300));
    lines.push(line(10, EncoderKind::Teacher, Method::Probe, 280));
    let text = below_start(&lines, Stage::Ended).unwrap().text;
    assert!(
        text.contains("probe accuracy fell from 75.0 % to 70.0 % at step 10"),
        "{text}"
    );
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

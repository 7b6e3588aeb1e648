//! Evaluations count once, when the first device reports them, and are repeated with their steps.

use m2t_common::Step;
use m2t_common::protocol::report::{DeviceEvent, StepReport};
use m2t_common::protocol::status::PhaseName;
use m2t_common::quality::evaluation::{Counts, EvaluationLine, Method};
use m2t_common::quality::{EFFECTIVE_RANK, FEATURE_SPREAD, Measures};
use m2t_common::recipe::{EncoderKind, InitialFilters};

use super::{Story, found, report};
use crate::DiskState;

pub(super) fn evaluation(step: u64, method: Method, n_correct: u64) -> EvaluationLine {
    EvaluationLine {
        step: Step(step),
        n_memory: 24,
        seconds: 1.0,
        ..EvaluationLine::new(
            method,
            Counts {
                n_classified: 10,
                n_correct,
                n_correct5: 9,
            },
        )
    }
}

fn evaluating(done: u64) -> DeviceEvent {
    DeviceEvent::Evaluating {
        step: Step(1),
        done,
        of: 4,
    }
}

#[test]
fn a_figure_counts_once_and_from_the_first_device() {
    let mut story = Story::training(4);
    for _ in 0..3 {
        story.step();
    }
    story.news(
        2,
        0,
        DeviceEvent::Evaluated {
            line: Box::new(evaluation(3, Method::Knn, 4)),
        },
    );
    assert_eq!(story.effects(), [""; 0], "only the first device reports for all");
    story.news(
        1,
        0,
        DeviceEvent::Evaluated {
            line: Box::new(evaluation(3, Method::Knn, 4)),
        },
    );
    assert_eq!(story.effects(), ["evaluated 3"]);
    assert_eq!(story.notices(), ["evaluated"]);
    story.news(
        1,
        0,
        DeviceEvent::Evaluated {
            line: Box::new(evaluation(3, Method::Probe, 5)),
        },
    );
    assert_eq!(story.effects(), ["evaluated 3"]);
    // A daemon that reconnects repeats its reports.
    story.news(
        1,
        0,
        DeviceEvent::Evaluated {
            line: Box::new(evaluation(3, Method::Knn, 4)),
        },
    );
    assert_eq!((story.effects().len(), story.notices().len()), (0, 0));
    // This step is beyond the end of the run.
    story.news(
        1,
        0,
        DeviceEvent::Evaluated {
            line: Box::new(evaluation(1_000, Method::Knn, 4)),
        },
    );
    assert_eq!(story.effects(), [""; 0]);
    let shown = story.core.status().evaluations;
    let shown: Vec<_> = shown
        .iter()
        .map(|line| (line.method, line.n_correct, line.epoch))
        .collect();
    // Step 3 completes the first epoch.
    assert_eq!(shown, [(Method::Knn, 4, 1), (Method::Probe, 5, 1)]);
}

#[test]
fn what_could_not_be_found_out_is_told_and_ends_nothing() {
    let mut story = Story::training(4);
    story.step();
    let failed = DeviceEvent::EvaluationFailed {
        step: Step(1),
        reason: "val/x.png cannot be decoded".to_owned(),
    };
    story.news(1, 0, failed);
    assert_eq!(story.notices(), ["evaluation_failed"]);
    assert_eq!(story.core.status().phase, PhaseName::Training);
}

#[test]
fn an_evaluation_is_progress_and_its_silence_is_none() {
    let mut story = Story::training(4);
    story.step();
    for done in 1..4 {
        story.wait(100_000, &[1, 2]);
        story.news(1, 0, evaluating(done));
        let expected = format!("evaluating the state of step 1: {done} of 4 rounds done");
        assert!(
            story.phase_and_reason().ends_with(&expected),
            "{}",
            story.phase_and_reason()
        );
    }
    assert_eq!(story.core.status().phase, PhaseName::Training);
    story.news(1, 0, evaluating(4));
    assert!(
        !story.phase_and_reason().contains("evaluating"),
        "the evaluation is over"
    );
    story.news(2, 1, evaluating(2));
    assert!(
        !story.phase_and_reason().contains("evaluating"),
        "only the first device reports for all"
    );
    // A round that hangs is noticed like a step that hangs.
    story.wait(130_000, &[1, 2]);
    assert_ne!(story.core.status().phase, PhaseName::Training);
}

#[test]
fn the_best_checkpoint_that_can_be_exported_is_kept() {
    for (filters, expected) in [
        (InitialFilters::Random, vec!["delete 1", "delete 2"]),
        (InitialFilters::Cosine, vec!["delete 2"]),
    ] {
        let mut settings = super::settings(4);
        settings.recipe.training.initial_filters = filters;

        // The accuracy falls from the start.
        let line = |step| evaluation(step, Method::Knn, 9 - step);
        let disk = DiskState {
            found: (0..5).map(found).collect(),
            evaluations: (0..5).map(line).collect(),
            ..DiskState::default()
        };

        let mut deleted = Story::resumed_at(1_000, settings, Vec::new(), disk).effects();
        deleted.retain(|effect| effect.starts_with("delete"));
        assert_eq!(deleted, expected, "{filters:?}");
    }
}

#[test]
fn steps_that_are_done_again_are_evaluated_again() {
    let line = |step: u64| evaluation(step, Method::Knn, step);
    let journal = Story::training(4).journal;
    let disk = DiskState {
        found: vec![found(2)],
        evaluations: vec![line(2), line(4)],
        metrics: Step(4),
        ..DiskState::default()
    };
    let mut story = Story::resumed(4, journal, disk);
    let newest = |story: &Story| {
        story
            .core
            .status()
            .evaluations
            .iter()
            .map(|line| line.step.0)
            .collect::<Vec<_>>()
    };
    assert_eq!(newest(&story), [4]);
    story.wait(60_000, &[]);
    story.input(crate::Input::CheckpointVerified(super::checkpoint(2)));
    story.join(1, "a");
    story.join(2, "b");
    assert_eq!(story.core.status().phase, PhaseName::Forming);
    assert_eq!(newest(&story), [2], "the evaluation of step 4 will be repeated");
    story.meet();
    story.step();
    story.step();
    story.news(
        1,
        0,
        DeviceEvent::Evaluated {
            line: Box::new(evaluation(4, Method::Knn, 7)),
        },
    );
    assert_eq!(story.effects(), ["evaluated 4"]);
    assert_eq!(story.core.status().evaluations[0].n_correct, 7);
}

#[test]
fn a_fall_below_step_0_is_told_once_and_stands_in_the_status_while_it_lasts() {
    let mut story = Story::training(4);
    let mut evaluate = |step, n_correct| {
        story.news(
            1,
            0,
            DeviceEvent::Evaluated {
                line: Box::new(evaluation(step, Method::Knn, n_correct)),
            },
        );
        let notices = story.notices().join(" ");
        story.step();
        story.notices();
        (notices, story.core.status().verdicts.len())
    };
    assert_eq!(evaluate(0, 9), ("evaluated".to_owned(), 0));
    assert_eq!(evaluate(1, 2), ("evaluated below_start".to_owned(), 1));
    assert_eq!(evaluate(2, 1), ("evaluated".to_owned(), 1));
    assert_eq!(evaluate(3, 9), ("evaluated".to_owned(), 0));
}

#[test]
fn a_collapse_that_has_passed_leaves_the_status_and_returns_at_the_end() {
    let mut story = Story::training(4);
    for step in 1..=12 {
        let spread = if step == 2 { 0.01 } else { 0.6 };
        let measures = Measures::from([(FEATURE_SPREAD.into(), spread), (EFFECTIVE_RANK.into(), 40.0)]);
        story.news_of_all(&DeviceEvent::Stepped(StepReport {
            measures,
            ..report(step)
        }));
        let n_expected = usize::from(step == 2 || step == 12);
        assert_eq!(story.core.status().verdicts.len(), n_expected, "step {step}");
    }

    let told = story.core.status().verdicts[0].text.clone();
    assert!(told.starts_with("the encoder had collapsed at step 2,"), "{told}");
}

#[test]
fn a_new_generation_repeats_the_evaluation_of_the_start_only_if_that_is_incomplete() {
    for (encoders, expected) in [
        (&[EncoderKind::Teacher][..], false),
        (&[EncoderKind::Teacher, EncoderKind::Student], false),
        (
            &[
                EncoderKind::Teacher,
                EncoderKind::Student,
                EncoderKind::Calibrated,
            ],
            true,
        ),
    ] {
        let mut story = Story::training(4);
        for &encoder in encoders {
            let probed = EvaluationLine {
                encoder,
                ..evaluation(0, Method::Probe, 5)
            };
            story.news(
                1,
                0,
                DeviceEvent::Evaluated {
                    line: Box::new(probed),
                },
            );
        }
        story.fail(1, 0, "killed");
        story.hold(&[(1, 1), (2, 0), (2, 1)], 0);
        story.warm(1, 2);
        let group = story.core.phase.group().unwrap();
        let spec = group.to_spec(
            group.placement.clone(),
            m2t_common::protocol::machine::StopRequest::Continue,
        );
        assert_eq!((group.generation.0, spec.is_start_evaluated), (2, expected));
    }
}

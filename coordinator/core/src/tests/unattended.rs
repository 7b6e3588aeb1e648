//! Runs that go wrong while nobody watches: the checkpoint that stays, and the pause that ends.

use std::time::Duration;

use m2t_common::Step;
use m2t_common::protocol::machine::{DatasetInfo, FromMachine, RunOutcome};
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::report::{DeviceEvent, StepReport};
use m2t_common::protocol::status::PhaseName;
use m2t_common::quality::verdict::MeasureHistory;
use m2t_common::quality::{EFFECTIVE_RANK, FEATURE_SPREAD, Measures};
use m2t_common::recipe::OnCollapse;

use super::{Story, checkpoint, facts, report};
use crate::{DiskState, Effect, Input, RequestId};

const LIMIT: u64 = 600_000;

impl Story {
    fn measured_step(&mut self, rank: f64) {
        let next = self.core.status().progress.unwrap().step.next();
        let measures = [
            (EFFECTIVE_RANK.to_owned(), rank),
            (FEATURE_SPREAD.to_owned(), 0.5),
        ];
        self.news_of_all(&DeviceEvent::Stepped(StepReport {
            measures: Measures::from(measures),
            ..report(next.0)
        }));
    }

    fn stop_with_checkpoint(&mut self) {
        let step = self.core.status().progress.unwrap().step;
        self.checkpoint();
        self.news_of_all(&DeviceEvent::Stopped { step });
    }

    fn kept(&self) -> Vec<u64> {
        Vec::from_iter(self.core.journal.checkpoints.keys().map(|name| name.step().0))
    }

    fn last_event(&self, kind: &str) -> String {
        let events = self.core.status().events;
        events.into_iter().rfind(|event| event.kind == kind).unwrap().text
    }

    fn command(&mut self, command: OperatorCommand) {
        let request = RequestId(1);
        self.input(Input::Command { request, command });
    }
}

/// Returns a run that has paused at step 2, after a healthy step 1.
fn diverged(limit: u64) -> Story {
    let mut story = Story::training(4);
    story.core.settings.recipe.run.pause_limit = Duration::from_millis(limit);
    story.measured_step(50.0);
    story.checkpoint();
    story.step();
    story.news_of_all(&DeviceEvent::NotFinite {
        step: Step(3),
        reason: Some("the loss is not finite".to_owned()),
        is_skipped: false,
    });
    story.stop_with_checkpoint();
    assert_eq!(story.core.phase(), PhaseName::Paused);
    story
}

#[test]
fn the_last_healthy_checkpoint_stays_only_after_a_collapse() {
    for (ranks, kept) in [
        (&[50.0, 50.0, 50.0, 50.0, 50.0][..], &[4, 5][..]),
        (&[50.0, 50.0, 1.0, 1.0, 1.0], &[2, 4, 5]),
        (&[50.0, 1.0, 9.0, 9.0, 1.0, 1.0, 1.0], &[1, 4, 6, 7]),
        (&[1.0, 1.0, 1.0], &[2, 3]),
    ] {
        let mut story = Story::training(4);
        story.core.settings.recipe.run.on_collapse = OnCollapse::Warn;
        for rank in ranks {
            story.measured_step(*rank);
            story.checkpoint();
        }
        assert_eq!(story.kept(), kept, "{ranks:?}");
        assert_eq!(story.core.phase(), PhaseName::Training);
    }
}

#[test]
fn the_named_checkpoint_is_not_replaced_by_one_that_was_still_being_verified() {
    let mut story = Story::training(4);
    story.measured_step(50.0);
    story.checkpoint();
    story.measured_step(50.0);
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(2)));
    story.measured_step(1.0);
    story.checkpoint();
    assert_eq!(story.notices(), ["checkpoint_complete"]);

    story.input(Input::CheckpointVerified(checkpoint(2)));
    let advice = story.last_event("healthy_checkpoint");
    assert!(
        advice.ends_with("m2t train --init step-000000002#branch"),
        "{advice}"
    );
    assert!(advice.contains("the run ends if the collapse lasts"), "{advice}");
}

#[test]
fn a_dip_or_a_slow_recovery_does_not_end_the_run() {
    // The warm-up takes three steps.
    for ranks in [
        [1.0, 1.0, 1.0, 1.0, 1.0, 50.0, 50.0, 50.0],
        [50.0, 50.0, 50.0, 1.0, 1.0, 50.0, 1.0, 1.0],
        [50.0, 50.0, 50.0, 1.0, 1.1, 1.2, 1.3, 1.4],
    ] {
        let mut story = Story::training(4);
        for rank in ranks {
            story.measured_step(rank);
        }
        assert_eq!(story.core.phase(), PhaseName::Training, "{ranks:?}");
    }
}

#[test]
fn a_lasting_collapse_ends_the_run_with_a_checkpoint() {
    let mut story = Story::training(4);
    story.measured_step(50.0);
    story.checkpoint();
    for _ in 2..=6 {
        assert_eq!(story.core.phase(), PhaseName::Training);
        story.measured_step(1.0);
    }

    assert_eq!(story.core.phase(), PhaseName::Draining);
    story.stop_with_checkpoint();
    assert_eq!(story.last.last(), Some(&Effect::Exit(RunOutcome::Halted)));
    assert_eq!(story.kept(), [1, 6]);
    assert!(story.last_event("run_failed").ends_with("step-000000001#branch"));
}

#[test]
fn a_pause_after_a_fault_ends_the_run_at_its_limit_and_the_next_start_tries_again() {
    let mut story = diverged(LIMIT);
    assert!(story.last_event("paused").contains("the run ends in 10 min"));
    story.wait(LIMIT - 1, &[1, 2]);
    assert_eq!(story.core.phase(), PhaseName::Paused);
    assert_eq!(story.core.next_deadline(), Some(story.now_after(1)));

    story.now += 1;
    story.input(Input::Tick);
    assert_eq!(story.last.last(), Some(&Effect::Exit(RunOutcome::Halted)));
    assert!(story.last_event("run_failed").ends_with("step-000000001#branch"));

    let again = Story::resumed(4, story.journal, DiskState::default());
    assert_eq!(again.core.phase(), PhaseName::Gathering);
}

#[test]
fn a_pause_without_a_limit_lasts() {
    let mut story = diverged(0);
    assert!(story.last_event("not_finite").contains("run.on_not_finite=stop"));
    story.wait(1_000 * LIMIT, &[1, 2]);
    assert_eq!(story.core.phase(), PhaseName::Paused);
}

#[test]
fn an_operator_holds_or_ends_a_limited_pause() {
    for command in [OperatorCommand::Pause, OperatorCommand::Resume] {
        let mut story = diverged(LIMIT);
        story.command(command);
        story.wait(LIMIT, &[1, 2]);
        assert!(!story.core.phase().is_over(), "{}", story.phase_and_reason());
    }
}

#[test]
fn a_stop_without_its_checkpoint_says_what_is_lost() {
    let mut story = Story::training(4);
    story.step();
    story.checkpoint();
    story.step();
    story.input(Input::Stop);
    story.wait(4_000, &[]);
    story.wait(4_000, &[]);

    assert_eq!(story.core.phase(), PhaseName::Stopped);
    assert_eq!(
        story.last_event("steps_lost"),
        "step 2 has no checkpoint, so the run repeats the steps after 1"
    );
}

#[test]
fn a_new_run_begins_with_half_of_its_devices_unless_a_minimum_was_given() {
    for (is_minimum_given, phase) in [(false, PhaseName::Forming), (true, PhaseName::Gathering)] {
        let mut story = Story::new(4);
        story.core.settings.is_minimum_given = is_minimum_given;
        story.join(1, "a");
        story.wait(119_999, &[1]);
        assert_eq!(story.core.phase(), PhaseName::Gathering);

        story.wait(1, &[1]);
        assert_eq!(story.core.phase(), phase);
    }
}

#[test]
fn too_few_devices_are_sent_away_unless_a_minimum_was_given() {
    for is_minimum_given in [false, true] {
        let mut story = Story::new(4);
        story.core.settings.is_minimum_given = is_minimum_given;
        story.hello(1, "a", 1);
        story.say(1, FromMachine::Ready(facts()));
        story.warm(1, 1);
        story.wait(120_000 + LIMIT - 1, &[1]);
        assert_eq!(story.core.phase(), PhaseName::Gathering);

        story.wait(1, &[1]);
        let has_ended = story.core.phase() == PhaseName::Failed;
        assert_eq!(has_ended, !is_minimum_given, "{}", story.phase_and_reason());
    }
}

#[test]
fn a_copy_of_the_data_does_not_outvote_its_original() {
    let mut story = Story::new(4);
    let half = DatasetInfo {
        n_samples: 16,
        fingerprint: "half".into(),
    };
    story.join(2, "b");
    story.hello(1, "a", 4);
    story.say(
        1,
        FromMachine::LocalData {
            path: "/copy".into(),
            is_compared: false,
        },
    );
    story.say(1, FromMachine::Ready(half));
    story.warm(1, 4);

    assert_eq!(story.core.n_available(), 2, "{}", story.phase_and_reason());
}

#[test]
fn groups_that_never_form_end_the_run_even_if_no_device_can_save_its_state() {
    let all = [(1, 0), (1, 1), (2, 0), (2, 1)];
    let mut story = Story::training(4);
    story.step();

    let began = story.now;
    while story.core.phase() != PhaseName::Failed {
        assert!(story.now < began + 2 * LIMIT, "{}", story.phase_and_reason());
        for (stream, device) in all {
            let reason = "ibv_modify_qp failed".to_owned();
            story.news(stream, device, DeviceEvent::NotConnected { reason });
        }
        story.hold(&all, 1);
        story.wait(2_000, &[1, 2]);
    }

    assert!(story.now > began + LIMIT);
    assert!(story.last_event("run_failed").contains("ibv_modify_qp failed"));
    assert!(
        story
            .last_event("steps_lost")
            .starts_with("step 1 has no checkpoint")
    );
}

#[test]
fn a_rank_that_was_low_from_the_start_is_no_failure() {
    let measures = |rank| {
        Measures::from([
            (EFFECTIVE_RANK.to_owned(), rank),
            (FEATURE_SPREAD.to_owned(), 0.5),
        ])
    };
    for (initial, rank, has_failed) in [
        (2.9, 2.6, false),
        (2.9, 1.6, true),
        (1.1, 1.1, false),
        (50.0, 2.6, true),
    ] {
        let mut history = MeasureHistory {
            initial: measures(initial),
            ..MeasureHistory::default()
        };
        history.add(Step(1), measures(rank), &super::recipe());
        assert_eq!(
            history.has_failed(&super::recipe()),
            has_failed,
            "{initial} to {rank}"
        );
    }
}

//! Operator commands in every phase, and the timeout of a step.

use m2t_common::Step;
use m2t_common::protocol::operator_command::{
    CommandAccepted, CommandRefused, CommandReply, OperatorCommand,
};
use m2t_common::protocol::report::DeviceEvent;
use m2t_common::protocol::status::PhaseName;

use super::{Story, checkpoint};
use crate::{Core, DiskState, Effect, Input, JournalRecord, RequestId};

/// Sends a command and returns the reply. The reply must precede anything that may end the run.
fn ask(story: &mut Story, command: OperatorCommand) -> CommandReply {
    let request = RequestId(7);
    story.input(Input::Command { request, command });
    let position = |wanted: fn(&Effect) -> bool| story.last.iter().position(wanted);
    let answered = position(|effect| matches!(effect, Effect::Reply { .. })).expect("an answer");
    assert!(position(|effect| matches!(effect, Effect::Exit(_))).is_none_or(|exit| exit > answered));
    match &story.last[answered] {
        Effect::Reply { reply: answer, .. } => answer.clone(),
        other => panic!("{other:?}"),
    }
}

/// Stops all devices at step 1, with a checkpoint.
fn drain(story: &mut Story) {
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(1)));
    story.news_of_all(&DeviceEvent::Stopped { step: Step(1) });
    story.input(Input::CheckpointVerified(checkpoint(1)));
}

#[test]
fn a_run_pauses_at_a_step_boundary_and_goes_on_from_there() {
    let mut story = Story::training(4);
    story.step();
    let answer = ask(&mut story, OperatorCommand::Pause);
    assert_eq!(answer, CommandReply::Accepted(CommandAccepted::WillPause));
    assert_eq!(
        story.effects(),
        [
            "persist paused",
            "to 1: train 1 with rendezvous then stop",
            "to 2: train 1 with rendezvous then stop",
            "answer"
        ]
    );
    drain(&mut story);
    assert_eq!(
        story.phase_and_reason(),
        "Paused: paused at step 1, with 4 devices ready; m2t resume continues the run"
    );
    assert!(story.notices().contains(&"paused"), "{:?}", story.notices());
    assert_eq!(story.effects().last().unwrap(), "to 2: idle 1");
    assert_eq!(story.core.next_deadline(), Some(story.now_after(3_000)));
    let answer = ask(&mut story, OperatorCommand::Pause);
    assert_eq!(
        answer,
        CommandReply::Accepted(CommandAccepted::Paused { at: Step(1) })
    );
    let answer = ask(&mut story, OperatorCommand::Resume);
    assert_eq!(answer, CommandReply::Accepted(CommandAccepted::Resumed));
    assert_eq!(story.effects()[1..3], ["to 1: stand by 1", "to 2: stand by 1"]);
    story.warm(1, 2);
    story.warm(2, 2);
    assert_eq!(
        story.phase_and_reason(),
        "Forming: generation 2 from step 1: 0 of 4 devices ready; waiting for a:0, a:1, b:0, b:1"
    );
    assert_eq!(
        ask(&mut story, OperatorCommand::Resume),
        CommandReply::Refused(CommandRefused::NotPaused)
    );
}

#[test]
fn a_paused_run_stays_paused_over_a_crash_and_until_it_is_resumed() {
    let mut story = Story::new(4);
    ask(&mut story, OperatorCommand::Pause);
    story.join(1, "a");
    story.join(2, "b");
    assert_eq!(story.core.status().phase, PhaseName::Paused);
    let mut again = Story::resumed(4, story.journal.clone(), DiskState::default());
    // The notice explains why nothing starts.
    assert!(again.notices().contains(&"paused"), "{:?}", again.notices());
    again.join(1, "a");
    again.join(2, "b");
    assert!(!again.notices().contains(&"paused"), "{:?}", again.notices());
    assert_eq!(again.core.status().phase, PhaseName::Paused);
    ask(&mut again, OperatorCommand::Resume);
    again.warm(1, 2);
    again.warm(2, 2);
    assert_eq!(again.core.status().phase, PhaseName::Forming);
    assert!(Core::new(super::settings(4), again.journal).is_ok());
}

#[test]
fn a_forming_generation_is_given_up_for_a_pause_and_a_pause_for_a_stop() {
    let mut story = Story::new(4);
    story.join(1, "a");
    story.join(2, "b");
    ask(&mut story, OperatorCommand::Pause);
    assert_eq!(story.core.status().phase, PhaseName::Paused);
    let answer = ask(&mut story, OperatorCommand::Stop);
    assert_eq!(answer, CommandReply::Accepted(CommandAccepted::WillStop));
    assert_eq!(story.core.status().phase, PhaseName::Stopped);

    let mut story = Story::training(4);
    story.step();
    ask(&mut story, OperatorCommand::Pause);
    ask(&mut story, OperatorCommand::Stop);
    drain(&mut story);
    assert_eq!(story.core.status().phase, PhaseName::Stopped);
}

#[test]
fn a_machine_is_drained_by_name_and_only_if_it_is_there() {
    let mut story = Story::training(2);
    story.step();
    let (b, c) = ("b".parse().unwrap(), "c".parse().unwrap());
    let attached = vec!["a".parse().unwrap(), "b".parse().unwrap()];
    assert_eq!(
        ask(&mut story, OperatorCommand::Drain("c".parse().unwrap())),
        CommandReply::Refused(CommandRefused::NoSuchMachine { machine: c, attached })
    );
    assert_eq!(
        ask(&mut story, OperatorCommand::Drain("b".parse().unwrap())),
        CommandReply::Accepted(CommandAccepted::WillDrain { machine: b })
    );
    assert_eq!(story.core.status().phase, PhaseName::Draining);
    story.hold(&[(1, 0), (1, 1), (2, 0), (2, 1)], 1);
    assert_eq!(story.core.status().machines.len(), 1);
    assert_eq!(story.core.status().phase, PhaseName::Forming);
}

#[test]
fn a_run_that_ends_is_asked_nothing_more() {
    let mut journal = Story::new(4).journal;
    journal.push(JournalRecord::Finished {
        step: Step(12),
        state_digest: "d12".into(),
    });
    let mut story = Story::resumed(4, journal, DiskState::default());
    for command in [
        OperatorCommand::Pause,
        OperatorCommand::Resume,
        OperatorCommand::Stop,
    ] {
        assert_eq!(
            ask(&mut story, command),
            CommandReply::Refused(CommandRefused::Over)
        );
    }
}

#[test]
fn a_step_that_does_not_come_ends_the_generation_long_after_steps_are_measured() {
    let mut story = Story::training(3);
    // Before steps are measured, the timeout is 120 s.
    for _ in 0..59 {
        story.wait(2_000, &[1, 2]);
    }
    assert_eq!(story.core.status().phase, PhaseName::Training);
    for _ in 0..5 {
        story.step();
    }
    // Steps take 100 ms, so the minimum of ten heartbeat timeouts applies: 30 s.
    for _ in 0..14 {
        story.wait(2_000, &[1, 2]);
    }
    assert_eq!(story.core.status().phase, PhaseName::Training);
    story.wait(1_999, &[1, 2]);
    assert_eq!(story.core.status().phase, PhaseName::Training);
    story.wait(1, &[1, 2]);
    assert_eq!(story.core.status().phase, PhaseName::Regrouping);
    // The daemon kills the trainer that hangs, and the others continue without it.
    story.hold(&[(1, 0), (1, 1), (2, 0)], 5);
    story.fail(2, 1, "it did not answer");
    assert_eq!(
        story.effects()[1],
        "persist generation 2 from 5 of a:0: a:0=0,1 a:1=2 b:0=3"
    );
    let events = story.core.status().events;
    assert!(
        events.iter().any(|event| event.text
            == "generation 1 ended: step 6 was not committed within 30 s: a trainer, its network or its disk hangs"),
        "{events:#?}"
    );
}

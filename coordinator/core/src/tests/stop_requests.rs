//! Who asked for a stop, and how long it waits for the output folder.

use m2t_common::protocol::machine::RunOutcome;
use m2t_common::protocol::operator_command::OperatorCommand;

use super::*;
use crate::{Backlog, RequestId};

fn order(story: &mut Story, command: OperatorCommand) {
    let request = RequestId(0);
    story.input(Input::Command { request, command });
}

/// Lets all devices stop at step 0. Returns the outcomes for machines a and b, and that of the coordinator.
fn outcomes(story: &mut Story) -> Vec<RunOutcome> {
    story.news_of_all(&DeviceEvent::Stopped { step: Step(0) });
    let outcome = |effect: &Effect| match effect {
        Effect::Send {
            message: ToMachine::Dismiss(outcome),
            ..
        }
        | Effect::Exit(outcome) => Some(*outcome),
        _ => None,
    };
    story.last.iter().filter_map(outcome).collect()
}

fn fail_to_write(story: &mut Story, is_folder_gone: bool) {
    story.input(Input::Backlog(Some(Backlog {
        n_waiting: 3,
        n_lost: 0,
        reason: "no".into(),
        is_folder_gone,
    })));
}

/// Returns whether the core gave up within that time.
fn gives_up_within(story: &mut Story, seconds: u64) -> bool {
    (0..seconds).any(|_| {
        story.now += 1_000;
        story.input(Input::Tick);
        story.last.contains(&Effect::GiveUp(RunOutcome::Stopped))
    })
}

#[test]
fn a_stop_of_an_operator_outweighs_an_interruption_in_either_order() {
    let mut story = Story::training(2);
    story.input(Input::Interrupt);
    order(&mut story, OperatorCommand::Stop);
    assert_eq!(outcomes(&mut story), [RunOutcome::Stopped; 3]);

    let mut story = Story::training(2);
    order(&mut story, OperatorCommand::Stop);
    story.input(Input::Interrupt);
    assert_eq!(outcomes(&mut story), [RunOutcome::Stopped; 3]);
}

#[test]
fn an_interruption_dismisses_only_the_machine_that_was_drained() {
    let mut story = Story::training(2);
    order(&mut story, OperatorCommand::Drain("a".parse().unwrap()));
    story.input(Input::Interrupt);
    let others = RunOutcome::Interrupted;
    assert_eq!(outcomes(&mut story), [RunOutcome::Drained, others, others]);
}

#[test]
fn only_a_stop_gives_up_and_only_a_folder_that_stays_away() {
    let mut story = Story::new(2);
    fail_to_write(&mut story, true);
    assert!(!gives_up_within(&mut story, 100), "nobody asked");
    story.input(Input::Stop);
    assert!(!gives_up_within(&mut story, 9));
    fail_to_write(&mut story, false);
    assert!(!gives_up_within(&mut story, 100), "the disk is only full");
    fail_to_write(&mut story, true);
    assert!(!gives_up_within(&mut story, 9));
    assert!(gives_up_within(&mut story, 1));
    assert_eq!(story.notices(), ["output_lost"]);
    assert!(!gives_up_within(&mut story, 100), "once is enough");
}

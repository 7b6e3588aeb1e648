//! Machines that the run misses, and a run that is told not to wait for more.

use m2t_common::protocol::operator_command::{CommandRefused, CommandReply, OperatorCommand};
use m2t_common::protocol::status::{LostMachine, PhaseName};

use super::*;
use crate::RequestId;

fn order(story: &mut Story, command: OperatorCommand) -> CommandReply {
    let request = RequestId(0);
    story.input(Input::Command { request, command });

    let reply = story.last.iter().find_map(|effect| match effect {
        Effect::Reply { reply, .. } => Some(reply.clone()),
        _ => None,
    });
    reply.unwrap()
}

fn lost(story: &Story) -> Vec<String> {
    let machines = story.core.status().lost_machines;
    machines.iter().map(|machine| machine.name.to_string()).collect()
}

fn restarted(story: &Story) -> Story {
    Story::resumed_at(
        story.now + 60_000,
        settings(2),
        story.journal.clone(),
        DiskState::default(),
    )
}

/// Machine b has been silent since second 1, and machine a hosts all ranks.
fn without_b() -> Story {
    let mut story = Story::training(2);
    story.step();
    story.wait(3_000, &[1]);
    story.hold(&[(1, 0), (1, 1)], 1);
    story
}

#[test]
fn a_lost_machine_outlasts_a_restart_until_it_returns() {
    let story = without_b();
    let expected = [LostMachine {
        name: "b".parse().unwrap(),
        at: Timestamp(1_000),
        cause: "silent for 3000 ms".to_owned(),
        n_devices: 2,
        has_left: false,
    }];
    assert_eq!(story.core.status().lost_machines, expected);
    assert_eq!(story.core.status().speed_share, Some(0.5));

    let mut story = restarted(&story);
    assert_eq!(story.core.status().lost_machines, expected);

    story.join(1, "b");
    assert_eq!(lost(&story), [""; 0]);
}

#[test]
fn only_a_lost_machine_is_dismissed_and_stays_so() {
    let mut story = without_b();
    let refused = order(&mut story, OperatorCommand::Dismiss("a".parse().unwrap()));
    assert!(matches!(
        refused,
        CommandReply::Refused(CommandRefused::NotLost { .. })
    ));

    order(&mut story, OperatorCommand::Dismiss("b".parse().unwrap()));
    assert_eq!(story.core.status().speed_share, Some(1.0));
    assert_eq!(lost(&restarted(&story)), [""; 0]);
}

#[test]
fn a_machine_that_dies_while_the_coordinator_is_away_is_missed() {
    let mut story = restarted(&Story::training(2));
    story.join(1, "a");
    assert_eq!(lost(&story), [""; 0], "it still has time");

    for _ in 0..20 {
        story.wait(1_000, &[1]);
    }
    assert_eq!(lost(&story), ["b"]);
}

#[test]
fn a_signalled_machine_is_missed_and_a_drained_one_is_not() {
    let mut story = Story::training(4);
    story.join(3, "c");
    story.join(4, "d");

    story.say(3, FromMachine::Leaving);
    order(&mut story, OperatorCommand::Drain("d".parse().unwrap()));
    assert_eq!(lost(&story), ["c"]);
    assert!(story.core.status().lost_machines[0].has_left);
}

#[test]
fn a_stopped_run_continues_on_other_machines_and_misses_none() {
    let mut story = Story::training(4);
    story.join(3, "c");
    story.say(3, FromMachine::Leaving);
    story.input(Input::Stop);
    story.news_of_all(&DeviceEvent::Stopped { step: Step(0) });

    let mut story = restarted(&story);
    story.wait(60_000, &[]);
    assert_eq!(lost(&story), [""; 0]);
}

#[test]
fn a_waiting_run_begins_with_the_devices_that_it_has() {
    let mut story = Story::new(4);
    let refused = |why| CommandReply::Refused(why);
    assert_eq!(
        order(&mut story, OperatorCommand::Begin),
        refused(CommandRefused::NoDevices)
    );

    story.join(1, "a");
    for _ in 0..5 {
        story.wait(1_000, &[1]);
    }
    assert_eq!(story.core.phase(), PhaseName::Gathering);

    order(&mut story, OperatorCommand::Begin);
    assert_eq!(story.core.phase(), PhaseName::Forming);
    assert_eq!(
        order(&mut story, OperatorCommand::Begin),
        refused(CommandRefused::NotWaiting)
    );
}

#[test]
fn checkpoints_do_not_push_a_loss_out_of_the_events() {
    let mut story = without_b();
    for step in 0..200 {
        story.core.out.notify(crate::Notice::Checkpoint {
            name: CheckpointName::new(Step(step)),
            cost: CheckpointCost::default(),
        });
    }

    let events = story.core.status().events;
    assert!(events.len() == 50 && events.iter().any(|event| event.kind == "machine_lost"));
}

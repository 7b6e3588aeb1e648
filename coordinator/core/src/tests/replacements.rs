//! Commands during `--replace-wait`.

use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::status::PhaseName;

use super::verification::order;
use super::*;

/// Returns a run that has lost machine b, and has step 1 only in the memory of machine a.
fn waiting() -> Story {
    let mut story = Story::training(1);
    story.core.settings.replace_wait = Duration::from_secs(600);
    story.step();
    story.wait(3_000, &[1]);
    story.hold(&[(1, 0), (1, 1)], 1);
    story.wait(2_000, &[1]);
    assert_eq!(story.core.phase(), PhaseName::Regrouping);
    story
}

#[test]
fn commands_end_the_wait() {
    for (command, phase) in [
        (OperatorCommand::Stop, PhaseName::Draining),
        (OperatorCommand::Pause, PhaseName::Draining),
        (OperatorCommand::ResumeFrom(Step(0)), PhaseName::Draining),
        (OperatorCommand::Begin, PhaseName::Forming),
        (OperatorCommand::Dismiss("b".parse().unwrap()), PhaseName::Forming),
    ] {
        let mut story = waiting();
        order(&mut story, command.clone());
        assert_eq!(story.core.phase(), phase, "{command:?}");
    }
}

#[test]
fn a_group_that_grows_does_not_wait_again() {
    let mut story = waiting();
    order(&mut story, OperatorCommand::Begin);
    story.meet();
    story.step();

    story.hello(3, "c", 1);
    story.say(3, FromMachine::Ready(facts()));
    story.warm(3, 1);
    story.hold(&[(1, 0), (1, 1)], 2);
    assert_eq!(story.core.journal.placement.devices.len(), 3);
}

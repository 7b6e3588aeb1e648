//! What a large group leaves out of its messages.

use m2t_common::protocol::machine::Assignment;

use super::*;

/// Returns the size of the placement with which a heartbeat is answered.
fn n_placed(story: &mut Story, stream: u64) -> usize {
    story.say(stream, FromMachine::Heartbeat);
    match &story.last[..] {
        [
            Effect::Send {
                message:
                    ToMachine::Assign(Assignment {
                        work: Work::Train(group),
                        ..
                    }),
                ..
            },
        ] => group.placement.devices.len(),
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_daemon_that_keeps_placements_gets_one_per_stream() {
    let mut story = Story::training(4);
    story.input(Input::KeepsPlacement { stream: StreamId(1) });
    assert_eq!(
        [1, 1, 2, 2].map(|stream| n_placed(&mut story, stream)),
        [4, 0, 4, 4]
    );
    story.input(Input::StreamEnded { stream: StreamId(1) });
    story.input(Input::KeepsPlacement { stream: StreamId(3) });
    story.hello(3, "a", 2);
    let has_all = |effect: &Effect| {
        matches!(effect, Effect::Send { message: ToMachine::Assign(Assignment { work: Work::Train(group), .. }), .. }
            if group.placement.devices.len() == 4)
    };
    assert!(story.last.iter().any(has_all));
    assert_eq!(n_placed(&mut story, 3), 0);
}

#[test]
fn the_losses_of_all_ranks_come_from_any_device_that_sent_them() {
    let mut story = Story::training(4);
    for (stream, device, n_losses) in [(1, 0, 0), (1, 1, 0), (2, 0, 4), (2, 1, 0)] {
        let loss_by_rank = vec![2.0; n_losses];
        story.news(
            stream,
            device,
            DeviceEvent::Stepped(StepReport {
                loss_by_rank,
                ..report(1)
            }),
        );
    }
    let losses = story.last.iter().find_map(|effect| match effect {
        Effect::WriteMetrics(step) => Some(step.report.loss_by_rank.clone()),
        _ => None,
    });
    assert_eq!(losses, Some(vec![2.0; 4]));
}

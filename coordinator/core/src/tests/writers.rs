//! Machines that cannot write checkpoints.

use m2t_common::protocol::status::PhaseName;
use m2t_common::recipe::TeacherStatistics;

use super::*;

const ALL: [(u64, u32); 4] = [(1, 0), (1, 1), (2, 0), (2, 1)];

fn no_room() -> DeviceEvent {
    DeviceEvent::CheckpointFailed {
        step: Step(1),
        reason: "no room".into(),
    }
}

fn placement(story: &Story) -> String {
    show_placement(&story.core.journal.placement)
}

/// Returns a run at step 1 whose second generation trains, because machine a could not write.
fn handed_over() -> Story {
    let mut story = Story::training(4);
    story.step();
    story.news(1, 0, no_room());
    story.hold(&ALL, 1);
    story.news_of_all(&DeviceEvent::Ready { step: Step(1) });
    story
}

#[test]
fn another_machine_writes_and_once_all_have_failed_they_take_turns() {
    let mut story = handed_over();
    assert_eq!(placement(&story), "b:0=0 a:1=1 a:0=2 b:1=3");
    story.news(2, 0, no_room());
    assert_eq!(story.core.status().phase, PhaseName::Training);
    (0..30).for_each(|_| story.wait(1_000, &[1, 2]));
    story.news(2, 0, no_room());
    story.hold(&ALL, 1);
    assert!(placement(&story).starts_with("a:"), "{}", placement(&story));
}

#[test]
fn a_slow_disk_changes_no_writer() {
    let mut story = Story::training(4);
    story.step();
    story.news(1, 0, DeviceEvent::CheckpointLeftOut { step: Step(1) });
    assert_eq!(story.notices(), ["checkpoint_failed"]);
}

#[test]
fn a_leaving_machine_that_cannot_write_hands_the_only_state_to_a_spare() {
    let mut story = Story::new(4);
    story.hello(1, "a", 4);
    story.say(1, FromMachine::Ready(facts()));
    story.warm(1, 4);
    for device in 0..4 {
        story.news(1, device, DeviceEvent::Stepped(report(1)));
    }
    story.join(2, "b");
    story.say(1, FromMachine::Leaving);
    story.news(1, 0, no_room());
    story.hold(&[(1, 0), (1, 1), (1, 2), (1, 3)], 1);
    assert_eq!(placement(&story), "b:0=0,1 a:0=2,3");
    assert_eq!(story.effects().last().unwrap(), "to 2: train 2 then stop");
}

#[test]
fn a_state_that_cannot_move_is_computed_again_only_to_get_away_from_a_spool() {
    let mut story = Story::training(4);
    story.core.settings.recipe.training.teacher_statistics = TeacherStatistics::Local;
    story.step();
    story.news(1, 0, no_room());
    assert_eq!(story.core.status().phase, PhaseName::Training);
    let fetched = Generation(0);
    story.say(1, FromMachine::Spooling { fetched });
    story.news(1, 0, no_room());
    story.hold(&ALL, 1);
    assert!(placement(&story).starts_with("b:0=0"), "{}", placement(&story));
    assert_eq!(story.core.journal.start_from, Some(StateSource::Initial));
}

#[test]
fn a_leaving_machine_saves_the_state_first_if_the_others_cannot() {
    for leaving in [&[2][..], &[1, 2]] {
        let mut story = Story::training(4);
        story.step();
        leaving
            .iter()
            .for_each(|stream| story.say(*stream, FromMachine::Leaving));
        story.news(1, 0, no_room());
        story.hold(&ALL, 1);
        assert_eq!(placement(&story), "b:0=0,1,2,3");
        assert_eq!(story.effects().last().unwrap(), "to 2: train 2 then stop");
    }
}

//! Machines leave, and the run stops or finishes.

use super::*;
use m2t_common::protocol::status::PhaseName;

#[test]
fn a_machine_that_leaves_costs_nothing_where_enough_go_on() {
    let mut story = Story::training(2);
    story.step();
    story.say(2, FromMachine::Leaving);
    assert_eq!(
        story.effects(),
        [
            "to 1: train 1 with rendezvous then quiesce",
            "to 2: train 1 with rendezvous then quiesce"
        ]
    );
    story.step();
    story.hold(&[(1, 0), (1, 1), (2, 0), (2, 1)], 2);
    assert_eq!(
        story.effects(),
        [
            "to 2: dismiss Drained",
            "close 2",
            "to 1: quiesce 1",
            "persist committed 2",
            "persist generation 2 from 2 of a:0: a:0=0,1 a:1=2,3",
            "truncate after 2",
            "to 1: train 2"
        ]
    );
}

#[test]
fn a_machine_that_leaves_too_few_behind_drains_the_group_with_a_checkpoint() {
    let mut story = Story::training(3);
    story.step();
    story.say(2, FromMachine::Leaving);
    assert_eq!(story.effects()[0], "to 1: train 1 with rendezvous then stop");
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(1)));
    story.news_of_all(&DeviceEvent::Stopped { step: Step(1) });
    assert_eq!(
        story.phase_and_reason(),
        "Draining: a machine is leaving; 4 of 4 devices stopped; waiting for the checkpoint"
    );
    story.input(Input::CheckpointVerified(checkpoint(1)));
    assert_eq!(
        story.effects(),
        [
            "persist checkpoint 1",
            "persist committed 1",
            "persist ended",
            "to 2: dismiss Drained",
            "close 2",
            "to 1: stand by 1"
        ]
    );
}

#[test]
fn the_last_that_keep_the_state_save_it_before_they_leave() {
    let mut story = Story::training(3);
    story.step();
    story.input(Input::StreamEnded { stream: StreamId(1) });
    story.wait(3_000, &[2]);
    story.hold(&[(2, 0), (2, 1)], 1);
    assert_eq!(story.core.status().phase, PhaseName::Regrouping);
    story.say(2, FromMachine::Leaving);
    assert_eq!(
        story.effects()[1..],
        [
            "persist committed 1",
            "persist generation 2 from 1 of b:0: b:0=0,1,2,3",
            "truncate after 1",
            "to 2: train 2 then stop"
        ]
    );
}

#[test]
fn a_machine_that_trains_nothing_leaves_at_once() {
    let mut story = Story::training(4);
    story.join(3, "c");
    story.say(3, FromMachine::Leaving);
    assert_eq!(story.effects(), ["to 3: dismiss Drained", "close 3"]);
    assert_eq!(story.core.status().phase, PhaseName::Training);
}

#[test]
fn a_machine_that_leaves_a_forming_generation_ends_it() {
    let mut story = Story::new(4);
    story.join(1, "a");
    story.join(2, "b");
    story.say(2, FromMachine::Leaving);
    assert_eq!(
        story.effects(),
        ["to 2: dismiss Drained", "close 2", "to 1: quiesce 1"]
    );
    assert_eq!(
        story.phase_and_reason(),
        "Regrouping: generation 1 is over; waiting for a:0, a:1 to quiesce"
    );
    // The trainers had no state yet.
    story.warm(1, 2);
    assert_eq!(
        story.phase_and_reason(),
        "Gathering: 2 of 4 devices; waiting for 2"
    );
}

#[test]
fn a_stop_drains_then_dismisses() {
    let mut story = Story::training(4);
    story.step();
    story.input(Input::Stop);
    assert_eq!(
        story.effects(),
        [
            "to 1: train 1 with rendezvous then stop",
            "to 2: train 1 with rendezvous then stop"
        ]
    );
    story.input(Input::Stop);
    assert!(story.effects().is_empty());
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(1)));
    story.input(Input::CheckpointVerified(checkpoint(1)));
    story.news_of_all(&DeviceEvent::Stopped { step: Step(1) });
    assert_eq!(
        story.effects(),
        [
            "persist ended",
            "to 1: dismiss Stopped",
            "close 1",
            "to 2: dismiss Stopped",
            "close 2",
            "exit Stopped"
        ]
    );
    assert_eq!(
        story.phase_and_reason(),
        "Stopped: stopped by hand; the same command continues from step 1"
    );
    let disk = DiskState {
        found: vec![found(1)],
        metrics: Step(1),
        ..DiskState::default()
    };
    let mut resumed = Story::resumed(4, story.journal, disk);
    assert_eq!(resumed.notices(), ["run_continued"]);
    resumed.join(1, "a");
    resumed.join(2, "b");
    resumed.meet();
    resumed.step();
    let texts: Vec<String> = resumed.core.status().events.into_iter().map(|e| e.text).collect();
    assert!(
        !texts
            .iter()
            .any(|text| text.contains("failed") || text.contains("without a step")),
        "{texts:?}"
    );
}

#[test]
fn a_stop_that_waits_for_a_full_disk_says_so_each_time_it_is_asked_for() {
    let mut story = Story::training(4);
    story.has_disk = false;
    story.step();
    story.input(Input::Stop);
    let failed = DeviceEvent::CheckpointFailed {
        step: Step(1),
        reason: "no space left; make room there".into(),
    };
    story.news(1, 0, failed.clone());
    let expected = "waiting for the checkpoint of step 1, which cannot be written yet: no space left; make room there; \
                    a second Ctrl-C stops at once, and the run then continues from step 0";
    let newest = |story: &Story| story.core.status().events.pop().unwrap().text;
    assert_eq!(newest(&story), expected);
    story.news(1, 0, failed);
    assert!(story.notices().is_empty());
    story.input(Input::Stop);
    assert_eq!(newest(&story), expected);
}

#[test]
fn a_finished_run_waits_for_a_full_disk_however_long() {
    let mut story = Story::training(4);
    story.has_disk = false;
    for _ in 0..12 {
        story.step();
    }
    for _ in 0..300 {
        story.wait(2_000, &[1, 2]);
        let reason = "no space left".into();
        let step = Step(12);
        story.news(1, 0, DeviceEvent::CheckpointFailed { step, reason });
        assert_eq!(story.core.status().phase, PhaseName::Draining);
    }
}

#[test]
fn a_stop_while_nothing_trains_is_immediate() {
    let mut story = Story::new(4);
    story.input(Input::Stop);
    assert_eq!(story.effects(), ["exit Stopped"]);
    let mut story = Story::new(4);
    story.join(1, "a");
    story.join(2, "b");
    story.input(Input::Stop);
    assert_eq!(story.effects().last().unwrap(), "exit Stopped");
}

#[test]
fn a_stop_during_a_drain_turns_it_into_a_stop() {
    let mut story = Story::training(4);
    story.say(2, FromMachine::Leaving);
    story.input(Input::Stop);
    story.news_of_all(&DeviceEvent::Stopped { step: Step(0) });
    assert_eq!(story.effects().last().unwrap(), "exit Stopped");
}

#[test]
fn a_drain_that_never_ends_is_bounded() {
    let mut story = Story::training(4);
    story.input(Input::Stop);
    for _ in 0..59 {
        story.wait(2_000, &[1, 2]);
        assert_eq!(story.core.status().phase, PhaseName::Draining);
    }
    story.wait(2_000, &[1, 2]);
    assert_eq!(story.core.status().phase, PhaseName::Regrouping);
    for (stream, device) in [(1, 0), (1, 1), (2, 0), (2, 1)] {
        story.fail(stream, device, "it did not answer");
    }
    assert_eq!(story.effects().last().unwrap(), "exit Stopped");
}

#[test]
fn a_failure_while_stopping_loses_nothing() {
    let mut story = Story::training(4);
    story.step();
    story.input(Input::Stop);
    story.fail(2, 0, "oops");
    story.hold(&[(1, 0), (1, 1), (2, 1)], 1);
    assert_eq!(
        story.phase_and_reason(),
        "Draining: the coordinator was asked to stop; 0 of 3 devices stopped; waiting for a:0, a:1, b:1"
    );
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(2)));
    story.input(Input::CheckpointVerified(checkpoint(2)));
    for (stream, device) in [(1, 0), (1, 1), (2, 1)] {
        story.news(stream, device, DeviceEvent::Stopped { step: Step(2) });
    }
    assert_eq!(story.effects().last().unwrap(), "exit Stopped");
}

#[test]
fn the_run_finishes_when_every_device_has() {
    let mut story = Story::training(4);
    for _ in 0..12 {
        story.step();
    }
    let finished = DeviceEvent::Finished {
        step: Step(12),
        state_digest: "d12".into(),
    };
    story.news(2, 0, finished.clone());
    assert!(
        story.effects().is_empty(),
        "the group has been draining since its last step"
    );
    let reason = "exit code 1".to_owned();
    story.news(2, 0, DeviceEvent::Failed { reason });
    assert!(story.effects().is_empty(), "the device has finished its work");
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(12)));
    story.news_of_all(&finished);
    assert_eq!(story.core.status().phase, PhaseName::Draining);
    story.input(Input::CheckpointVerified(checkpoint(12)));
    assert_eq!(
        story.effects(),
        [
            "persist checkpoint 12",
            "persist committed 12",
            "persist finished 12 d12",
            "to 1: dismiss Finished",
            "close 1",
            "to 2: dismiss Finished",
            "close 2",
            "exit Finished"
        ]
    );
    assert_eq!(story.phase_and_reason(), "Finished: all 12 steps are done");
    story.hello(3, "a", 2);
    assert_eq!(story.effects(), ["to 3: dismiss Finished", "close 3"]);
}

#[test]
fn a_machine_that_has_done_its_work_may_go_before_the_others() {
    let mut story = Story::training(4);
    for _ in 0..12 {
        story.step();
    }
    let finished = || DeviceEvent::Finished {
        step: Step(12),
        state_digest: "d12".into(),
    };
    story.news(2, 0, finished());
    story.news(2, 1, finished());
    story.input(Input::StreamEnded { stream: StreamId(2) });
    story.wait(3_000, &[1]);
    story.news(1, 0, finished());
    story.news(1, 1, finished());
    assert_eq!(story.effects().last().unwrap(), "exit Finished");
}

//! Steps, checkpoints and failures.

use super::*;
use m2t_common::protocol::report::LoaderStage;
use m2t_common::protocol::status::PhaseName;

#[test]
fn an_impossible_step_does_not_end_the_coordinator() {
    let mut story = Story::training(4);
    story.news_of_all(&DeviceEvent::Stopped { step: Step(u64::MAX) });
    assert_eq!(story.core.status().phase, PhaseName::Gathering);
}

#[test]
fn a_step_is_committed_when_every_device_has_reported_it() {
    let mut story = Story::training(4);
    for (stream, device) in [(1, 0), (1, 1), (2, 0)] {
        story.news(stream, device, DeviceEvent::Stepped(report(1)));
        assert!(story.effects().is_empty());
    }
    story.news(1, 0, DeviceEvent::Stepped(report(2)));
    let slow = StepReport {
        duration: Duration::from_millis(200),
        data_wait: Duration::from_millis(100),
        bottleneck: Some(LoaderStage::Decode),
        ..report(1)
    };
    story.news(2, 1, DeviceEvent::Stepped(slow));
    assert_eq!(story.effects(), ["metrics 1"]);
    let Some(Effect::WriteMetrics(step)) = story.last.first() else {
        panic!("{:?}", story.last)
    };
    assert_eq!((step.images_per_second, step.data_wait), (40.0, 0.5));
    assert_eq!(
        step.bottleneck,
        Some(LoaderStage::Decode),
        "that of the device with the longest wait"
    );
    assert_eq!(
        (step.epoch, step.step_in_epoch, step.generation),
        (0, 0, Generation(1))
    );
    let progress = story.core.status().progress.unwrap();
    assert_eq!((progress.step, progress.loss), (Step(1), Some(3.9)));
    assert_eq!(progress.remaining, Some(Duration::from_millis(2_200)));
}

#[test]
fn repeated_late_and_impossible_reports_count_nothing() {
    let mut story = Story::training(4);
    story.step();
    assert_eq!(story.effects(), ["metrics 1"]);
    story.news_of_all(&DeviceEvent::Stepped(report(1)));
    story.news_of_all(&DeviceEvent::Stepped(report(13)));
    assert!(story.effects().is_empty());
    story.news_of(0, 1, 0, DeviceEvent::Stepped(report(2)));
    story.news(1, 9, DeviceEvent::Stepped(report(2)));
    assert_eq!(story.core.status().progress.unwrap().step, Step(1));
    story.step();
    assert_eq!(story.effects(), ["metrics 2"]);
}

#[test]
fn a_report_lost_on_the_way_does_not_hold_back_the_others() {
    let mut story = Story::training(4);
    for (stream, device) in [(1, 1), (2, 0), (2, 1)] {
        story.news(stream, device, DeviceEvent::Stepped(report(1)));
        story.news(stream, device, DeviceEvent::Stepped(report(2)));
    }
    story.news(1, 0, DeviceEvent::Stepped(report(2)));
    assert_eq!(story.effects(), ["metrics 1", "metrics 2"]);
}

#[test]
fn a_checkpoint_counts_once_verified_and_the_newest_two_are_kept() {
    let mut story = Story::training(4);
    for step in 1..=3 {
        story.step();
        story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(step)));
        assert_eq!(story.effects(), [format!("verify {step}")]);
        assert_eq!(
            story.core.status().checkpoint.map(|c| c.step.0),
            step.checked_sub(1).filter(|&s| s > 0)
        );
        story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(step)));
        assert!(story.effects().is_empty());
        story.input(Input::CheckpointVerified(checkpoint(step)));
        assert_eq!(story.effects()[0], format!("persist checkpoint {step}"));
    }
    assert_eq!(
        story.effects()[1..],
        ["persist committed 3", "persist dropped 1 Superseded", "delete 1"]
    );
    story.news(2, 0, DeviceEvent::Checkpointed(checkpoint(3)));
    assert!(
        story.effects().is_empty(),
        "only the first device writes checkpoints"
    );
}

#[test]
fn a_checkpoint_commits_its_step() {
    let mut story = Story::training(4);
    story.news(1, 0, DeviceEvent::Stepped(report(1)));
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(1)));
    assert_eq!(story.effects(), ["metrics 1", "verify 1"]);
    story.news(2, 1, DeviceEvent::Stepped(report(1)));
    assert!(story.effects().is_empty());
}

#[test]
fn a_broken_checkpoint_is_set_aside_and_does_not_count() {
    let mut story = Story::training(4);
    story.step();
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(1)));
    story.input(Input::CheckpointBroken {
        name: CheckpointName::new(Step(1)),
        problem: "cut".into(),
    });
    assert_eq!(story.effects(), ["set aside 1"]);
    assert_eq!(story.core.status().checkpoint, None);
}

#[test]
fn a_failed_trainer_costs_no_step_and_is_back_when_another_stands_by() {
    let mut story = Story::training(1);
    story.step();
    story.checkpoint();
    story.step();
    story.fail(2, 1, "killed by signal 9");
    assert_eq!(story.effects(), ["to 1: quiesce 1", "to 2: quiesce 1"]);
    // Only one survivor committed step 3, but that makes the step complete.
    story.news(1, 1, DeviceEvent::Stepped(report(3)));
    story.hold(&[(1, 0)], 2);
    story.hold(&[(1, 1)], 3);
    assert_eq!(
        story.phase_and_reason(),
        "Regrouping: generation 1 is over; waiting for b:0 to quiesce"
    );
    story.hold(&[(2, 0)], 2);
    assert_eq!(
        story.effects(),
        [
            "metrics 3",
            "persist committed 3",
            "persist generation 2 from 3 of a:1: a:0=0,1 a:1=2 b:0=3",
            "truncate after 3",
            "to 1: train 2",
            "to 2: train 2"
        ]
    );
    let rendezvous = Rendezvous(b"h:2".to_vec());
    story.news(1, 0, DeviceEvent::Rendezvous { rendezvous });
    let three = [(1, 0), (1, 1), (2, 0)];
    for (stream, device) in three {
        story.news(stream, device, DeviceEvent::Ready { step: Step(3) });
    }
    story.news_of(0, 2, 1, DeviceEvent::Standby);
    assert_eq!(
        story.core.status().phase,
        PhaseName::Training,
        "the group grows only after a committed step"
    );
    for (stream, device) in three {
        story.news(stream, device, DeviceEvent::Stepped(report(4)));
    }
    assert_eq!(
        story.effects(),
        [
            "metrics 4",
            "to 1: train 2 with rendezvous then quiesce",
            "to 2: train 2 with rendezvous then quiesce"
        ]
    );
    story.hold(&three, 5);
    assert!(
        story
            .effects()
            .contains(&"persist generation 3 from 5 of a:0: a:0=0 a:1=1 b:0=2 b:1=3".to_owned()),
        "{:?}",
        story.effects()
    );
}

#[test]
fn a_broken_group_is_announced_with_its_cause_not_with_the_first_who_noticed() {
    let mut story = Story::training(4);
    story.step();
    let broken = Some("a peer is gone".to_owned());
    story.news(
        1,
        0,
        DeviceEvent::Quiesced {
            step: Step(1),
            broken,
        },
    );
    assert_eq!(story.effects(), ["to 1: quiesce 1", "to 2: quiesce 1"]);
    assert_eq!(story.notices(), [""; 0]);
    story.fail(2, 1, "killed by signal 9");
    assert_eq!(story.notices(), ["generation_ended"]);
    let announced = story.core.status().events.pop().unwrap().text;
    assert_eq!(
        announced,
        "generation 1 ended: the trainer of device b:1 failed: killed by signal 9"
    );
    // The other machine is gone as well, so nothing waits for its devices.
    story.hold(&[(1, 1)], 1);
    story.input(Input::StreamEnded { stream: StreamId(2) });
    assert_eq!(
        story.phase_and_reason(),
        "Regrouping: generation 1 is over; 2 of 4 devices; waiting for 2 (b lost its connection)"
    );
}

#[test]
fn a_group_that_broke_names_the_machine_that_is_gone() {
    let mut story = Story::training(1);
    story.step();
    let broken = Some("a peer is gone".to_owned());
    let step = Step(1);
    story.news(1, 0, DeviceEvent::Quiesced { step, broken });
    story.hold(&[(1, 1)], 1);
    story.input(Input::StreamEnded { stream: StreamId(2) });
    let events = story.core.status().events;
    let is_end = |text: &&str| text.starts_with("generation 1 ended");
    assert_eq!(
        events.iter().map(|event| event.text.as_str()).find(is_end),
        Some("generation 1 ended: the connection to machine b was lost")
    );
}

#[test]
fn a_slow_step_is_not_hung_and_a_silent_one_is() {
    let mut story = Story::training(4);
    for _ in 0..200 {
        story.wait(2_000, &[1, 2]);
        story.news(2, 1, DeviceEvent::Progress);
        assert_eq!(story.core.status().phase, PhaseName::Training);
    }
    for _ in 0..59 {
        story.wait(2_000, &[1, 2]);
        assert_eq!(story.core.status().phase, PhaseName::Training);
    }
    story.wait(2_000, &[1, 2]);
    assert_eq!(story.core.status().phase, PhaseName::Regrouping);
}

#[test]
fn slow_trainers_have_time_to_start_and_to_quiesce() {
    let mut story = Story::new(4);
    story.join(1, "a");
    story.join(2, "b");
    for expected in [PhaseName::Forming, PhaseName::Regrouping] {
        for _ in 0..200 {
            story.wait(2_000, &[1, 2]);
            story.news(2, 1, DeviceEvent::Progress);
            assert_eq!(story.core.status().phase, expected);
        }
        if expected == PhaseName::Forming {
            story.fail(1, 0, "oops");
        }
    }
}

#[test]
fn a_run_that_waits_has_no_speed_and_its_devices_keep_their_step() {
    let mut story = Story::training(4);
    story.step();
    assert!(story.core.status().progress.unwrap().remaining.is_some());
    story.fail(2, 1, "killed by signal 9");
    story.hold(&[(1, 0), (1, 1), (2, 0)], 1);
    let status = story.core.status();
    assert_eq!(status.phase, PhaseName::Regrouping);
    let progress = status.progress.unwrap();
    assert_eq!((progress.remaining, progress.images_per_second), (None, 0.0));
    assert_eq!(status.machines[0].devices[1].step, Step(1));
}

#[test]
fn who_does_not_answer_in_time_is_done_without() {
    let mut story = Story::training(2);
    story.step();
    story.fail(2, 1, "killed by signal 9");
    story.hold(&[(1, 0), (1, 1)], 1);
    for _ in 0..16 {
        story.wait(2_000, &[1, 2]);
    }
    assert_eq!(story.core.status().phase, PhaseName::Regrouping);
    story.wait(1_000, &[1, 2]);
    assert_eq!(
        show_record(story.journal.last().unwrap()),
        "generation 2 from 1 of a:0: a:0=0,1 a:1=2,3"
    );
}

#[test]
fn a_survivor_has_two_of_its_long_steps_to_leave_the_group() {
    let mut story = Story::training(2);
    for step in 1..=5 {
        story.news_of_all(&DeviceEvent::Stepped(StepReport {
            duration: Duration::from_secs(20),
            ..report(step)
        }));
    }
    story.fail(2, 1, "killed by signal 9");
    story.hold(&[(1, 0), (1, 1)], 5);

    for _ in 0..20 {
        story.wait(2_000, &[1, 2]);
        assert_eq!(story.core.status().phase, PhaseName::Regrouping);
    }
    story.wait(3_000, &[1, 2]);
    assert_eq!(story.core.status().phase, PhaseName::Forming);
}

#[test]
fn replacements_are_waited_for_if_asked_to() {
    for replacement_comes in [false, true] {
        let mut story = Story::training(1);
        story.core.settings.replace_wait = Duration::from_secs(5);
        story.step();
        story.fail(2, 1, "killed by signal 9");
        story.hold(&[(1, 0), (1, 1), (2, 0)], 1);
        story.wait(2_500, &[1, 2]);
        assert_eq!(story.core.status().phase, PhaseName::Regrouping);
        let expected = if replacement_comes {
            story.news_of(0, 2, 1, DeviceEvent::Standby);
            "generation 2 from 1 of a:0: a:0=0 a:1=1 b:0=2 b:1=3"
        } else {
            assert!(story.core.next_deadline() <= Some(story.now_after(2_500)));
            story.wait(2_500, &[1, 2]);
            "generation 2 from 1 of a:0: a:0=0,1 a:1=2 b:0=3"
        };
        assert_eq!(show_record(story.journal.last().unwrap()), expected);
    }
}

#[test]
fn the_next_generation_waits_for_a_checkpoint_that_is_ahead_of_all_who_are_left() {
    let mut story = Story::training(4);
    story.step();
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(2)));
    story.fail(1, 0, "oops");
    story.hold(&[(1, 1), (2, 0), (2, 1)], 1);
    assert_eq!(story.core.status().phase, PhaseName::Regrouping);
    story.news_of(0, 1, 0, DeviceEvent::Standby);
    assert_eq!(story.core.status().phase, PhaseName::Regrouping);
    story.input(Input::CheckpointVerified(checkpoint(2)));
    assert!(
        story
            .effects()
            .contains(&"persist generation 2 from 2: a:0=0 a:1=1 b:0=2 b:1=3".to_owned()),
        "{:?}",
        story.effects()
    );
}

#[test]
fn a_donor_whose_trainer_died_meanwhile_ends_the_generation_that_counts_on_it() {
    let mut story = Story::training(1);
    story.step();
    story.fail(2, 1, "killed by signal 9");
    story.hold(&[(1, 0), (1, 1), (2, 0)], 1);
    assert_eq!(story.core.status().generation, Generation(2));
    // The daemon reported the failure before it knew of generation 2.
    let reason = "killed by signal 9".to_owned();
    story.news_of(1, 1, 0, DeviceEvent::Failed { reason });
    assert_eq!(story.core.status().phase, PhaseName::Regrouping);
}

#[test]
fn generations_without_a_step_are_tried_later_and_later() {
    let mut story = Story::training(4);
    let mut pauses = Vec::new();
    for generation in 1..6 {
        let broken = Some("cannot connect".to_owned());
        story.news(
            2,
            0,
            DeviceEvent::Quiesced {
                step: Step(0),
                broken,
            },
        );
        story.hold(&[(1, 0), (1, 1), (2, 1)], 0);
        for (stream, number) in [(1, generation), (2, generation)] {
            story.say(
                stream,
                FromMachine::Probed {
                    number,
                    unreachable: vec![],
                },
            );
        }
        let ended = story.now;
        while story.core.status().generation == Generation(generation) {
            story.wait(500, &[1, 2]);
        }
        pauses.push(story.now - ended);
    }
    assert_eq!(pauses, [0, 1_000, 2_000, 4_000, 8_000]);
    story.meet();
    story.step();
    story.fail(2, 0, "oops");
    story.hold(&[(1, 0), (1, 1), (2, 1)], 1);
    story.warm(2, 1);
    assert_eq!(
        story.core.status().phase,
        PhaseName::Forming,
        "a step ends the series"
    );
}

fn not_finite(step: u64, reason: Option<&str>, is_skipped: bool) -> DeviceEvent {
    DeviceEvent::NotFinite {
        step: Step(step),
        reason: reason.map(str::to_owned),
        is_skipped,
    }
}

#[test]
fn a_step_that_is_not_finite_pauses_the_run_in_its_generation() {
    let mut story = Story::training(4);
    story.step();
    story.news(1, 0, not_finite(2, None, false));
    let cause = m2t_common::protocol::status::PauseCause::NotFinite;
    assert!(story.journal.contains(&JournalRecord::PausedBy { cause }));
    assert_eq!(story.core.status().phase, PhaseName::Draining);
    story.news(
        2,
        1,
        not_finite(2, Some("the loss of rank 3 is not finite"), false),
    );
    assert_eq!(story.notices(), ["not_finite"]);
    story.news(
        2,
        0,
        not_finite(2, Some("the loss of rank 2 is not finite"), false),
    );
    assert_eq!(story.notices(), [""; 0], "once for all devices");
    assert_eq!(story.core.status().generation, Generation(1));
}

#[test]
fn a_skipped_step_stands_in_the_ledger() {
    let mut story = Story::training(4);
    story.step();
    story.news_of_all(&not_finite(2, None, true));
    story.step();
    assert_eq!(story.core.status().phase, PhaseName::Training);
    assert_eq!(story.core.run_ledger().skipped, [Step(2)]);
}

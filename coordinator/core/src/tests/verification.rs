//! Devices report checks that passed, and steps whose two results differ.

use m2t_common::Rank;
use m2t_common::operator_command::OperatorCommand;
use m2t_common::report::ReplacedFile;
use m2t_common::sampler::Sample;
use m2t_common::verification::{Mismatch, PassedCheck};

use super::*;

const ALL: [(u64, u32); 4] = [(1, 0), (1, 1), (2, 0), (2, 1)];

fn verified(step: u64, is_last: bool) -> DeviceEvent {
    let unchecked = BTreeSet::new();
    DeviceEvent::Stepped(StepReport {
        check: Some(PassedCheck { unchecked, is_last }),
        ..report(step)
    })
}

fn mismatch(step: u64, machine: &str, index: u32) -> Mismatch {
    let (machine, index) = (machine.parse().unwrap(), DeviceIndex(index));
    Mismatch {
        step: Step(step),
        rank: Rank(2),
        tensor: "the loss".into(),
        culprits: [DeviceId { machine, index }].into(),
        undecided: BTreeSet::new(),
        is_discarded: true,
    }
}

fn kept(story: &Story) -> Vec<u64> {
    story
        .core
        .journal
        .checkpoints
        .keys()
        .map(|name| name.step().0)
        .collect()
}

/// Returns a run at step 5 with a checkpoint of each step, whose step 2 was verified.
fn checked_at_2() -> Story {
    let mut story = Story::training(1);
    for step in 1..=5 {
        match step {
            2 => story.news_of_all(&verified(2, false)),
            _ => story.step(),
        }
        story.checkpoint();
    }
    story
}

#[test]
fn the_checkpoint_before_the_last_check_is_kept_until_the_next() {
    let mut story = checked_at_2();
    assert_eq!(kept(&story), [1, 4, 5]);
    story.news_of_all(&verified(6, false));
    story.checkpoint();
    assert_eq!(kept(&story), [5, 6]);
    assert_eq!(story.core.status().verification.unwrap().passed, Step(6));
}

#[test]
fn a_suspect_does_not_vouch_for_the_checkpoint_that_it_wrote_after_its_check() {
    for (machine, left) in [("b", vec![1, 2]), ("a", vec![1])] {
        let mut story = Story::training(1);
        story.step();
        story.checkpoint();
        story.news_of_all(&verified(2, false));
        story.checkpoint();
        story.news(1, 1, DeviceEvent::Mismatch(mismatch(4, machine, 0)));
        assert_eq!(kept(&story), left);
        story.news(2, 1, DeviceEvent::Mismatch(mismatch(4, machine, 0)));
        assert_eq!((story.effects(), story.notices()), (vec![], vec![]));
    }
}

#[test]
fn a_suspicion_undoes_one_cycle_and_a_proof_all_unchecked_steps() {
    for (is_proven, left) in [(false, vec![4]), (true, vec![])] {
        let mut settings = settings(1);
        settings.recipe.run.verify_every = 5;
        let mut story = Story::resumed_at(1_000, settings, Vec::new(), DiskState::default());
        story.join(1, "a");
        story.join(2, "b");
        story.meet();
        for _ in 1..10 {
            story.step();
            story.checkpoint();
        }
        let mut mismatch = mismatch(10, "b", 0);
        if !is_proven {
            std::mem::swap(&mut mismatch.culprits, &mut mismatch.undecided);
        }
        story.news(1, 1, DeviceEvent::Mismatch(mismatch));
        assert_eq!(kept(&story), left);
    }
}

#[test]
fn what_was_found_in_undone_steps_counts_no_more() {
    let mut story = checked_at_2();
    let replaced = vec![ReplacedFile {
        sample: Sample(3),
        by: Sample(4),
        path: "a.jpg".into(),
        reason: "it was misread".into(),
    }];
    story.news_of_all(&DeviceEvent::Stepped(StepReport {
        replaced,
        ..report(6)
    }));
    assert_eq!(story.core.run_ledger().replaced.len(), 1);
    story.news(1, 1, DeviceEvent::Mismatch(mismatch(7, "b", 0)));
    assert_eq!(story.core.run_ledger().replaced, []);
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(6)));
    assert_eq!(story.effects(), ["set aside 6"]);
    let disk = DiskState {
        found: vec![found(1), found(6)],
        ..DiskState::default()
    };
    assert_eq!(kept(&Story::resumed(1, story.journal, disk)), [1]);
}

#[test]
fn a_device_that_left_unchecked_keeps_a_checkpoint_and_one_that_was_checked_does_not() {
    for (is_last, expected) in [(false, vec![1, 5, 6]), (true, vec![5, 6])] {
        let mut story = Story::training(1);
        story.step();
        story.checkpoint();
        story.news_of_all(&verified(2, is_last));
        story.fail(2, 1, "killed");
        story.hold(&ALL[..3], 2);
        story.meet();
        for step in 3..=6 {
            story.news_of_all(&verified(step, false));
            story.checkpoint();
        }
        assert_eq!(kept(&story), expected);
    }
}

#[test]
fn a_mismatch_that_arrives_late_also_undoes_the_steps_of_the_next_generation() {
    let mut story = checked_at_2();
    story.fail(2, 1, "killed");
    story.hold(&ALL[..3], 5);
    story.meet();
    story.step();
    story.checkpoint();
    assert_eq!(kept(&story), [1, 5, 6]);
    story.news_of(1, 2, 1, DeviceEvent::Mismatch(mismatch(6, "b", 0)));
    assert_eq!(story.notices(), ["device_faulty", "generation_ended"]);
    assert_eq!(kept(&story), [1]);
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(7)));
    assert_eq!(story.effects(), ["set aside 7"]);
    story.hold(&ALL[..3], 7);
    story.wait(2_000, &[1, 2]);
    story.wait(2_000, &[1, 2]);
    let newest = story.journal.last().map(show_record);
    assert_eq!(newest.unwrap(), "generation 3 from 1: a:0=0,1 a:1=2,3");
}

#[test]
fn a_warning_changes_nothing_and_is_given_once() {
    let mut story = checked_at_2();
    let warning = DeviceEvent::Mismatch(Mismatch {
        is_discarded: false,
        ..mismatch(6, "b", 0)
    });
    story.news(1, 0, warning.clone());
    assert_eq!(
        (story.effects(), story.notices()),
        (vec![], vec!["results_differ"])
    );
    story.news(1, 1, warning);
    assert!(story.notices().is_empty());
}

#[test]
fn a_faulty_gpu_is_known_by_its_uuid_until_it_is_readmitted() {
    let attach = |story: &mut Story, stream, machine, uuids: [&str; 2]| {
        let mut hello = hello(machine, 7, 2);
        for (device, uuid) in hello.devices.iter_mut().zip(uuids) {
            (device.kind, device.uuid) = ("H100".into(), Some(uuid.into()));
        }
        story.say(stream, FromMachine::Hello(hello));
        story.say(stream, FromMachine::Ready(facts()));
        story.warm(stream, 2);
    };
    let quarantined = |story: &Story| {
        let devices = story
            .core
            .status()
            .machines
            .into_iter()
            .flat_map(|machine| machine.devices);
        Vec::from_iter(devices.map(|device| device.is_quarantined))
    };
    let mut story = Story::new(1);
    attach(&mut story, 1, "a", ["GPU-1", "GPU-2"]);
    attach(&mut story, 2, "b", ["GPU-3", "GPU-4"]);
    story.meet();
    story.news(1, 0, DeviceEvent::Mismatch(mismatch(3, "b", 1)));
    assert_eq!(quarantined(&story), [false, false, false, true]);

    let mut story = Story::resumed(1, story.journal, DiskState::default());
    attach(&mut story, 1, "renamed", ["GPU-4", "GPU-5"]);
    attach(&mut story, 2, "b", ["GPU-3", "GPU-6"]);
    assert_eq!(quarantined(&story), [false, false, true, false]);
    story.input(Input::Command {
        request: crate::RequestId(1),
        command: OperatorCommand::Readmit("renamed".parse().unwrap()),
    });
    assert_eq!(quarantined(&story), [false; 4]);
    assert!(story.core.journal.checks.faulty.is_empty());
}

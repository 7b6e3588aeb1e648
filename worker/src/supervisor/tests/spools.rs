//! A machine that does not share the output folder.

use m2t_common::protocol::report::{CheckpointCost, CheckpointReport};
use m2t_common::protocol::verification::PassedCheck;

use super::*;

fn name(step: u64) -> CheckpointName {
    CheckpointName::new(Step(step))
}

fn checkpointed(step: u64) -> DeviceEvent {
    DeviceEvent::Checkpointed(CheckpointReport {
        name: name(step),
        step: Step(step),
        state_digest: "d".to_owned(),
        is_fallback: false,
        cost: CheckpointCost::default(),
    })
}

fn folders() -> SpoolFolders {
    SpoolFolders {
        output: "/spool".into(),
        encoder: None,
        input: None,
    }
}

fn transfer(direction: Direction, number: u64, step: u64, generation: u64) -> Effect {
    let transfer = Transfer {
        number,
        spool: folders(),
        name: Some(name(step)),
        generation: Generation(generation),
    };
    Effect::Transfer(direction, transfer)
}

fn deleted(step: u64) -> Effect {
    Effect::DeleteCheckpoint("/spool".into(), name(step))
}

fn spooling(fetched: u64) -> Effect {
    let fetched = Generation(fetched);
    Effect::Send(FromMachine::Spooling { fetched })
}

fn admitted() -> Bench {
    let mut bench = Bench::new();
    bench.connect();
    bench.say(ToMachine::Welcome(Box::new(welcome("/out"))));
    let spool = Some(folders());
    let answer = bench.give(Input::PreflightDone(
        place("/out"),
        Ok(PreflightResult { spool, ..found() }),
    ));
    assert_eq!(answer, [spooling(0), Effect::Send(FromMachine::Ready(facts()))]);
    bench
}

/// Trains in generation 1. The next transfer has the number 2.
fn training() -> Bench {
    let mut bench = admitted();
    bench.say(train(1));
    bench.give(Input::Transfer(1, TransferEvent::Arrived));
    bench
}

#[test]
fn trainers_start_once_their_checkpoint_is_fetched() {
    let mut bench = admitted();
    assert_eq!(bench.say(train(1)), [transfer(Direction::Fetch, 1, 5, 1)]);
    assert_eq!(bench.say(train(1)), []);
    let progress = bench.give(Input::Transfer(1, TransferEvent::Progress));
    assert_eq!(progress, [news(1, 0, DeviceEvent::Progress)]);
    assert_eq!(bench.say(hold(1))[0], Effect::CancelTransfer(Direction::Fetch));
    assert_eq!(bench.give(Input::Transfer(1, TransferEvent::Arrived)), []);
    for device in [0, 1] {
        bench.said(device, 0, DeviceEvent::Standby);
    }

    assert_eq!(bench.say(train(2)), [transfer(Direction::Fetch, 2, 5, 2)]);
    let effects = bench.give(Input::Transfer(2, TransferEvent::Arrived));
    assert_eq!(effects[0], spooling(2));
    assert_eq!(acts(&effects), ["tell 0#1 start 2", "tell 1#1 start 2"]);
    let Effect::SendToTrainer(_, ToTrainer::Start(config)) = &effects[1] else {
        panic!("{effects:?}");
    };
    assert_eq!(config.output, PathBuf::from("/spool"));
}

#[test]
fn trainers_whose_generation_ends_during_the_fetch_are_on_standby_again() {
    let mut bench = admitted();
    bench.say(stand_by(0));
    for device in [0, 1] {
        bench.said(device, 0, DeviceEvent::Standby);
    }
    bench.say(train(1));
    let standby = [0, 1].map(|device| news(0, device, DeviceEvent::Standby));
    assert_eq!(bench.say(hold(1))[1..], standby);
    assert_eq!(bench.say(hold(1)), []);
}

#[test]
fn a_trainer_without_its_checkpoint_fails_with_the_cause() {
    let mut bench = admitted();
    bench.say(train(1));
    let reason = "the spool is full".to_owned();
    bench.give(Input::Transfer(1, TransferEvent::Failed { reason }));
    let effects = bench.said(0, 1, failed("no such file"));
    assert_eq!(effects, [news(1, 0, failed("the spool is full"))]);
}

#[test]
fn a_checkpoint_is_reported_once_it_has_arrived_and_again_after_a_reconnection() {
    let mut bench = training();
    assert_eq!(
        bench.said(0, 1, checkpointed(8)),
        [transfer(Direction::Deliver, 2, 8, 1)]
    );
    let effects = bench.give(Input::Transfer(2, TransferEvent::Arrived));
    assert_eq!(effects[0], news(1, 0, checkpointed(8)));
    assert_eq!(acts(&effects), ["tell 0#1 delivered 8"]);
    assert_eq!(effects[2], deleted(8));
    assert!(bench.reconnect().contains(&news(1, 0, checkpointed(8))));
}

#[test]
fn only_the_newest_checkpoint_waits_for_a_coordinator_that_is_away() {
    let mut bench = training();
    bench.said(0, 1, checkpointed(8));
    assert_eq!(
        bench.give(Input::Disconnected),
        [Effect::CancelTransfer(Direction::Deliver)]
    );
    assert_eq!(bench.said(0, 1, checkpointed(16)), [deleted(8)]);
    assert_eq!(bench.said(0, 1, checkpointed(24)), [deleted(16)]);
    let effects = bench.reconnect();
    assert!(effects.contains(&spooling(1)) && !effects.contains(&news(1, 0, checkpointed(24))));
    assert_eq!(effects.last(), Some(&transfer(Direction::Deliver, 3, 24, 1)));
}

/// Makes the run keep every second epoch of eight steps, and takes its coordinator away.
fn keeping_epochs_alone(mut bench: Bench) -> Bench {
    let folders = &mut bench.supervisor.admission.as_mut().unwrap().folders;
    folders.recipe.run.keep_every = 2;
    folders.bound = Some(DatasetInfo {
        n_samples: 8 * folders.recipe.global_batch(),
        ..facts()
    });
    bench.give(Input::Disconnected);
    bench
}

#[test]
fn the_newest_kept_epoch_waits_in_the_spool_too() {
    let mut bench = keeping_epochs_alone(training());
    for (step, surplus) in [
        (16, vec![]),
        (24, vec![]),
        (28, vec![24]),
        (32, vec![16, 28]),
        (40, vec![]),
        (48, vec![32, 40]),
    ] {
        let expected = Vec::from_iter(surplus.into_iter().map(deleted));
        assert_eq!(bench.said(0, 1, checkpointed(step)), expected);
    }
}

#[test]
fn kept_epochs_stay_on_a_shared_disk_while_the_coordinator_is_away() {
    let mut bench = keeping_epochs_alone(Bench::training());
    let mut surplus = Vec::new();
    for effect in [8, 16, 24, 32, 40]
        .map(|step| bench.said(0, 1, checkpointed(step)))
        .concat()
    {
        if let Effect::DeleteUnreported { name, .. } = effect {
            surplus.push(name);
        }
    }
    assert_eq!(surplus, [8, 24].map(name));
}

#[test]
fn a_slow_delivery_goes_on_unless_the_run_stops() {
    let mut bench = training();
    bench.said(0, 1, checkpointed(8));
    assert_eq!(bench.said(0, 1, checkpointed(16)), []);
    let stop_request = StopRequest::Stop;
    bench.say(assign(
        1,
        Work::Train(GroupSpec {
            stop_request,
            ..all()
        }),
    ));
    let expected = [
        deleted(16),
        Effect::CancelTransfer(Direction::Deliver),
        deleted(8),
        transfer(Direction::Deliver, 3, 17, 1),
    ];
    assert_eq!(bench.said(0, 1, checkpointed(17)), expected);
}

#[test]
fn an_interrupted_delivery_is_repeated_and_a_lost_one_is_told_to_its_trainer() {
    let mut bench = training();
    bench.said(0, 1, checkpointed(8));
    let reason = || "no room".to_owned();
    let effects = bench.give(Input::Transfer(
        2,
        TransferEvent::Interrupted { reason: reason() },
    ));
    let (step, told) = (Step(8), reason());
    assert_eq!(
        effects[0],
        news(1, 0, DeviceEvent::CheckpointFailed { step, reason: told })
    );
    assert_eq!(bench.tick(), [transfer(Direction::Deliver, 3, 8, 1)]);
    let effects = bench.give(Input::Transfer(3, TransferEvent::Failed { reason: reason() }));
    assert_eq!(acts(&effects), ["tell 0#1 lost 8"]);
}

#[test]
fn the_last_verified_checkpoint_waits_for_the_coordinator_and_travels_first() {
    let mut bench = training();
    bench.give(Input::Disconnected);
    let check = Some(PassedCheck {
        unchecked: [].into(),
        is_last: false,
    });
    bench.said(
        0,
        1,
        DeviceEvent::Stepped(StepReport {
            step: Step(10),
            check,
            ..StepReport::default()
        }),
    );

    let effects = [10, 20, 30].map(|step| bench.said(0, 1, checkpointed(step)));
    assert_eq!(effects.concat(), [deleted(20)]);

    assert!(
        bench
            .reconnect()
            .contains(&transfer(Direction::Deliver, 2, 10, 1))
    );
    let effects = bench.give(Input::Transfer(2, TransferEvent::Arrived));
    assert!(effects.contains(&transfer(Direction::Deliver, 3, 30, 1)));
}

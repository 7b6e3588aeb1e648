//! Restarts of the coordinator.

use super::*;
use crate::{RequestId, ResumeError};
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::status::{PhaseName, Status};

/// Returns the parts of a status that are journalled.
fn journalled(status: &Status) -> (Generation, Option<CheckpointReport>, u32, Option<u64>) {
    let total = status.progress.as_ref().map(|progress| progress.total_steps);
    (status.generation, status.checkpoint.clone(), status.world, total)
}

#[test]
fn a_reload_knows_what_was_journalled_and_the_next_generation_is_higher() {
    let mut before = Story::training(4);
    before.step();
    before.checkpoint();
    before.step();
    let disk = DiskState {
        found: vec![found(1)],
        ..DiskState::default()
    };
    let mut after = Story::resumed(4, before.journal.clone(), disk);
    assert_eq!(after.notices(), ["recovering", "run_continued"]);
    assert_eq!(
        journalled(&after.core.status()),
        journalled(&before.core.status())
    );
    assert_eq!(after.core.status().progress.unwrap().step, Step(1));
    // The trainers died with the coordinator: the daemons that attach have none.
    after.join(1, "a");
    assert_eq!(after.core.status().phase, PhaseName::Regrouping);
    after.hello(2, "b", 2);
    let effects = after.effects();
    assert!(
        effects.contains(&"persist ended".to_owned()),
        "no device kept a state: {effects:?}"
    );
    after.say(2, FromMachine::Ready(facts()));
    after.warm(2, 2);
    assert_eq!(after.core.status().generation, Generation(2));
    after.news_of(1, 1, 0, DeviceEvent::Stepped(report(2)));
    assert!(after.effects().is_empty());
}

#[test]
fn what_a_checkpoint_holds_counts_also_where_the_coordinator_was_killed_before_it_said_so() {
    let mut before = Story::training(4);
    before.step();
    before.checkpoint();
    assert_eq!(before.effects(), ["persist checkpoint 1", "persist committed 1"]);
    before.journal.pop();
    let disk = DiskState {
        found: vec![found(1)],
        ..DiskState::default()
    };
    let after = Story::resumed(4, before.journal, disk);
    assert_eq!(after.effects(), ["persist committed 1"]);
    assert_eq!(after.core.run_ledger().ledger.spans[0].generation, Generation(1));
}

#[test]
fn a_drain_that_ended_while_no_coordinator_ran_is_over_at_once() {
    let mut before = Story::training(4);
    before.step();
    before.checkpoint();
    let (request, command) = (RequestId(0), OperatorCommand::Pause);
    before.input(Input::Command { request, command });
    let disk = DiskState {
        found: vec![found(1)],
        ..DiskState::default()
    };
    let mut after = Story::resumed(4, before.journal, disk);
    for (stream, machine) in [(1, "a"), (2, "b")] {
        let trainers = [(DeviceIndex(0), Generation(1)), (DeviceIndex(1), Generation(1))];
        let trainers = trainers.into_iter().collect();
        let hello = hello(machine, 7, 2);
        after.say(stream, FromMachine::Hello(Hello { trainers, ..hello }));
        after.say(stream, FromMachine::Ready(facts()));
    }
    after.news_of_all(&DeviceEvent::Stopped { step: Step(1) });
    assert_eq!(after.core.status().phase, PhaseName::Paused);
}

#[test]
fn a_damaged_newest_checkpoint_gives_way_to_the_one_before() {
    let mut before = Story::training(4);
    before.step();
    before.checkpoint();
    before.step();
    before.checkpoint();
    let disk = DiskState {
        found: vec![found(1)],
        damaged: vec![(CheckpointName::new(Step(2)), "cut".into())],
        ..DiskState::default()
    };
    let after = Story::resumed(4, before.journal, disk);
    assert_eq!(after.effects(), ["persist dropped 2 Damaged", "set aside 2"]);
    assert_eq!(
        after.notices(),
        ["checkpoint_damaged", "recovering", "run_continued"]
    );
    assert_eq!(after.core.status().checkpoint, Some(checkpoint(1)));
}

#[test]
fn the_registry_follows_the_disk() {
    let mut before = Story::training(4);
    before.step();
    before.checkpoint();
    let disk = DiskState {
        found: vec![found(2), found(3), found(4)],
        ..DiskState::default()
    };
    let after = Story::resumed(4, before.journal, disk);
    assert_eq!(
        after.effects(),
        [
            "persist dropped 1 Missing",
            "persist checkpoint 2",
            "persist checkpoint 3",
            "persist checkpoint 4",
            "persist committed 4",
            "persist dropped 2 Superseded",
            "delete 2"
        ]
    );
    assert_eq!(after.core.status().progress.unwrap().step, Step(4));
}

#[test]
fn a_lost_journal_is_replaced_by_the_checkpoints_and_their_data_set_binds() {
    let disk = DiskState {
        found: vec![found(3)],
        ..DiskState::default()
    };
    let mut story = Story::resumed(4, vec![], disk);
    story.hello(1, "a", 4);
    let other = DatasetInfo {
        n_samples: 32,
        fingerprint: "f".into(),
    };
    story.say(1, FromMachine::Ready(other));
    assert!(
        story.effects()[0].contains("has 32 images and the run's checkpoints were made with 24"),
        "{:?}",
        story.effects()
    );
    story.hello(2, "b", 4);
    story.say(2, FromMachine::Ready(facts()));
    story.warm(2, 4);
    assert_eq!(
        story.effects()[2],
        "persist generation 1 from 3: b:0=0 b:1=1 b:2=2 b:3=3"
    );
}

#[test]
fn a_machine_that_returns_with_fewer_devices_is_not_asked_for_the_others() {
    let mut before = Story::training(1);
    before.step();
    let mut after = Story::resumed(1, before.journal, DiskState::default());
    after.hello(2, "b", 1);
    after.hello(1, "a", 1);
    assert!(
        after.phase_and_reason().starts_with("Gathering: 0 of 4 devices"),
        "{}",
        after.phase_and_reason()
    );
}

#[test]
fn a_stopped_run_is_not_looked_for() {
    let mut before = Story::training(4);
    before.input(Input::Stop);
    before.news_of_all(&DeviceEvent::Stopped { step: Step(0) });
    let after = Story::resumed(4, before.journal, DiskState::default());
    assert_eq!(after.notices(), ["run_continued"]);
}

#[test]
fn only_the_first_generation_waits_for_the_devices_to_begin_with() {
    let settings = CoreSettings {
        start_devices: 4,
        ..settings(1)
    };
    let mut story = Story::resumed_at(1_000, settings.clone(), vec![], DiskState::default());
    story.join(1, "a");
    story.wait(3_000, &[1]);
    assert_eq!(
        story.phase_and_reason(),
        "Gathering: 2 of 4 devices; waiting for 2 (the run begins with these if no other comes for 2 min 0 s, or after m2t begin)"
    );
    story.join(2, "b");
    story.meet();
    story.input(Input::Stop);
    story.news_of_all(&DeviceEvent::Stopped { step: Step(0) });
    let mut story = Story::resumed_at(9_000, settings, story.journal, DiskState::default());
    story.join(1, "a");
    story.wait(3_000, &[1]);
    assert_eq!(story.core.status().phase, PhaseName::Forming);
}

#[test]
fn another_world_is_refused_with_the_number_of_ranks_to_keep() {
    let journal = Story::training(4).journal;
    let mut other = settings(2);
    other.recipe.training.world = 2;
    let said = Core::new(other, journal).unwrap_err().to_string();
    assert!(said.contains("--world 4 on any number of devices"), "{said}");
}

#[test]
fn another_recipe_is_refused_by_its_keys() {
    let journal = Story::training(4).journal;
    let mut other = settings(4);
    other.recipe.training.lr256 = 1.5;
    other.recipe.run.keep_checkpoints = 9;
    let error = Core::new(other.clone(), journal.clone()).unwrap_err();
    let differences = vec![("lr256".to_owned(), "1.5".to_owned(), "0.05".to_owned())];
    assert_eq!(error, ResumeError::OtherRecipe { differences });
    other.recipe.training.lr256 = 0.05;
    Core::new(other, journal).unwrap();
}

#[test]
fn a_run_without_a_step_takes_another_recipe() {
    let mut story = Story::new(4);
    story.input(Input::Stop);
    let mut other = settings(4);
    other.recipe.training.lr256 = 1.5;
    let story = Story::resumed_at(1_000, other, story.journal, DiskState::default());
    assert_eq!(story.effects(), ["persist run test"]);
}

#[test]
fn a_finished_run_stays_finished() {
    let mut journal = Story::new(4).journal;
    journal.push(JournalRecord::Finished {
        step: Step(12),
        state_digest: "d12".into(),
    });
    let story = Story::resumed(4, journal, DiskState::default());
    assert_eq!(
        story.effects(),
        ["persist committed 12", "persist finished 12 d12", "exit Finished"]
    );
    assert_eq!(story.core.status().phase, PhaseName::Finished);
}

#[test]
fn a_run_whose_last_checkpoint_is_of_the_last_step_is_finished() {
    let disk = DiskState {
        found: vec![found(12)],
        ..DiskState::default()
    };
    let mut story = Story::resumed(4, vec![], disk);
    story.hello(1, "a", 4);
    story.say(1, FromMachine::Ready(facts()));
    assert_eq!(story.effects().last().unwrap(), "exit Finished");
}

//! Runs that have lost the checkpoints from which they could start.

use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::records::ledger::InitialWeights;

use super::*;
use crate::RequestId;

fn weights(sets: Option<Vec<String>>) -> InitialWeights {
    InitialWeights {
        source: "w.pth".into(),
        blake3: "b".into(),
        sets,
    }
}

/// Returns a run that found the checkpoint of `step` at its start, and has done one more.
fn given(step: u64, initial_weights: Option<InitialWeights>) -> Story {
    let disk = DiskState {
        found: vec![found(step)],
        metrics: Step(step),
        initial_weights,
        ..DiskState::default()
    };
    let mut story = Story::resumed(4, Vec::new(), disk);
    story.join(1, "a");
    story.join(2, "b");
    story.meet();
    story.step();
    story.checkpoint();
    story
}

/// Starts the coordinator of a stopped run again, with these checkpoints and no file that names weights.
fn restarted(mut journal: Vec<JournalRecord>, steps: &[u64]) -> Story {
    journal.push(JournalRecord::Ended);
    let disk = DiskState {
        found: steps.iter().map(|step| found(*step)).collect(),
        metrics: Step(steps.last().copied().unwrap_or(0)),
        ..DiskState::default()
    };
    Story::resumed(4, journal, disk)
}

fn newest_start(story: &Story) -> Option<&StateSource> {
    story.journal.iter().rev().find_map(|record| match record {
        JournalRecord::Generation { start_from, .. } => Some(start_from),
        _ => None,
    })
}

#[test]
fn a_warm_start_whose_checkpoints_are_all_set_aside_imports_its_weights_again() {
    let mut story = restarted(given(0, Some(weights(Some(vec![])))).journal, &[1]);
    story.join(1, "a");
    story.join(2, "b");
    story.meet();
    for (stream, device) in [(1, 0), (1, 1), (2, 0), (2, 1)] {
        let differing = StepReport {
            state_digest: Some(stream.to_string()),
            ..report(2)
        };
        story.news(stream, device, DeviceEvent::Stepped(differing));
    }
    let (request, command) = (RequestId(0), OperatorCommand::Resume);
    story.input(Input::Command { request, command });
    assert!(story.effects().contains(&"import w.pth".to_owned()));
    story.warm(1, 2);
    story.warm(2, 2);
    assert_eq!(story.core.status().generation, Generation(2));
    story.input(Input::WeightsImported(Ok(checkpoint(0))));
    assert_eq!(
        newest_start(&story),
        Some(&StateSource::Checkpoint(checkpoint(0).name))
    );
}

#[test]
fn a_warm_start_ends_if_its_weights_cannot_be_imported_again() {
    let mut story = restarted(given(0, Some(weights(Some(vec![])))).journal, &[]);
    story.input(Input::WeightsImported(Err("w.pth has changed".into())));
    assert_eq!(story.effects(), ["exit Refused"]);
    assert!(
        story
            .phase_and_reason()
            .contains("imported again: w.pth has changed")
    );
}

#[test]
fn an_imported_run_without_checkpoints_ends_whether_or_not_a_file_names_its_weights() {
    for (step, initial_weights) in [(0, Some(weights(None))), (0, None), (3, None)] {
        let story = restarted(given(step, initial_weights).journal, &[]);
        assert_eq!(story.effects().last().unwrap(), "exit Refused");
        assert!(story.phase_and_reason().contains("m2t import"));
    }
}

#[test]
fn a_run_from_random_weights_does_not_start_again_from_those_of_another_run() {
    let mut before = Story::training(4);
    before.step();
    before.checkpoint();

    let mut story = restarted(before.journal, &[0]);
    story.join(1, "a");
    story.join(2, "b");
    assert_eq!(story.core.status().generation, Generation(2));
    assert_eq!(newest_start(&story), Some(&StateSource::Initial));
}

#[test]
fn the_checkpoint_of_step_0_counts_if_the_run_may_have_begun_with_it_or_has_no_step() {
    // Earlier releases rebuilt a journal without a record of the run's weights.
    let mut rebuilt = Story::training(4);
    rebuilt.step();
    rebuilt.checkpoint();
    rebuilt
        .journal
        .retain(|record| !matches!(record, JournalRecord::Roster(_) | JournalRecord::Checkpoint(_)));

    for before in [given(0, None), rebuilt, Story::training(4)] {
        let mut story = restarted(before.journal, &[0]);
        story.join(1, "a");
        story.join(2, "b");
        assert_eq!(story.core.status().generation, Generation(2));
        assert_eq!(
            newest_start(&story),
            Some(&StateSource::Checkpoint(checkpoint(0).name))
        );
    }
}

#[test]
fn a_run_that_was_given_a_checkpoint_after_its_first_generation_never_draws_weights_again() {
    let mut before = restarted(Story::training(4).journal, &[0]);
    before.join(1, "a");
    before.join(2, "b");
    before.meet();
    before.step();
    before.checkpoint();

    let ledger = before.core.run_ledger();
    assert_eq!(ledger.random_init, Some(false));
    assert_eq!(
        ledger.states.last(),
        Some(&(checkpoint(1).name, checkpoint(1).state_digest))
    );

    let story = restarted(before.journal, &[]);
    assert_eq!(story.effects().last().unwrap(), "exit Refused");
    assert!(story.phase_and_reason().contains("m2t import"));
}

#[test]
fn an_extended_run_never_repeats_steps_of_its_first_schedule() {
    let mut before = Story::training(4);
    for _ in 0..2 {
        before.step();
        before.checkpoint();
    }
    let (from, recipe) = (Step(2), Box::new(recipe()));
    before.journal.push(JournalRecord::Extended {
        is_timed: false,
        from,
        recipe,
    });
    for left in [&[][..], &[1]] {
        let story = restarted(before.journal.clone(), left);
        assert_eq!(story.effects().last().unwrap(), "exit Refused");
        assert!(story.phase_and_reason().contains("extended at step 2"));
    }
    let mut story = restarted(before.journal, &[1, 2]);
    story.join(1, "a");
    story.join(2, "b");
    assert_eq!(
        newest_start(&story),
        Some(&StateSource::Checkpoint(checkpoint(2).name))
    );
}

#[test]
fn a_generation_that_was_rebuilt_from_the_ledger_starts_from_the_given_weights() {
    let disk = DiskState {
        found: vec![found(0)],
        initial_weights: Some(weights(Some(vec![]))),
        ..DiskState::default()
    };
    let story = Story::resumed(4, Story::training(4).journal, disk);
    let start_from = &story.core.phase.group().unwrap().start_from;
    assert_eq!(*start_from, StateSource::Checkpoint(checkpoint(0).name));
}

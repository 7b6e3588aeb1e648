//! Checkpoints that are damaged after their verification.

use m2t_common::protocol::status::PhaseName;

use super::*;

/// Returns a generation that starts from the checkpoint of step 2. One failure sets a machine aside.
fn forming() -> Story {
    let mut settings = settings(4);
    settings.recipe.run.restarts = 0;
    let disk = DiskState {
        found: vec![found(1), found(2)],
        metrics: Step(2),
        ..DiskState::default()
    };
    let mut story = Story::resumed_at(1_000, settings, Vec::new(), disk);
    story.join(1, "a");
    story.join(2, "b");
    story
}

fn broken(step: u64) -> Input {
    Input::CheckpointBroken {
        name: checkpoint(step).name,
        problem: "a bit differs".into(),
    }
}

#[test]
fn a_damaged_checkpoint_is_blamed_for_early_and_late_failures_and_the_one_before_is_verified() {
    let mut story = forming();
    story.fail(1, 0, "cannot load");
    assert_eq!(story.effects()[0], "verify 2");
    story.fail(1, 1, "cannot load");
    story.input(broken(2));
    assert_eq!(
        story.effects(),
        ["persist dropped 2 Damaged", "set aside 2", "verify 1"]
    );
    story.fail(2, 0, "cannot load");
    story.fail(2, 1, "cannot load");
    story.warm(1, 2);
    story.warm(2, 2);
    assert!(story.core.journal.set_aside.is_empty());
    story.input(Input::CheckpointVerified(checkpoint(1)));
    assert_eq!(
        story.core.journal.start_from,
        Some(StateSource::Checkpoint(checkpoint(1).name))
    );
}

#[test]
fn the_machine_is_blamed_if_the_checkpoint_is_whole_or_its_folder_is_away() {
    let away = Input::FolderUnreadable {
        name: checkpoint(2).name,
        problem: "not mounted".into(),
    };
    for verdict in [Input::CheckpointVerified(checkpoint(2)), away] {
        let mut story = forming();
        story.fail(1, 0, "cannot load");
        story.input(verdict);
        assert_eq!(story.effects()[0], "persist set aside a");
        assert_eq!(story.core.status().checkpoint, Some(checkpoint(2)));
    }
}

#[test]
fn a_checkpoint_that_is_verified_late_is_not_deleted_for_a_newer_one_that_is_damaged_by_then() {
    let mut story = Story::training(4);
    story.core.settings.recipe.run.keep_checkpoints = 1;
    story.step();
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(1)));
    story.step();
    story.checkpoint();
    story.input(Input::CheckpointVerified(checkpoint(1)));
    assert_eq!(story.effects(), ["persist checkpoint 1", "verify 2"]);
    story.input(broken(2));
    assert_eq!(story.core.status().checkpoint, Some(checkpoint(1)));
}

#[test]
fn a_run_does_not_finish_with_a_last_checkpoint_that_is_damaged() {
    let mut story = Story::training(4);
    (0..12).for_each(|_| story.step());
    story.news(1, 0, DeviceEvent::Checkpointed(checkpoint(12)));
    story.news_of_all(&DeviceEvent::Finished {
        step: Step(12),
        state_digest: "d12".into(),
    });
    story.input(broken(12));
    assert_eq!(story.core.status().phase, PhaseName::Gathering);
}

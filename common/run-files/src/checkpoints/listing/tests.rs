//! Tests of which checkpoint a run's folder means when others were copied into it.

use std::fs;

use m2t_common::protocol::manifest::Origin;
use m2t_common::protocol::placement::Placement;
use m2t_common::protocol::report::{CheckpointCost, CheckpointReport};
use m2t_common::records::journal::JournalRecord;
use m2t_common::records::ledger::{LEDGER_FILE, RunLedger};
use m2t_common::{Generation, Recipe, Step};

use super::*;
use crate::checkpoints::tests::write;
use crate::checkpoints::{find, read_manifest};
use crate::{RECIPE, checkpoint_recipe};

/// A stopped run with the checkpoints of steps 1 and 2.
struct Run {
    folder: tempfile::TempDir,
    checkpoints: CheckpointFolder,
    ledger: RunLedger,
    recipe: Recipe,
}

impl Run {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        let checkpoints = CheckpointFolder::of(folder.path());
        write(&checkpoints, 1);
        let last = write(&checkpoints, 2);

        let mut ledger = RunLedger {
            n_samples: last.n_samples,
            fingerprint: "cats".to_owned(),
            ..RunLedger::default()
        };
        ledger
            .ledger
            .extend(Generation(1), &Placement::default(), last.step);

        let run = Self {
            folder,
            checkpoints,
            ledger,
            recipe: last.recipe,
        };
        run.put(PROBE, "own");
        run.save();
        run
    }

    fn save(&self) {
        self.put(RECIPE, &serde_json::to_string(&self.recipe).unwrap());
        self.put(LEDGER_FILE, &serde_json::to_string(&self.ledger).unwrap());
    }

    fn put(&self, name: &str, text: &str) {
        fs::write(self.folder.path().join(name), text).unwrap();
    }

    fn add(&self, step: u64, change: fn(&mut Manifest)) {
        let mut manifest = write(&self.checkpoints, step);
        change(&mut manifest);
        manifest.recipe_digest = manifest.recipe.digest();
        self.checkpoints.replace_manifest(&manifest).unwrap();
    }

    fn journal(&self, record: &JournalRecord) {
        let state = self.folder.path().join(STATE);
        fs::create_dir(&state).unwrap();
        let database = redb::Database::create(state.join(JOURNAL)).unwrap();

        let json = serde_json::to_vec(record).unwrap();
        let write = database.begin_write().unwrap();
        write
            .open_table(journal::RECORDS)
            .unwrap()
            .insert(0, &json[..])
            .unwrap();
        write.commit().unwrap();
    }

    fn newest(&self) -> u64 {
        let found = find(self.folder.path());
        assert_eq!(found, find(self.checkpoints.folder()));
        read_manifest(&found).unwrap().step.0
    }
}

fn set_origin(manifest: &mut Manifest, run: &str, data: &str) {
    manifest.origin = Some(Origin {
        run: run.to_owned(),
        generation: Generation(1),
        data: data.to_owned(),
        last_step: None,
    });
}

#[test]
fn a_checkpoint_of_other_data_or_another_recipe_is_used_only_by_its_path() {
    let changes: [fn(&mut Manifest); 3] = [
        |manifest| set_origin(manifest, "other", "dogs"),
        |manifest| manifest.n_samples += 1,
        |manifest| manifest.recipe.training.lr256 *= 2.0,
    ];
    for change in changes {
        let run = Run::new();
        run.add(3, change);
        let own = CheckpointName::new(Step(2));
        run.checkpoints
            .delete_if_superseded(std::slice::from_ref(&own))
            .unwrap();

        assert_eq!(run.newest(), 2);
        assert_eq!(checkpoint_recipe(run.folder.path()), Some(run.recipe));

        let named = run.checkpoints.path(&CheckpointName::new(Step(3)));
        assert_eq!(find(&named), named);
    }
}

#[test]
fn a_checkpoint_may_be_ahead_of_the_ledger_until_the_run_has_finished() {
    let run = Run::new();
    for step in [2, 3] {
        run.add(step, |manifest| set_origin(manifest, "before a restore", "cats"));
    }
    assert_eq!(run.newest(), 3);

    run.put(SEAL, "");
    assert_eq!(run.newest(), 2);
}

#[test]
fn a_later_checkpoint_of_a_twin_run_is_foreign_before_the_run_has_finished() {
    let run = Run::new();
    run.add(3, |manifest| set_origin(manifest, "own", "cats"));
    run.add(4, |manifest| set_origin(manifest, "other", "cats"));
    assert_eq!(run.newest(), 3);
}

#[test]
fn the_ledger_rejects_a_twin_run_but_not_a_repeated_step() {
    let mut run = Run::new();
    run.add(1, |manifest| set_origin(manifest, "before a restore", "cats"));
    run.add(2, |manifest| set_origin(manifest, "other", "cats"));

    let first = CheckpointName::new(Step(1));
    let digest = run.checkpoints.manifest(&first).unwrap().state_digest;
    run.ledger.states.push((first, digest));
    run.save();
    assert_eq!(run.newest(), 1);

    run.ledger
        .states
        .push((CheckpointName::new(Step(2)), "undone".to_owned()));
    run.save();
    run.add(2, |manifest| set_origin(manifest, "own", "cats"));
    assert_eq!(run.newest(), 2);
}

#[test]
fn a_run_without_checkpoints_takes_no_recipe_from_a_foreign_one() {
    let run = Run::new();
    for step in [1, 2] {
        run.add(step, |manifest| set_origin(manifest, "other", "dogs"));
    }
    assert_eq!(checkpoint_recipe(run.folder.path()), None);
}

#[test]
fn the_journal_tells_two_runs_of_one_recipe_apart() {
    let run = Run::new();
    run.journal(&JournalRecord::Checkpoint(CheckpointReport {
        name: CheckpointName::new(Step(2)),
        step: Step(2),
        state_digest: "computed".to_owned(),
        is_fallback: false,
        cost: CheckpointCost::default(),
    }));

    run.add(2, |manifest| set_origin(manifest, "other", "cats"));
    assert_eq!(run.newest(), 1);

    run.add(2, |manifest| manifest.state_digest = "computed".to_owned());
    assert_eq!(run.newest(), 2);

    run.add(2, |manifest| set_origin(manifest, "own", "cats"));
    assert_eq!(run.newest(), 1, "a copy of the folder has the same ID");
}

#[test]
fn checkpoints_from_before_an_extension_and_initial_weights_are_the_runs_own() {
    let mut run = Run::new();
    run.add(0, |manifest| set_origin(manifest, "other", "dogs"));
    run.recipe.training.lr256 *= 2.0;
    run.ledger.extended.push(Step(2));
    run.save();

    assert_eq!(run.checkpoints.list().unwrap().own().len(), 3);
}

#[test]
fn a_checkpoint_of_another_run_does_not_stand_in_for_lost_ones() {
    let changes: [fn(&mut Manifest); 2] = [
        |manifest| set_origin(manifest, "other", "dogs"),
        |manifest| {
            set_origin(manifest, "other", "cats");
            manifest.recipe.training.lr256 *= 2.0;
        },
    ];
    for change in changes {
        let run = Run::new();
        fs::remove_dir_all(run.checkpoints.folder()).unwrap();
        run.add(3, change);
        assert_eq!(find(run.folder.path()), run.folder.path());
    }
}

#[test]
fn an_edited_or_damaged_record_leaves_the_run_usable() {
    let mut run = Run::new();
    let trained = run.recipe.clone();
    run.recipe.training.lr256 *= 2.0;
    run.save();
    assert_eq!(run.newest(), 2);
    assert_eq!(checkpoint_recipe(run.folder.path()), Some(trained));

    for name in [RECIPE, LEDGER_FILE, SEAL] {
        run.put(name, "{");
    }
    assert_eq!(run.checkpoints.list().unwrap().own().len(), 2);
}

//! Opens runs whose journals tell how the last coordinator ended.

use clap::Parser;
use m2t_common::protocol::machine::{DatasetInfo, StateSource};
use m2t_common::protocol::manifest::{CheckpointName, FORMAT, Manifest, STATE_FILE};
use m2t_common::records::COORDINATOR_FILE;
use m2t_common::records::journal::{JournalState, RosterChange};
use m2t_common::records::ledger::{LEDGER_FILE, Ledger, RunLedger};
use m2t_common::{Generation, Placement, Step};
use m2t_run_files::checkpoints::CheckpointFolder;
use serde_json::json;
use tempfile::TempDir;

use super::*;

fn args(output: &Path, more: &[&str]) -> Args {
    let typed = "m2t-coordinator --experiment 8x_v100_100e --insecure --output";
    let typed = typed.split(' ').chain([output.to_str().unwrap()]);
    Args::parse_from(typed.chain(more.iter().copied()))
}

/// Prepares a run whose recipe needs no survey.
fn open(args: &Args) -> anyhow::Result<OpenedRun> {
    match prepare(args, None)? {
        PreparedRun::Opened(opened) => Ok(*opened),
        PreparedRun::Undecided(_) => anyhow::bail!("the recipe is not decided yet"),
    }
}

fn recipe_of(args: &Args) -> Recipe {
    RecipeOrigin::of(args).unwrap().provisional().clone()
}

/// Returns the output folder of a run whose first generation formed, followed by `more`.
fn begun(more: &[JournalRecord]) -> TempDir {
    let output = tempfile::tempdir().unwrap();
    let (mut journal, _) = RedbJournal::open(&output.path().join("state")).unwrap();
    let records = [
        JournalRecord::Run {
            recipe: Box::new(recipe_of(&args(output.path(), &[]))),
        },
        JournalRecord::Data(DatasetInfo {
            n_samples: 1_281_167,
            fingerprint: "f00".to_owned(),
        }),
        JournalRecord::Generation {
            generation: Generation(1),
            placement: Placement::default(),
            start_from: StateSource::Initial,
            last_step: None,
            reopens: false,
        },
    ];
    journal.append(&records).unwrap();
    journal.append(more).unwrap();
    output
}

#[test]
fn a_corrected_recipe_is_refused_only_after_a_step() {
    let corrected = ["--set", "lr256=0.01"];
    let output = begun(&[]);
    open(&args(output.path(), &corrected)).unwrap();
    let output = begun(&[JournalRecord::Committed { upto: Step(1) }]);
    let error = open(&args(output.path(), &corrected)).err().unwrap();
    assert!(
        error.to_string().contains("lr256 (now 0.01, was 0.05)"),
        "{error}"
    );
}

#[test]
fn an_extended_run_is_no_longer_announced_as_finished() {
    let output = begun(&[
        JournalRecord::Committed { upto: Step(125_100) },
        JournalRecord::Finished {
            step: Step(125_100),
            state_digest: "d".to_owned(),
        },
    ]);
    write_checkpoint(output.path(), Step(125_100));
    let announced = output.path().join("coordinator.json");
    let finished = open(&args(output.path(), &[])).unwrap();
    finished.finished_message().unwrap();
    drop(finished);
    assert!(announced.exists());
    open(&args(output.path(), &["--extend", "--set", "epochs=200"])).unwrap();
    assert!(!announced.exists());
}

/// Writes what a coordinator leaves in the output folder of a run that it finished at `step`.
fn leave_finished(output: &Path, step: Step) {
    let write = |name: &str, content: serde_json::Value| {
        let path = output.join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(path, content.to_string()).unwrap();
    };
    let recipe = recipe_of(&args(output, &[]));
    let mut ledger = Ledger::default();
    ledger.extend(Generation(1), &Placement::default(), step);
    let ledger = RunLedger {
        n_samples: 1_281_167,
        fingerprint: "f00".to_owned(),
        ledger,
        ..RunLedger::default()
    };
    write("recipe.json", json!(recipe));
    write(LEDGER_FILE, json!(ledger));
    write(COORDINATOR_FILE, json!(CoordinatorFile::Finished));
    write_checkpoint(output, step);
}

fn write_checkpoint(output: &Path, step: Step) {
    let recipe = recipe_of(&args(output, &[]));
    let manifest = Manifest {
        format: FORMAT,
        step,
        n_samples: 1_281_167,
        recipe_digest: recipe.digest(),
        recipe: recipe.clone(),
        state_digest: "d".to_owned(),
        files: vec![m2t_common::protocol::manifest::FileEntry {
            name: STATE_FILE.to_owned(),
            size: 0,
            blake3: blake3::hash(&[]).to_hex().to_string(),
        }],
        network_digests: None,
        measures: std::collections::BTreeMap::new(),
        chain: None,
        origin: None,
    };
    let draft = CheckpointFolder::of(output).draft("test").unwrap();
    std::fs::write(draft.path().join(STATE_FILE), []).unwrap();
    draft.commit(&manifest).unwrap();
}

#[test]
fn a_finished_run_without_its_journal_is_still_finished_and_can_be_extended() {
    let output = tempfile::tempdir().unwrap();
    let end = Step(125_100);
    leave_finished(output.path(), end);
    let finished = open(&args(output.path(), &[])).unwrap();
    assert_eq!(finished.core.finished(), Some((end, "d")));
    drop(finished);
    let extended = open(&args(output.path(), &["--extend", "--set", "epochs=200"])).unwrap();
    assert_eq!(extended.core.run_ledger().extended, [end]);
    let ledger = json!(extended.core.run_ledger()).to_string();
    drop(extended);

    std::fs::remove_dir_all(output.path().join("state")).unwrap();
    std::fs::write(output.path().join(LEDGER_FILE), ledger).unwrap();
    let reopened = open(&args(output.path(), &["--set", "epochs=200"])).unwrap();
    assert_eq!(reopened.core.run_ledger().extended, [end]);
    assert_eq!(reopened.core.finished(), None);
}

/// Returns the folder of a run that did one step after generations from `starts`, and then lost its journal.
fn without_journal(starts: &[StateSource], change: impl FnOnce(&mut RunLedger)) -> TempDir {
    let mut journal = JournalState::of(&[JournalRecord::Roster(RosterChange::Attached {
        machine: "a".parse().unwrap(),
        n_devices: 1,
    })]);
    for start in starts {
        journal.apply(&JournalRecord::Generation {
            generation: journal.generation.next(),
            placement: Placement::default(),
            start_from: start.clone(),
            last_step: None,
            reopens: false,
        });
    }
    journal.apply(&JournalRecord::Committed { upto: Step(1) });

    let mut ledger = journal.run_ledger();
    change(&mut ledger);

    let output = tempfile::tempdir().unwrap();
    let recipe = recipe_of(&args(output.path(), &[]));
    std::fs::write(output.path().join("recipe.json"), json!(recipe).to_string()).unwrap();
    std::fs::write(output.path().join(LEDGER_FILE), json!(ledger).to_string()).unwrap();
    output
}

/// Copies a checkpoint into the folder. Returns whether it counts before and after the journal is rebuilt.
fn counts_copy(output: &TempDir, step: Step) -> [bool; 2] {
    write_checkpoint(output.path(), step);
    let counts = || {
        !CheckpointFolder::of(output.path())
            .list()
            .unwrap()
            .own()
            .is_empty()
    };

    let before = counts();
    open(&args(output.path(), &[])).unwrap();
    [before, counts()]
}

#[test]
fn a_run_from_random_weights_takes_no_checkpoint_of_step_0_after_a_lost_journal() {
    let output = without_journal(&[StateSource::Initial], |_| {});
    assert_eq!(counts_copy(&output, Step(0)), [false; 2]);
}

#[test]
fn a_checkpoint_of_step_0_that_the_run_may_have_begun_with_outlasts_the_journal() {
    let given = StateSource::Checkpoint(CheckpointName::new(Step(0)));
    let given_late = without_journal(&[StateSource::Initial, given], |_| {});
    assert_eq!(counts_copy(&given_late, Step(0)), [true; 2]);

    let of_earlier_release = without_journal(&[StateSource::Initial], |ledger| ledger.random_init = None);
    assert_eq!(counts_copy(&of_earlier_release, Step(0)), [true; 2]);
}

#[test]
fn a_run_from_a_copied_checkpoint_of_step_0_draws_no_weights_after_a_lost_journal() {
    let given = StateSource::Checkpoint(CheckpointName::new(Step(0)));
    let output = without_journal(&[given], |ledger| ledger.random_init = Some(false));

    let rebuilt = JournalState::of(&missing_records(&[], output.path()));
    assert_eq!(rebuilt.state_on_disk(), None);
    assert_eq!(rebuilt.run_ledger().random_init, Some(false));
    assert_eq!(counts_copy(&output, Step(0)), [true; 2]);
}

#[test]
fn a_replaced_checkpoint_does_not_count_after_a_lost_journal() {
    for step in [Step(0), Step(1)] {
        for (digest, is_own) in [("d", true), ("other", false)] {
            let given = StateSource::Checkpoint(CheckpointName::new(Step(0)));
            let output = without_journal(&[given], |ledger| {
                ledger.states = vec![(CheckpointName::new(step), digest.to_owned())];
            });
            let rebuilt = JournalState::of(&missing_records(&[], output.path()));
            assert!(
                rebuilt.known_names().is_empty(),
                "a mirror would take it for dropped"
            );
            assert_eq!(counts_copy(&output, step), [is_own; 2], "{step} {digest}");
        }
    }
}

#[test]
fn a_finished_run_without_its_journal_does_not_take_a_copied_checkpoint_for_its_result() {
    let output = without_journal(&[StateSource::Initial], |ledger| {
        ledger.states = vec![(CheckpointName::new(Step(1)), "own".to_owned())];
    });
    let announcement = json!(CoordinatorFile::Finished).to_string();
    std::fs::write(output.path().join(COORDINATOR_FILE), announcement).unwrap();
    write_checkpoint(output.path(), Step(1));

    let rebuilt = JournalState::of(&missing_records(&[], output.path()));
    assert_eq!(rebuilt.finished, Some((Step(1), "own".to_owned())));
}

//! Opens runs whose journals tell how the last coordinator ended.

use clap::Parser;
use m2t_common::protocol::machine::{DatasetInfo, StateSource};
use m2t_common::protocol::manifest::{FORMAT, Manifest, STATE_FILE};
use m2t_common::records::coordinator_file::COORDINATOR_FILE;
use m2t_common::records::ledger::{LEDGER_FILE, Ledger, RunLedger};
use m2t_common::{Generation, Placement};
use m2t_run_files::checkpoints::CheckpointFolder;
use serde_json::json;
use tempfile::TempDir;

use super::*;

fn args(output: &Path, more: &[&str]) -> Args {
    let typed = "m2t-coordinator --experiment 8x_v100_100e --insecure --output";
    let typed = typed.split(' ').chain([output.to_str().unwrap()]);
    Args::parse_from(typed.chain(more.iter().copied()))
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

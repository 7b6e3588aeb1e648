//! What becomes of a savepoint after a crash, and when nothing is refused.

use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_run_files::{METRICS, RECIPE};

use super::*;

/// Returns a run that had one step at its savepoint, and has two now.
fn changed_run() -> (tempfile::TempDir, LockedFolder, Savepoint) {
    let folder = tempfile::tempdir().unwrap();
    let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[], None).unwrap();
    fs::write(folder.path().join(RECIPE), serde_json::to_vec(&recipe).unwrap()).unwrap();
    fs::write(folder.path().join(METRICS), "1").unwrap();

    let locked = LockedFolder::take(folder.path()).unwrap();
    let savepoint = savepoint_of(&locked);
    for name in [METRICS, "notes.txt"] {
        fs::write(folder.path().join(name), "1 2").unwrap();
    }
    (folder, locked, savepoint)
}

fn savepoint_of(locked: &LockedFolder) -> Savepoint {
    let savepoint = Savepoint::default();
    savepoint
        .take(locked, &locked.path.join(STATE), Way::Resume)
        .unwrap();
    savepoint
}

fn assert_has_steps(folder: &Path, steps: &str) {
    assert_eq!(fs::read_to_string(folder.join(METRICS)).unwrap(), steps);
    assert!(folder.join("notes.txt").exists());
    assert!(!folder.join(SAVED).exists() && !folder.join(RESTORING).exists());
}

#[test]
fn a_released_savepoint_restores_nothing() {
    let (folder, _, savepoint) = changed_run();
    savepoint.release();
    savepoint.restore();
    assert_has_steps(folder.path(), "1 2");
}

#[test]
fn the_savepoint_of_a_killed_coordinator_is_never_restored() {
    let (folder, locked, _killed) = changed_run();
    savepoint_of(&locked).restore();
    assert_has_steps(folder.path(), "1 2");
}

#[test]
fn the_next_coordinator_completes_an_interrupted_restore() {
    let (folder, locked, _killed) = changed_run();
    fs::rename(folder.path().join(SAVED), folder.path().join(RESTORING)).unwrap();
    savepoint_of(&locked).release();
    assert_has_steps(folder.path(), "1");
}

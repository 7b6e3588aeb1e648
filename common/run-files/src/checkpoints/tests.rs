//! Tests of drafts, of the newest checkpoint, and of checkpoints in pieces.

use std::io::ErrorKind;

use m2t_common::Step;
use m2t_common::protocol::manifest::{FORMAT, FileEntry};
use m2t_common::recipe::resolve::{RecipeSource, resolve};

use super::*;
use crate::seal::Seal;

fn state(step: u64) -> Vec<u8> {
    (0..2 * PIECE_BYTES as u64 + 7)
        .map(|i| (i * step % 251) as u8)
        .collect()
}

pub(super) fn write(checkpoints: &CheckpointFolder, step: u64) -> Manifest {
    let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[], None).unwrap();
    let draft = checkpoints.draft("test").unwrap();
    fs::write(draft.path().join(STATE_FILE), state(step)).unwrap();
    let manifest = Manifest {
        format: FORMAT,
        step: Step(step),
        n_samples: 9,
        recipe_digest: recipe.digest(),
        recipe,
        state_digest: "d".to_owned(),
        files: vec![FileEntry {
            name: STATE_FILE.to_owned(),
            size: state(step).len() as u64,
            blake3: blake3::hash(&state(step)).to_hex().to_string(),
        }],
        network_digests: None,
        measures: std::collections::BTreeMap::new(),
        chain: None,
        origin: None,
    };
    draft.commit(&manifest).unwrap();
    manifest
}

#[test]
fn the_newest_checkpoint_is_the_newest_that_verifies() {
    let run = tempfile::tempdir().unwrap();
    let checkpoints = CheckpointFolder::of(run.path());
    let path = |step| checkpoints.path(&CheckpointName::new(Step(step)));
    assert_eq!(find(run.path()), run.path());
    for step in 1..=3 {
        write(&checkpoints, step);
    }
    assert_eq!(find(run.path()), path(3));
    fs::remove_file(path(3).join(MANIFEST_FILE)).unwrap();
    assert_eq!(find(run.path()), path(2));
    fs::write(path(2).join(STATE_FILE), state(5)).unwrap();
    assert_eq!(find(checkpoints.folder()), path(1));
    assert_eq!(find(&path(2)), path(2), "one that is named is never replaced");
    fs::write(path(1).join(STATE_FILE), "").unwrap();
    assert_eq!(find(run.path()), path(3));
    assert_eq!(run_of(&path(3)), Some(run.path()));
}

#[test]
fn a_checkpoint_arrives_whole_or_leaves_nothing() {
    let scratch = tempfile::tempdir().unwrap();
    let [from, to] = ["from", "to"].map(|name| CheckpointFolder::at(&scratch.path().join(name)));
    let manifest = write(&from, 4);
    let name = CheckpointName::new(Step(4));
    let opened = Pieces::open(&from.path(&name), &manifest).unwrap();
    from.delete(&name).unwrap();
    let pieces: Vec<Vec<u8>> = opened.map(Result::unwrap).collect();
    assert_eq!(pieces.concat(), state(4));

    let flipped = [&pieces[1], &pieces[0], &pieces[2]];
    let longer = [&pieces[0], &pieces[1], &pieces[1]];
    for (sent, kind) in [
        (&flipped[..], ErrorKind::InvalidData),
        (&longer[..], ErrorKind::InvalidData),
        (&longer[..2], ErrorKind::UnexpectedEof),
    ] {
        let draft = to.draft("incoming").unwrap();
        assert_eq!(draft.receive(&manifest, sent.iter()).unwrap_err().kind(), kind);
        assert!(fs::metadata(draft.path().join(STATE_FILE)).unwrap().len() <= manifest.files[0].size);
        drop(draft);
        assert_eq!(fs::read_dir(to.folder()).unwrap().count(), 0);
    }
    let draft = to.draft("incoming").unwrap();
    draft.receive(&manifest, pieces.iter()).unwrap();
    draft.commit(&manifest).unwrap();
    assert_eq!(to.whole(&name, VerifyDepth::Bytes).unwrap(), manifest);
}

#[test]
fn a_checkpoint_is_not_deleted_in_favour_of_a_damaged_one() {
    let output = tempfile::tempdir().unwrap();
    let checkpoints = CheckpointFolder::of(output.path());
    let [older, newer] = [1, 2].map(|step| CheckpointName::new(write(&checkpoints, step).step));
    fs::write(checkpoints.path(&newer).join(STATE_FILE), state(3)).unwrap();
    checkpoints
        .delete_if_superseded(std::slice::from_ref(&older))
        .unwrap();
    assert_eq!(checkpoints.list_by_ledger().unwrap().of_any_owner().len(), 2);
    write(&checkpoints, 2);
    checkpoints
        .delete_if_superseded(std::slice::from_ref(&older))
        .unwrap();
    assert_eq!(checkpoints.list_by_ledger().unwrap().of_any_owner(), [newer]);
}

#[test]
fn a_late_deletion_spares_the_checkpoints_of_a_sealed_run() {
    let output = tempfile::tempdir().unwrap();
    let checkpoints = CheckpointFolder::of(output.path());
    let [older, _] = [1, 2].map(|step| CheckpointName::new(write(&checkpoints, step).step));
    let seal = Seal::compute(output.path()).unwrap();
    fs::write(output.path().join(crate::SEAL), &seal.0).unwrap();

    checkpoints.delete_if_superseded(&[older]).unwrap();
    assert_eq!(seal.difference(&Seal::compute(output.path()).unwrap()), None);
}

#[test]
fn a_users_file_outlives_the_checkpoint_in_whose_folder_it_lies() {
    let run = tempfile::tempdir().unwrap();
    let checkpoints = CheckpointFolder::of(run.path());
    let names = [1, 2].map(|step| CheckpointName::new(write(&checkpoints, step).step));
    fs::write(checkpoints.path(&names[0]).join("encoder.pth"), "mine").unwrap();
    for name in &names {
        checkpoints.delete(name).unwrap();
    }
    let kept = checkpoints.folder().join("step-000000001.kept");
    assert_eq!(fs::read(kept.join("encoder.pth")).unwrap(), b"mine");
    assert_eq!(fs::read_dir(kept).unwrap().count(), 1);
    assert_eq!(fs::read_dir(checkpoints.folder()).unwrap().count(), 1);
}

//! Copies a mirror's run into an output folder that has none. Every byte is verified.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use anyhow::Context;
use m2t_bucket::{Bucket, BucketError};
use m2t_common::manifest::{CheckpointName, MANIFEST_FILE, Manifest, STATE_FILE};
use m2t_common::{UsageError, refuse, usage};
use m2t_coordinator_core::JournalRecord;
use m2t_run_files::checkpoints::{CheckpointFolder, VerifyDepth, verify};
use m2t_run_files::{RECIPE, if_found, is_record, journal};

use super::head::{JOURNAL, Snapshot, in_checkpoint, segment};
use super::upload::hash;
use super::{refusal, retried};
use crate::journal::{Journal, RedbJournal};
use crate::output::{failed, replace};

/// Marks a folder that has only a part of the run.
const RESTORING: &str = ".restoring";
/// Has the digest of the snapshot that was restored.
const RESTORED: &str = ".restored";

pub(super) fn has_run(output: &Path) -> bool {
    let has_checkpoints = CheckpointFolder::of(output)
        .names()
        .is_ok_and(|names| !names.is_empty());
    (output.join(RECIPE).exists() || has_checkpoints) && !output.join(RESTORING).exists()
}

pub(super) fn is_copy_of(output: &Path, snapshot: &Snapshot) -> bool {
    fs::read_to_string(output.join(RESTORED)).is_ok_and(|digest| digest == snapshot.digest())
}

/// Refuses a folder whose restoration was interrupted.
pub(crate) fn require_whole(output: &Path) -> Result<(), UsageError> {
    if output.join(RESTORING).exists() {
        refuse!(
            "{} has only a part of a mirrored run; give its --mirror to complete it",
            output.display()
        );
    }
    Ok(())
}

pub(super) fn restore(
    bucket: &Bucket,
    snapshot: &Snapshot,
    output: &Path,
    state: &Path,
) -> anyhow::Result<()> {
    let url = bucket.url();
    tracing::info!("restoring the run from {url} to {}", output.display());
    replace(&output.join(RESTORING), snapshot.digest().as_bytes())?;
    m2t_system::sync_folder(output).map_err(failed("write", output))?;
    for name in snapshot.files.keys().filter(|name| is_record(name)) {
        let path = output.join(name);
        let mut file = File::create(&path).map_err(failed("write", &path))?;
        read_file(bucket, snapshot, name, &mut file)?;
        file.sync_all().map_err(failed("write", &path))?;
    }
    restore_checkpoints(bucket, snapshot, &CheckpointFolder::of(output))?;
    restore_journal(bucket, snapshot, state)?;
    fs::rename(output.join(RESTORING), output.join(RESTORED)).map_err(failed("write", output))?;
    Ok(m2t_system::sync_folder(output).map_err(failed("write", output))?)
}

/// Leaves out damaged checkpoints, unless all are.
fn restore_checkpoints(
    bucket: &Bucket,
    snapshot: &Snapshot,
    checkpoints: &CheckpointFolder,
) -> anyhow::Result<()> {
    let unwritten = || format!("could not write to {}", checkpoints.folder().display());
    // An interrupted restoration may have been that of another snapshot.
    for name in checkpoints.names().with_context(unwritten)? {
        checkpoints.delete(&name).with_context(unwritten)?;
    }
    let mut n_whole = 0;
    for name in &snapshot.checkpoints {
        match restore_checkpoint(bucket, snapshot, name, checkpoints).with_context(unwritten)? {
            Ok(()) => n_whole += 1,
            Err(damage) => {
                tracing::warn!("the mirror's checkpoint {name} is damaged, and left out: {damage}");
            }
        }
    }
    if n_whole == 0 && !snapshot.checkpoints.is_empty() {
        refuse!(
            "all checkpoints in {} are damaged; restore its objects, or give another --mirror",
            bucket.url()
        );
    }
    Ok(())
}

/// The inner error says what is wrong with the mirror's copy.
fn restore_checkpoint(
    bucket: &Bucket,
    snapshot: &Snapshot,
    name: &CheckpointName,
    checkpoints: &CheckpointFolder,
) -> anyhow::Result<Result<(), String>> {
    let mut json = Vec::new();
    read_file(bucket, snapshot, &in_checkpoint(name, MANIFEST_FILE), &mut json)?;
    let manifest = match Manifest::parse(&json) {
        Ok(manifest) => manifest,
        Err(problem) => return Ok(Err(problem)),
    };
    let draft = checkpoints.draft("restored")?;
    let path = draft.path().join(STATE_FILE);
    let downloaded = retried(|| {
        let object = bucket.find(&in_checkpoint(name, STATE_FILE))?;
        let url = bucket.url().join(&object.name);
        let mut file = File::create(&path).map_err(|source| BucketError::Local { url, source })?;
        bucket.download(&object, 0..object.size, &mut file)?;
        Ok(file)
    });
    match downloaded {
        Err(missing @ BucketError::NotFound(_)) => return Ok(Err(missing.to_string())),
        downloaded => downloaded.map_err(|error| refusal(&error))?.sync_all()?,
    }
    if let Err(damage) = verify(draft.path(), &manifest, VerifyDepth::Bytes) {
        return Ok(Err(damage.to_string()));
    }
    // The seal covers the manifest's very bytes.
    Ok(Ok(draft.commit_as_written(name, &json)?))
}

fn restore_journal(bucket: &Bucket, snapshot: &Snapshot, state: &Path) -> anyhow::Result<()> {
    let mut lines = Vec::new();
    read_file(bucket, snapshot, JOURNAL, &mut lines)?;
    let records: Result<Vec<JournalRecord>, _> =
        serde_json::Deserializer::from_slice(&lines).into_iter().collect();
    let mut records = records.map_err(|error| {
        usage!(
            "the journal in {} is of a newer m2t ({error}); use the version that wrote it",
            bucket.url()
        )
    })?;
    if !matches!(records.last(), Some(JournalRecord::Sealed { .. })) {
        // The machines take the restored folder for another run, so no state in their memory counts.
        records.push(JournalRecord::Ended);
    }
    // A journal on another disk may have outlived the folder. It tells of steps that the mirror lacks.
    let outdated = fs::rename(state.join(journal::JOURNAL), state.join(journal::OUTDATED));
    if_found(outdated).map_err(failed("write", state))?;
    RedbJournal::open(state)?.0.append(&records)
}

fn read_file(bucket: &Bucket, snapshot: &Snapshot, name: &str, out: &mut impl Write) -> anyhow::Result<()> {
    let damaged = || {
        let url = bucket.url();
        usage!(
            "the copy of {name} in {url} is damaged; restore the bucket's objects, or take weights from its folder checkpoints"
        )
    };
    for expected in snapshot.files.get(name).ok_or_else(damaged)? {
        let bytes = match retried(|| bucket.get(&segment(expected))) {
            Ok((bytes, _)) if hash(&bytes) == *expected => bytes,
            Ok(_) | Err(BucketError::NotFound(_)) => return Err(damaged().into()),
            Err(error) => return Err(refusal(&error).into()),
        };
        out.write_all(&bytes)
            .with_context(|| format!("could not write {name} to the output folder"))?;
    }
    Ok(())
}

//! The files of a run as a coordinator found them, so that a start which is refused changes nothing.
//!
//! ```text
//! the folder is locked ──► .savepoint/ ── the start is accepted (see `Probation`), or the coordinator ends ──► deleted
//!                              └── exit code 2 ──► .restoring-savepoint/ ── the files are put back ──────────► deleted
//! ```
//! Files that change in place are copied, and the others are linked. After a crash, the next coordinator deletes the first
//! folder, or completes the work on the second. Tokens, caches and users' files are no part of a savepoint.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

use m2t_common::protocol::machine::{RunOutcome, StateSource};
use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE, STATE_FILE};
use m2t_common::protocol::operator_command::CommandReply;
use m2t_common::records::COORDINATOR_FILE;
use m2t_common::records::branch::BRANCH_FILE;
use m2t_coordinator_core::{Core, Effect, JournalRecord};
use m2t_decision::Way;
use m2t_run_files::checkpoints::{CHECKPOINTS, CheckpointFolder};
use m2t_run_files::journal::{JOURNAL, OUTDATED, STATE};
use m2t_run_files::{
    DATA_LOCATION, EVENTS, SEAL, Warnings, account, begun_recipe, branch, if_found, probe, record_names,
};
use m2t_system::{folder_of, paths_in, sync_folder};

use crate::lock;
use crate::output::{DiskError, LockedFolder, failed};

const SAVED: &str = ".savepoint";
const RESTORING: &str = ".restoring-savepoint";
/// Extensions of the files that change in place.
const COPIED: [&str; 3] = ["jsonl", "txt", "redb"];

/// Clones share one savepoint, which is deleted with the last of them. The default has nothing to restore.
#[derive(Clone, Default)]
pub struct Savepoint(Arc<Mutex<Option<SavedRun>>>);

struct SavedRun {
    output: PathBuf,
    /// The folder of the journal.
    state: PathBuf,
    probe: String,
    /// Keeps other coordinators out until the files are restored.
    _lock: Arc<File>,
}

impl Savepoint {
    /// Saves the run in `folder`, if one has begun there, or else the empty folder of a new branch. A disk without room for that does not keep the run from starting.
    pub(crate) fn take(&self, folder: &LockedFolder, state: &Path, way: Way) -> Result<(), DiskError> {
        let run = SavedRun {
            output: folder.path.clone(),
            state: state.to_owned(),
            probe: folder.probe.clone(),
            _lock: Arc::clone(&folder.lock),
        };
        run.discard();
        if run.output.join(RESTORING).exists() {
            run.put_back().map_err(failed("write", &run.output))?;
        }
        if begun_recipe(&run.output).is_none() && way != Way::Branch {
            return Ok(());
        }

        match run.save() {
            Ok(()) => *lock(&self.0) = Some(run),
            Err(error) => tracing::info!(
                "could not copy the run's records, so a refusal would not restore them: {error}"
            ),
        }
        Ok(())
    }

    pub(crate) fn is_open(&self) -> bool {
        lock(&self.0).is_some()
    }

    /// Keeps whatever has changed.
    pub(crate) fn release(&self) {
        lock(&self.0).take();
    }

    /// Puts the files back, unless the savepoint was released. The journal must be closed.
    pub fn restore(&self) {
        let Some(run) = lock(&self.0).take() else {
            return;
        };
        if let Err(error) = run.restore() {
            let folder = run.output.display();
            tracing::warn!(
                "could not restore the run in {folder}: {error}; check the disk before the next start"
            );
        }
    }
}

impl SavedRun {
    fn save(&self) -> io::Result<()> {
        let saved = self.output.join(SAVED);
        fs::create_dir_all(saved.join(STATE))?;
        fs::create_dir_all(saved.join(m2t_run_files::linear::ENCODER))?;
        for name in records_in(&self.output)? {
            if_found(duplicate(&self.output.join(&name), &saved.join(name)))?;
        }
        for name in [JOURNAL, OUTDATED] {
            if_found(duplicate(&self.state.join(name), &saved.join(STATE).join(name)))?;
        }

        let checkpoints = CheckpointFolder::of(&self.output);
        for name in checkpoints.list_by_ledger()?.of_any_owner() {
            let copy = CheckpointFolder::of(&saved).path(&name);
            fs::create_dir_all(&copy)?;
            for file in [STATE_FILE, MANIFEST_FILE] {
                if_found(duplicate(&checkpoints.path(&name).join(file), &copy.join(file)))?;
            }
        }
        Ok(())
    }

    fn restore(&self) -> io::Result<()> {
        probe::require(&self.output, &self.probe)?;

        let saved = self.output.join(SAVED);
        sync_all_in(&saved)?;
        fs::rename(saved, self.output.join(RESTORING))?;
        sync_folder(&self.output)?;
        self.put_back()
    }

    /// May be interrupted and repeated.
    fn put_back(&self) -> io::Result<()> {
        let saved = self.output.join(RESTORING);
        self.put_checkpoints_back(&saved)?;
        let is_new_branch = !saved.join(BRANCH_FILE).exists() && self.output.join(BRANCH_FILE).exists();
        if is_new_branch && let Ok(Some(point)) = branch::point(&self.output) {
            if_found(CheckpointFolder::of(&self.output).delete(&CheckpointName::new(point.step)))?;
            if_found(fs::remove_file(self.output.join(EVENTS)))?;
        }

        let mut names = records_in(&self.output)?;
        names.extend(records_in(&saved)?);
        // The log keeps the reason for the refusal, unless it is sealed.
        if !saved.join(SEAL).exists() {
            names.remove(EVENTS);
        }
        for name in names {
            put_file_back(&saved.join(&name), &self.output.join(name))?;
        }
        for name in [JOURNAL, OUTDATED] {
            put_file_back(&saved.join(STATE).join(name), &self.state.join(name))?;
        }

        fs::rename(saved, self.output.join(SAVED))?;
        sync_folder(&self.output)?;
        self.discard();
        Ok(())
    }

    fn put_checkpoints_back(&self, saved: &Path) -> io::Result<()> {
        let checkpoints = CheckpointFolder::of(&self.output);
        let copies = CheckpointFolder::of(saved);
        let names = copies.list_by_ledger()?.of_any_owner();
        for name in &names {
            put_checkpoint_back(&copies, &checkpoints, name)?;
        }

        // Machines that have outlived an earlier coordinator may still write checkpoints, which stay.
        let Some(ledger) = account(saved, &mut Warnings::default()) else {
            return Ok(());
        };
        let spans = ledger.ledger.spans.iter().chain(&ledger.begun);
        let newest = spans.map(|span| span.generation).max();
        for listed in checkpoints.list_by_ledger()?.0 {
            let origin = listed.manifest.and_then(|manifest| manifest.origin);
            let is_of_this_start =
                origin.is_some_and(|origin| origin.run == self.probe && Some(origin.generation) > newest);
            if is_of_this_start && !names.contains(&listed.name) {
                checkpoints.delete(&listed.name)?;
            }
        }
        if_found(sync_folder(&self.output.join(CHECKPOINTS))).map(drop)
    }

    fn discard(&self) {
        // The next coordinator removes what is left.
        let _ = fs::remove_dir_all(self.output.join(SAVED));
    }
}

impl Drop for SavedRun {
    fn drop(&mut self) {
        self.discard();
    }
}

fn records_in(folder: &Path) -> io::Result<BTreeSet<String>> {
    let mut names = record_names(folder)?;
    names.extend([COORDINATOR_FILE, DATA_LOCATION].map(str::to_owned));
    Ok(names)
}

fn put_checkpoint_back(
    copies: &CheckpointFolder,
    checkpoints: &CheckpointFolder,
    name: &CheckpointName,
) -> io::Result<()> {
    let folder = checkpoints.path(name);
    // One that was set aside, or deleted from among a user's files, gets its folder back.
    for renamed in ["damaged", "kept"].map(|extension| folder.with_extension(extension)) {
        if !folder.exists() {
            if_found(fs::rename(renamed, &folder))?;
        }
    }

    fs::create_dir_all(&folder)?;
    for file in [STATE_FILE, MANIFEST_FILE] {
        put_file_back(&copies.path(name).join(file), &folder.join(file))?;
    }
    Ok(())
}

/// Replaces `file` atomically, or deletes it if it has no `copy`.
fn put_file_back(copy: &Path, file: &Path) -> io::Result<()> {
    let Some(saved) = if_found(copy.metadata())? else {
        return if_found(fs::remove_file(file)).map(drop);
    };
    if file
        .metadata()
        .is_ok_and(|now| (now.dev(), now.ino()) == (saved.dev(), saved.ino()))
    {
        return Ok(());
    }

    let draft = file.with_extension("new");
    if_found(fs::remove_file(&draft))?;
    if fs::hard_link(copy, &draft).is_err() {
        fs::copy(copy, &draft)?;
        File::open(&draft)?.sync_all()?;
    }
    fs::rename(draft, file)?;
    sync_folder(folder_of(file))
}

fn duplicate(file: &Path, copy: &Path) -> io::Result<()> {
    let extension = file.extension().unwrap_or_default();
    // Some file systems have no links.
    if COPIED.iter().any(|copied| extension == *copied) || fs::hard_link(file, copy).is_err() {
        fs::copy(file, copy)?;
    }
    Ok(())
}

fn sync_all_in(folder: &Path) -> io::Result<()> {
    for path in paths_in(folder) {
        if path.is_dir() {
            sync_all_in(&path)?;
        } else {
            File::open(path)?.sync_all()?;
        }
    }
    sync_folder(folder)
}

/// Decides until when a start can be refused and taken back.
///
/// A start is accepted with its first step, or once a new deadline has passed its check. So a refusal discards only the few
/// steps that measured the speed. Work from before the start, and an operator's command, are never taken back.
#[derive(Debug, Default)]
pub(crate) struct Probation {
    /// Whether this coordinator has formed a generation from the disk. Until then, any step is that of an earlier one.
    has_formed: bool,
}

impl Probation {
    /// Whether the start is accepted with this effect of `core`.
    pub(crate) fn ends_with(&mut self, effect: &Effect, core: &Core) -> bool {
        match effect {
            Effect::Persist(JournalRecord::Generation { start_from, .. }) => {
                self.has_formed |= !matches!(start_from, StateSource::Peer { .. });
                !self.has_formed
            }
            Effect::WriteMetrics(_) => !self.has_formed || !core.may_refuse_deadline(),
            Effect::Reply { reply, .. } => matches!(reply, CommandReply::Accepted(_)),
            Effect::Persist(JournalRecord::Ruled(_))
            | Effect::UndoAfter { .. }
            | Effect::Restore { .. }
            | Effect::GiveUp(_) => true,
            Effect::Exit(RunOutcome::Refused) => false,
            // `m2t train` and `m2t launch` stop their coordinator if a worker is refused.
            Effect::Exit(RunOutcome::Stopped) => {
                self.has_formed || std::env::var_os(m2t_system::PARENT_ENV_VAR).is_none()
            }
            Effect::Exit(_) => true,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests;

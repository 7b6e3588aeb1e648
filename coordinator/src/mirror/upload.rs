//! Brings the mirror up to date, in passes. Each uploads what changed in the records and one recent checkpoint at most, and
//! ends with a whole copy. A slow link therefore leaves checkpoints out, and always works on the newest. A pass also takes one
//! that the run keeps for longer, such as the last healthy one, whose turn would otherwise never come.
//!
//! A pass also replaces what the bucket has lost or damaged. It never commits a snapshot whose newest checkpoint is
//! older than the mirror's: if the run has lost checkpoints, the mirror waits for it. Undone ones leave the mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use anyhow::Context;
use m2t_bucket::BucketError;
use m2t_common::Generation;
use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE, STATE_FILE};
use m2t_common::recipe::InputFile;
use m2t_common::records::journal::JournalState;
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_run_files::{SEAL, if_found, is_record, record_names};

use super::compare::Comparison;
use super::copy::MirrorCopy;
use super::feed::{Feed, View};
use super::flaws::Flaws;
use super::head::{Content, JOURNAL, Snapshot, hash, in_checkpoint, segment};
use super::lease::Lease;
use super::objects::Objects;
use super::store::{Store, if_stored};
use super::{ManifestFile, OpenCheckpoint};
use crate::output::LockedFolder;

pub(super) struct Uploader {
    store: Arc<dyn Store>,
    output: PathBuf,
    /// See [`Snapshot::folder`].
    folder: String,
    objects: Objects,
    /// The newest generation in the mirror's journal.
    generation: Generation,
    /// The version of the feed of which the mirror has everything that it can get.
    copied: Option<u64>,
    /// Objects that were read before the run ended; `None` until it has.
    to_read_again: Option<Vec<String>>,
    /// The mirror's newest checkpoint that is known to be whole.
    pub(super) newest: Option<CheckpointName>,
    /// Why the run's newest checkpoint cannot be copied.
    pub(super) obstacle: Option<String>,
    flaws: Flaws,
    teacher: KnownTeacher,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pass {
    /// Nothing more can be copied now.
    Complete,
    Partial,
}

/// What the mirror has of a checkpoint that the run keeps.
enum Placed {
    Whole(Box<ManifestFile>),
    /// It is left for the next pass.
    Later,
    Never {
        why: String,
    },
}

/// What the steps of one pass share.
struct PassState<'a> {
    lease: &'a Lease,
    comparison: Comparison<'a>,
    /// The manifests of the snapshot that this pass replaces.
    mirrored: BTreeMap<CheckpointName, ManifestFile>,
    has_uploaded: bool,
}

impl Uploader {
    pub(super) fn new(store: &Arc<dyn Store>, folder: &LockedFolder, generation: Generation) -> Self {
        Self {
            store: Arc::clone(store),
            output: folder.path.clone(),
            folder: hash(folder.probe.as_bytes()),
            objects: Objects::new(Arc::clone(store)),
            generation,
            copied: None,
            to_read_again: None,
            newest: None,
            obstacle: None,
            flaws: Flaws::new(store.url().to_string()),
            teacher: KnownTeacher::default(),
        }
    }

    /// Lets the next pass look at the bucket even if the run has no news.
    pub(super) fn look_again(&mut self) {
        self.copied = None;
    }

    pub(super) fn pass(&mut self, feed: &Feed, lease: &Lease) -> anyhow::Result<Pass> {
        let Some(view) = feed.view(self.copied) else {
            return Ok(Pass::Complete);
        };

        // A coordinator that stood still must learn of its successor before it touches a checkpoint.
        lease.renew()?;
        self.objects.list()?;
        if view.is_last && self.to_read_again.is_none() {
            self.to_read_again = Some(self.objects.verified());
        }

        if self.copy(&view, feed, lease)? == Pass::Partial {
            return Ok(Pass::Partial);
        }
        self.copied = Some(view.version);

        // This comes last, so that it does not delay the last checkpoint.
        let earlier = self
            .to_read_again
            .as_mut()
            .map(std::mem::take)
            .unwrap_or_default();
        self.objects.doubt(&earlier);
        Ok(if earlier.is_empty() {
            Pass::Complete
        } else {
            Pass::Partial
        })
    }

    fn copy(&mut self, view: &View, feed: &Feed, lease: &Lease) -> anyhow::Result<Pass> {
        let store = Arc::clone(&self.store);
        let output = self.output.clone();
        let before = lease.content().snapshot.unwrap_or_default();
        let journalled = JournalState::of(&view.records);
        let copy = MirrorCopy {
            store: &*store,
            snapshot: &before,
        };
        let mut pass = PassState {
            lease,
            comparison: Comparison::new(copy, self.generation, &output, &journalled)?,
            mirrored: copy
                .manifests()?
                .into_iter()
                .map(|file| (file.name(), file))
                .collect(),
            has_uploaded: false,
        };

        let wanted = self.open_checkpoints(view, &journalled)?;
        self.newest = self.newest_whole(&pass, &journalled)?;
        self.obstacle = None;
        if wanted.last().map(|checkpoint| &checkpoint.name) < self.newest.as_ref() {
            return Ok(Pass::Complete);
        }

        let mut snapshot = self.put_records(view, &pass.comparison, &journalled, &before)?;
        if !feed.still_shows(view) {
            return Ok(Pass::Partial);
        }

        let mut progress = Pass::Complete;
        let n_recent = journalled
            .recipe
            .as_ref()
            .map(|recipe| recipe.run.keep_checkpoints as usize);
        for (i, checkpoint) in wanted.iter().rev().enumerate() {
            if Some(i) == n_recent && !view.is_last {
                pass.has_uploaded = false;
            }
            match self.place(checkpoint, &mut pass)? {
                Placed::Whole(manifest) => self.put_manifest(&manifest, &mut snapshot)?,
                Placed::Later => progress = Pass::Partial,
                Placed::Never { why } if i == 0 => self.obstacle = Some(why),
                Placed::Never { why } => {
                    self.flaws
                        .note(&format!("lacks a checkpoint that the run keeps: {why}"), view);
                }
            }
        }

        if snapshot.checkpoints.last() >= self.newest.as_ref() {
            self.generation = journalled.generation;
            self.commit(&snapshot, &before, lease)?;
        }
        Ok(progress)
    }

    /// Opens the checkpoints that the mirror should have, oldest first.
    fn open_checkpoints(
        &self,
        view: &View,
        journalled: &JournalState,
    ) -> anyhow::Result<Vec<Arc<OpenCheckpoint>>> {
        let folder = CheckpointFolder::of(&self.output);
        let mut names: BTreeSet<_> = view.settled(journalled).cloned().collect();
        if view.is_last {
            // The report of the last checkpoint may have been lost, and the seal covers every checkpoint.
            let on_disk = folder
                .list_by_ledger()
                .context("cannot list the checkpoints")?
                .of_any_owner();
            names.extend(on_disk.into_iter().filter(|name| folder.manifest(name).is_ok()));
        }

        let mut opened = Vec::new();
        for name in &names {
            let now = OpenCheckpoint::open(&folder, name);
            opened.push(match &view.newest {
                Some(held) if held.name == *name && now.manifest.is_none() => Arc::clone(held),
                _ => Arc::new(now),
            });
        }
        Ok(opened)
    }

    fn newest_whole(
        &mut self,
        pass: &PassState<'_>,
        journalled: &JournalState,
    ) -> Result<Option<CheckpointName>, BucketError> {
        for (name, file) in pass.mirrored.iter().rev() {
            if !journalled.rejects(&file.manifest)
                && self
                    .objects
                    .has(&in_checkpoint(name, STATE_FILE), file.state_hash())?
            {
                return Ok(Some(name.clone()));
            }
        }
        Ok(None)
    }

    fn put_records(
        &mut self,
        view: &View,
        comparison: &Comparison<'_>,
        journalled: &JournalState,
        before: &Snapshot,
    ) -> anyhow::Result<Snapshot> {
        let mut journal = Vec::new();
        for record in &view.records {
            serde_json::to_writer(&mut journal, record)?;
            journal.push(b'\n');
        }

        let mut snapshot = Snapshot {
            folder: self.folder.clone(),
            ..Snapshot::default()
        };
        snapshot
            .files
            .insert(JOURNAL.to_owned(), self.objects.provide_segments(&journal[..])?);

        let unreadable = format!("cannot read the files in {}", self.output.display());
        let mut names = record_names(&self.output).context(unreadable.clone())?;
        names.extend(before.files.keys().filter(|name| is_record(name)).cloned());
        // The seal is written before its record, while the other files may still change.
        names.retain(|name| name != SEAL || journalled.seal.is_some());

        for name in names {
            let stamp = Stamp::of_teacher(&self.output, &name);
            let hashes = if let Some(hashes) = self.teacher.unchanged(stamp, &mut self.objects)? {
                hashes
            } else if let Some(content) = comparison.mended(&name)? {
                let size = self.flaws.sound_size(&name, io::Cursor::new(&content), view)?;
                self.objects.provide_segments(content.take(size))?
            } else if let Some(mut file) =
                if_found(File::open(self.output.join(&name))).context(unreadable.clone())?
            {
                // What is added from now on belongs to the next pass.
                let size = self
                    .flaws
                    .sound_size(&name, &mut file, view)
                    .context(unreadable.clone())?;
                self.objects.provide_segments(file.take(size))?
            } else {
                continue;
            };

            self.teacher.note(stamp, &hashes);
            snapshot.files.insert(name, hashes);
        }
        Ok(snapshot)
    }

    /// Uploads a checkpoint's state, unless the mirror has it or the folder's is damaged.
    fn place(&mut self, checkpoint: &OpenCheckpoint, pass: &mut PassState<'_>) -> anyhow::Result<Placed> {
        let name = &checkpoint.name;
        let state = in_checkpoint(name, STATE_FILE);
        let manifests = pass
            .comparison
            .manifests(checkpoint.manifest.as_ref(), pass.mirrored.get(name));

        let stored = self.objects.hash_of(&state)?;
        let mut manifest = manifests.iter().find(|file| Some(file.state_hash()) == stored);
        let is_stored = manifest.is_some();
        if !is_stored {
            if pass.has_uploaded {
                return Ok(Placed::Later);
            }
            let own = checkpoint.state_hash();
            manifest = manifests
                .iter()
                .find(|file| Some(file.state_hash()) == own.as_deref());
        }

        let Some(&manifest) = manifest else {
            let why = format!(
                "the checkpoint {name} in {} is missing or damaged",
                self.output.display()
            );
            return Ok(Placed::Never { why });
        };

        if !self.claim(manifest, pass.lease)? {
            let url = self.store.url().join(&in_checkpoint(name, ""));
            let why = format!("{url} has objects that are not this run's; move them away");
            return Ok(Placed::Never { why });
        }

        if let Some(mut file) = checkpoint.state.as_ref().filter(|_| !is_stored) {
            let size = file.metadata()?.len();
            self.objects.put(&state, &mut file, size, manifest.state_hash())?;
            pass.has_uploaded = true;
        }
        Ok(Placed::Whole(Box::new(manifest.clone())))
    }

    /// Notes in the head that the objects of a checkpoint are m2t's. Returns `false` if others have their names.
    fn claim(&mut self, file: &ManifestFile, lease: &Lease) -> anyhow::Result<bool> {
        let name = file.name();
        let mut content = lease.content();
        let is_listed = content
            .snapshot
            .as_ref()
            .is_some_and(|snapshot| snapshot.checkpoints.contains(&name));
        if is_listed || content.claimed.contains(&name) {
            return Ok(true);
        }

        if !self.is_free_for(file)? {
            return Ok(false);
        }
        content.claimed.insert(name);
        lease.commit(content)?;
        Ok(true)
    }

    /// Whether the bucket has nothing under a checkpoint's name, or only this very state.
    fn is_free_for(&mut self, file: &ManifestFile) -> Result<bool, BucketError> {
        let name = file.name();
        if let Some(found) = self.objects.hash_of(&in_checkpoint(&name, STATE_FILE))? {
            return Ok(found == file.state_hash());
        }
        let Some((json, _)) = if_stored(self.store.get(&in_checkpoint(&name, MANIFEST_FILE)))? else {
            return Ok(true);
        };
        Ok(ManifestFile::parse(&name, json).is_some_and(|found| found.state_hash() == file.state_hash()))
    }

    fn put_manifest(&mut self, file: &ManifestFile, snapshot: &mut Snapshot) -> anyhow::Result<()> {
        let path = in_checkpoint(&file.name(), MANIFEST_FILE);
        let hashes = self.objects.provide_segments(&file.json[..])?;
        self.objects.provide(&path, &file.json)?;
        snapshot.files.insert(path, hashes);
        snapshot.checkpoints.insert(file.name());
        Ok(())
    }

    /// Makes `snapshot` the mirror's, and deletes what it replaces.
    fn commit(&mut self, snapshot: &Snapshot, before: &Snapshot, lease: &Lease) -> anyhow::Result<()> {
        let claimed = &lease.content().claimed | &before.checkpoints;
        let mut content = Content {
            claimed: &claimed - &snapshot.checkpoints,
            snapshot: Some(snapshot.clone()),
        };
        if content != lease.content() {
            lease.commit(content.clone())?;
        }

        let newest = snapshot.checkpoints.last();
        if let Some(newest) = newest.filter(|&newest| Some(newest) != self.newest.as_ref()) {
            tracing::info!("mirrored the run up to checkpoint {newest}");
        }
        self.newest = newest.cloned();

        // What cannot be deleted now is tried again in the next pass.
        let _ = self.delete_segments(snapshot, before);
        for name in content.claimed.clone() {
            if Some(&name) < newest && self.delete_checkpoint(&name).is_ok() {
                content.claimed.remove(&name);
            }
        }
        if content != lease.content() {
            lease.commit(content)?;
        }
        Ok(())
    }

    /// Deletes the segments that `snapshot` lacks. One that no head listed is m2t's if its content has its name.
    fn delete_segments(&mut self, snapshot: &Snapshot, before: &Snapshot) -> Result<(), BucketError> {
        let needed = snapshot.segments();
        let listed = before.segments();
        for hash in self.objects.segment_names() {
            let name = segment(&hash);
            if !needed.contains(&*hash) && (listed.contains(&*hash) || self.objects.has(&name, &hash)?) {
                self.objects.delete(&name)?;
            }
        }
        Ok(())
    }

    fn delete_checkpoint(&mut self, name: &CheckpointName) -> Result<(), BucketError> {
        self.objects.delete(&in_checkpoint(name, MANIFEST_FILE))?;
        self.objects.delete(&in_checkpoint(name, STATE_FILE))
    }
}

/// Tells whether a file has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Stamp {
    inode: u64,
    size: u64,
    /// Time of the last change, in seconds and nanoseconds.
    changed: (i64, i64),
}

/// Remembers the segments of a frozen teacher, which may take gigabytes to read.
///
/// The teacher as it was last read.
#[derive(Default)]
struct KnownTeacher(Option<(Stamp, Vec<String>)>);

impl Stamp {
    /// Returns `None` unless the file `name` in `output` is a teacher, or the encoder of a linear evaluation.
    fn of_teacher(output: &Path, name: &str) -> Option<Self> {
        if InputFile::digest_of(name).is_none() && name != m2t_run_files::linear::ENCODER_STATE {
            return None;
        }

        let file = output.join(name).metadata().ok()?;
        Some(Self {
            inode: file.ino(),
            size: file.len(),
            changed: (file.ctime(), file.ctime_nsec()),
        })
    }
}

impl KnownTeacher {
    /// Takes the segments of a file that was read after its `stamp` was taken.
    fn note(&mut self, stamp: Option<Stamp>, hashes: &[String]) {
        if let Some(stamp) = stamp {
            self.0 = Some((stamp, hashes.to_vec()));
        }
    }

    /// Returns the segments of a teacher that has not changed here or in the mirror.
    fn unchanged(
        &self,
        stamp: Option<Stamp>,
        objects: &mut Objects,
    ) -> Result<Option<Vec<String>>, BucketError> {
        let Some((_, hashes)) = self.0.as_ref().filter(|(then, _)| Some(*then) == stamp) else {
            return Ok(None);
        };

        for hash in hashes {
            if !objects.has(&segment(hash), hash)? {
                return Ok(None);
            }
        }
        Ok(Some(hashes.clone()))
    }
}

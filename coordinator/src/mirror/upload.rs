//! Brings the mirror up to date, in passes. Each uploads what changed in the records and one checkpoint at most, and
//! ends with a whole copy. A slow link therefore leaves checkpoints out, and always works on the newest.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File};
use std::io::Read;
use std::path::{Path, PathBuf};

use anyhow::Context;
use m2t_bucket::{Bucket, BucketError};
use m2t_common::manifest::{CheckpointName, MANIFEST_FILE, Manifest, STATE_FILE};
use m2t_coordinator_core::JournalRecord;
use m2t_run_files::checkpoints::{CHECKPOINTS, CheckpointFolder};
use m2t_run_files::{if_found, is_record};

use super::Feed;
use super::head::{JOURNAL, RECORDS, SEGMENT_BYTES, Snapshot, in_checkpoint, segment};
use super::lease::Lease;

pub(super) struct Uploader {
    bucket: Bucket,
    output: PathBuf,
    /// Identifies the output folder.
    id: String,
    /// Objects that are in the bucket.
    present: BTreeSet<String>,
    /// Objects that an interrupted coordinator left.
    strays: BTreeSet<String>,
    /// The hash of each manifest at its usual place in the bucket.
    manifests: BTreeMap<CheckpointName, Vec<String>>,
    /// Length of the journal of which the mirror has everything.
    n_records: usize,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Pass {
    /// Nothing more can be copied now.
    Complete,
    Partial,
}

/// A checkpoint with its files open, so that it may be deleted during its upload.
struct OpenCheckpoint {
    name: CheckpointName,
    manifest: Vec<u8>,
    state: File,
    /// Whether the bucket has this very state.
    is_present: bool,
}

impl Uploader {
    pub(super) fn new(
        bucket: &Bucket,
        output: &Path,
        id: &str,
        snapshot: Option<&Snapshot>,
    ) -> Result<Self, BucketError> {
        let listed = [bucket.list(RECORDS)?, bucket.list(CHECKPOINTS)?].concat();
        let known = snapshot.map(Snapshot::objects).unwrap_or_default();
        let (present, strays) = listed
            .into_iter()
            .map(|object| object.name)
            .partition(|name| known.contains(name));
        Ok(Self {
            bucket: bucket.clone(),
            output: output.to_owned(),
            id: id.to_owned(),
            present,
            strays,
            manifests: BTreeMap::new(),
            n_records: 0,
        })
    }

    pub(super) fn pass(&mut self, feed: &Feed, lease: &Lease) -> anyhow::Result<Pass> {
        let Some(view) = feed.view(self.n_records) else {
            return Ok(Pass::Complete);
        };
        // A coordinator that stood still must learn of its successor before it touches a checkpoint.
        lease.renew()?;
        let mut names = registered(&view.records);
        if feed.is_closed() {
            // The report of the last checkpoint may have been lost, and the seal covers every checkpoint.
            let checkpoints = CheckpointFolder::of(&self.output);
            let on_disk = checkpoints.names().context("cannot list the checkpoints")?;
            names.extend(
                on_disk
                    .into_iter()
                    .filter(|name| checkpoints.manifest(name).is_ok()),
            );
        }
        let mut checkpoints = Vec::new();
        for name in &names {
            match self
                .open(name)
                .with_context(|| format!("cannot read the checkpoint {name}"))?
            {
                Some(checkpoint) => checkpoints.push(checkpoint),
                // It was deleted, so the journal is about to change. The mirror keeps what it has until then.
                None if Some(name) == names.last() && !feed.is_closed() => return Ok(Pass::Complete),
                None if Some(name) == names.last() => anyhow::bail!("the checkpoint {name} is missing"),
                None => {}
            }
        }
        let mut snapshot = self.put_records(&view.records)?;
        if !feed.still_shows(&view) {
            return Ok(Pass::Partial);
        }
        let n_missing = checkpoints
            .iter()
            .filter(|checkpoint| !checkpoint.is_present)
            .count();
        let newest_missing = checkpoints.iter().rposition(|checkpoint| !checkpoint.is_present);
        for (i, checkpoint) in checkpoints.into_iter().enumerate() {
            if checkpoint.is_present || Some(i) == newest_missing {
                self.put_checkpoint(checkpoint, &mut snapshot)?;
            }
        }
        let before = lease.snapshot().unwrap_or_default();
        if snapshot != before {
            lease.commit(snapshot.clone())?;
        }
        if let Some(newest) = snapshot
            .checkpoints
            .last()
            .filter(|&newest| Some(newest) != before.checkpoints.last())
        {
            tracing::info!("mirrored the run up to checkpoint {newest}");
        }
        self.keep_only(&snapshot);
        if n_missing > 1 {
            return Ok(Pass::Partial);
        }
        self.n_records = view.records.len();
        Ok(Pass::Complete)
    }

    /// Returns `None` if the checkpoint is gone.
    fn open(&self, name: &CheckpointName) -> anyhow::Result<Option<OpenCheckpoint>> {
        let folder = CheckpointFolder::of(&self.output).path(name);
        let state = if_found(File::open(folder.join(STATE_FILE)))?;
        let manifest = if_found(fs::read(folder.join(MANIFEST_FILE)))?;
        let Some((state, manifest)) = state.zip(manifest) else {
            return Ok(None);
        };
        let is_present = self.has_state(name, &manifest)?;
        let name = name.clone();
        Ok(Some(OpenCheckpoint {
            name,
            manifest,
            state,
            is_present,
        }))
    }

    /// Whether the bucket has the state of this manifest. A step that was undone and done again may have another.
    fn has_state(&self, name: &CheckpointName, manifest: &[u8]) -> anyhow::Result<bool> {
        if !self.present.contains(&in_checkpoint(name, STATE_FILE)) {
            return Ok(false);
        }
        if self
            .manifests
            .get(name)
            .is_some_and(|known| *known == [hash(manifest)])
        {
            return Ok(true);
        }
        let theirs = match self.bucket.get(&in_checkpoint(name, MANIFEST_FILE)) {
            Err(BucketError::NotFound(_)) => return Ok(false),
            read => read?.0,
        };
        let files = |json| Manifest::parse(json).map(|manifest| manifest.files);
        Ok(files(&theirs).is_ok_and(|theirs| files(manifest) == Ok(theirs)))
    }

    fn put_records(&mut self, records: &[JournalRecord]) -> anyhow::Result<Snapshot> {
        let mut journal = Vec::new();
        for record in records {
            serde_json::to_writer(&mut journal, record)?;
            journal.push(b'\n');
        }
        let mut files = BTreeMap::from([(JOURNAL.to_owned(), self.put_segments(&journal[..])?)]);
        let output = self.output.clone();
        let unreadable = || format!("cannot read the files in {}", output.display());
        for entry in fs::read_dir(&output).with_context(unreadable)? {
            let name = entry
                .with_context(unreadable)?
                .file_name()
                .to_string_lossy()
                .into_owned();
            if is_record(&name) {
                let file = File::open(output.join(&name)).with_context(unreadable)?;
                // What is added from now on belongs to the next pass.
                let size = file.metadata().with_context(unreadable)?.len();
                files.insert(name, self.put_segments(file.take(size))?);
            }
        }
        Ok(Snapshot {
            folder: self.id.clone(),
            files,
            checkpoints: BTreeSet::new(),
        })
    }

    /// Returns the hashes of the segments.
    fn put_segments(&mut self, mut content: impl Read) -> anyhow::Result<Vec<String>> {
        let mut hashes = Vec::new();
        let mut bytes = Vec::new();
        while content.by_ref().take(SEGMENT_BYTES).read_to_end(&mut bytes)? > 0 {
            let hash = hash(&bytes);
            if !self.present.contains(&segment(&hash)) {
                self.bucket.put(&segment(&hash), &bytes)?;
                self.present.insert(segment(&hash));
            }
            hashes.push(hash);
            bytes.clear();
        }
        Ok(hashes)
    }

    /// Uploads the state, and then the manifest.
    fn put_checkpoint(
        &mut self,
        mut checkpoint: OpenCheckpoint,
        snapshot: &mut Snapshot,
    ) -> anyhow::Result<()> {
        let name = checkpoint.name;
        let [state, manifest] = [STATE_FILE, MANIFEST_FILE].map(|file| in_checkpoint(&name, file));
        if !checkpoint.is_present {
            self.manifests.remove(&name);
            if self.present.remove(&manifest) {
                self.bucket.delete(&manifest)?;
            }
            let size = checkpoint.state.metadata()?.len();
            self.bucket.put_stream(&state, &mut checkpoint.state, size)?;
            self.present.insert(state);
        }
        let hashes = self.put_segments(&checkpoint.manifest[..])?;
        if self.manifests.get(&name) != Some(&hashes) {
            self.bucket.put(&manifest, &checkpoint.manifest)?;
            self.present.insert(manifest.clone());
            self.manifests.insert(name.clone(), hashes.clone());
        }
        snapshot.files.insert(manifest, hashes);
        snapshot.checkpoints.insert(name);
        Ok(())
    }

    /// Deletes all other objects, each manifest before its state. What cannot be deleted now is tried again later.
    fn keep_only(&mut self, snapshot: &Snapshot) {
        let wanted = snapshot.objects();
        self.manifests
            .retain(|name, _| snapshot.checkpoints.contains(name));
        self.strays
            .extend(self.present.extract_if(.., |name| !wanted.contains(name)));
        self.strays.retain(|name| !wanted.contains(name));
        while let Some(name) = self.strays.first()
            && self.bucket.delete(name).is_ok()
        {
            self.strays.pop_first();
        }
    }
}

/// Returns the checkpoints that count after `records`.
fn registered(records: &[JournalRecord]) -> BTreeSet<CheckpointName> {
    let mut names = BTreeSet::new();
    for record in records {
        match record {
            JournalRecord::Checkpoint(report) => drop(names.insert(report.name.clone())),
            JournalRecord::CheckpointDropped { name, .. } => drop(names.remove(name)),
            _ => {}
        }
    }
    names
}

pub(super) fn hash(bytes: &[u8]) -> String {
    blake3::hash(bytes).to_hex().to_string()
}

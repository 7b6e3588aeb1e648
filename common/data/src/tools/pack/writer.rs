//! Writes the files of a pack.
//!
//! ```text
//!  unfinished.m2t ──► each shard: written as .part, synced, renamed ──► unfinished.m2t renamed to index.m2t
//! ```
//! A file gets its name only after its content is on the disk. If the process is killed at any point, the
//! same call continues with the next shard and produces the same bytes. Only `.part` files are ever
//! overwritten. Images are not decoded: a pack contains damaged files like its folder.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::Path;

use m2t_bucket::BucketUrl;
use m2t_common::counted;
use m2t_common::note::Note;
use m2t_common::recipe::sampler::Sample;
use m2t_system::parallel;

use super::annotations::KeptFiles;
use super::job::{MAX_SHARDS, PackError, Packed, SHARD_SIZE};
use crate::base::cache::Cache;
use crate::base::file_names::{PACK_INDEX, UNFINISHED_PACK};
use crate::index::shards::{self, Hash, Shard};
use crate::index::{DraftFile, Index, IndexColumns, IndexDraft, pack_annotations};
use crate::names::location::Location;
use crate::storage::volume::Volume;

/// The folder in a pack that holds converted archives while it is made.
pub(super) const SPOOL: &str = ".converting";
/// Limits of a group of files that is read in parallel before it is written.
const FILES_AT_ONCE: u64 = 256;
const BYTES_AT_ONCE: u64 = 64 << 20;

type Read<'a> = &'a (dyn Fn(Sample) -> Result<Vec<u8>, PackError> + Sync);

pub(super) fn write(
    index: &Index,
    kept: Option<&KeptFiles>,
    plan: &IndexColumns,
    out: &Output<'_>,
    progress: &dyn Fn(u64, u64),
) -> Result<Packed, PackError> {
    let mut notes = index.notes().to_vec();
    if let Some(kept) = kept {
        // The pack is unfinished until it has its annotations.
        out.begin(plan)?;
        out.change(pack_annotations::FOLDER, |folder| fs::create_dir_all(folder))?;
        let to = &out.to.join(pack_annotations::FOLDER);
        Output { to, ..*out }.fill(
            &self::plan(&kept.columns, None)?,
            &|row| kept.read(row),
            &|_, _| {},
        )?;

        let files = counted(kept.columns.n_samples() - 2, "file");
        notes.push(Note::Info(format!(
            "the pack keeps the annotations and their held-out images: {files}"
        )));
    }

    let n_samples = plan.n_samples();
    Ok(Packed {
        n_there: out.fill(plan, &|sample| read(index, sample), progress)?,
        n_samples,
        bytes: plan.n_bytes(0..n_samples),
        n_shards: plan.n_shards(),
        fingerprint: plan.facts().fingerprint,
        notes,
    })
}

/// Returns the index with shards, each of which takes as many files as fit.
pub(super) fn plan(columns: &IndexColumns, shard_size: Option<u64>) -> Result<IndexColumns, PackError> {
    let total = columns.n_bytes(0..columns.n_samples());
    let size = shard_size.unwrap_or_else(|| SHARD_SIZE.max(total.div_ceil(MAX_SHARDS / 2)));

    let mut draft = IndexDraft {
        legend: columns.legend(),
        ..IndexDraft::default()
    };
    for (sample, entry) in (0..).zip(columns.entries()) {
        let is_full = |first: &u64| columns.n_bytes(*first..sample + 1) > size;
        if draft.shards.last().is_none_or(is_full) {
            draft.shards.push(sample);
        }
        let files = draft.classes.entry(entry.class_name.to_owned()).or_default();
        files.push(DraftFile {
            below: entry.below.into(),
            size: entry.size,
        });
    }

    match draft.shards.len() as u64 {
        ..=MAX_SHARDS => Ok(draft.finish()),
        n => Err(PackError::TooManyShards { size, n }),
    }
}

/// The folder of the pack.
pub(super) struct Output<'a> {
    pub(super) to: &'a Path,
    pub(super) before: &'a dyn Fn(&Path) -> io::Result<()>,
}

impl Output<'_> {
    /// Creates the folder, checks that it is outside the data folder `from`, and locks it.
    pub(super) fn enter(&self, from: &Path) -> Result<File, PackError> {
        let to = self.to;
        let created = (self.before)(to).and_then(|()| fs::create_dir_all(to));
        created.map_err(|source| unwritable(to, source))?;

        let place = |path: &Path| path.canonicalize().map_err(|source| unwritable(path, source));
        for Location { folder, archives, .. } in Location::resolve(from, &Cache::none())? {
            let is_on_disk = !BucketUrl::is_meant(&folder);
            if is_on_disk && archives.is_empty() && place(to)?.starts_with(place(&folder)?) {
                let to = to.to_owned();
                return Err(PackError::Within { to, from: folder });
            }
        }

        let lock = File::open(to).map_err(|source| unwritable(to, source))?;
        // File systems without locks are accepted.
        if matches!(lock.try_lock(), Err(TryLockError::WouldBlock)) {
            return Err(PackError::Busy(to.to_owned()));
        }
        Ok(lock)
    }

    /// Writes all that the pack still lacks. Returns the number of shards that were there.
    fn fill(
        &self,
        plan: &IndexColumns,
        read: Read<'_>,
        progress: &dyn Fn(u64, u64),
    ) -> Result<usize, PackError> {
        let n_samples = plan.n_samples();
        let index_name = self.begin(plan)?;

        let mut n_there = 0;
        for shard in 0..plan.n_shards() {
            // Size and checksums suffice, because a shard gets its name once it is on the disk.
            if Shard::open(&Volume::default(), self.to, plan, shard)
                .is_ok_and(|there| there.hashes(plan).is_ok())
            {
                n_there += 1;
            } else {
                self.write_shard(read, plan, shard, &|sample| progress(sample, n_samples))?;
            }
            progress(plan.shard(shard).end, n_samples);
        }

        if index_name == UNFINISHED_PACK {
            self.rename(UNFINISHED_PACK, PACK_INDEX)?;
        }
        Ok(n_there)
    }

    /// Writes the index, unless an earlier call wrote the same one. Returns its present name.
    fn begin(&self, plan: &IndexColumns) -> Result<&'static str, PackError> {
        if let Some(name) = shards::index_name(self.to) {
            let path = self.to.join(name);
            if fs::read(&path).map_err(|source| unwritable(&path, source))? != plan.bytes {
                return Err(PackError::OtherPack(self.to.to_owned()));
            }
            return Ok(name);
        }

        let part = format!("{UNFINISHED_PACK}.part");
        let entries = fs::read_dir(self.to).map_err(|source| unwritable(self.to, source))?;
        if entries
            .flatten()
            .any(|entry| entry.file_name() != *part && entry.file_name() != SPOOL)
        {
            return Err(PackError::Occupied(self.to.to_owned()));
        }

        let mut file = self.change(&part, |path| File::create(path))?;
        self.change(&part, |_| file.write_all(&plan.bytes))?;
        self.change(&part, |_| file.sync_all())?;
        self.rename(&part, UNFINISHED_PACK)?;
        Ok(UNFINISHED_PACK)
    }

    fn write_shard(
        &self,
        read: Read<'_>,
        plan: &IndexColumns,
        shard: usize,
        progress: &dyn Fn(u64),
    ) -> Result<(), PackError> {
        let name = shards::shard_name(shard);
        let part = format!("{name}.part");
        let mut file = self.change(&part, |path| File::create(path))?;

        let mut left = plan.shard(shard);
        let mut hashes = Vec::new();
        while !left.is_empty() {
            let most = left.end.min(left.start + FILES_AT_ONCE);
            let is_too_much = |last: &u64| plan.n_bytes(left.start..last + 1) > BYTES_AT_ONCE;
            let end = (left.start + 1..most).find(is_too_much).unwrap_or(most);
            let hashed = |sample| read(Sample(sample)).map(|bytes| (Hash::from(blake3::hash(&bytes)), bytes));
            for (hash, bytes) in parallel::io(left.start..end, hashed)? {
                self.change(&part, |_| file.write_all(&bytes))?;
                hashes.push(hash);
            }
            left.start = end;
            progress(end);
        }

        hashes.push(shards::sealed(plan, shard, &hashes));
        self.change(&part, |_| file.write_all(hashes.as_flattened()))?;
        self.change(&part, |_| file.sync_all())?;
        self.rename(&part, &name)
    }

    fn rename(&self, old: &str, new: &str) -> Result<(), PackError> {
        self.change(new, |new| fs::rename(self.to.join(old), new))?;
        m2t_system::sync_folder(self.to).map_err(|source| unwritable(self.to, source))
    }

    fn change<T>(&self, name: &str, what: impl FnOnce(&Path) -> io::Result<T>) -> Result<T, PackError> {
        let path = self.to.join(name);
        let changed = (self.before)(&path).and_then(|()| what(&path));
        changed.map_err(|source| PackError::Write { path, source })
    }
}

fn read(index: &Index, sample: Sample) -> Result<Vec<u8>, PackError> {
    let path = index.locate(sample);
    let mut bytes = Vec::new();
    match index.read_file(sample, &mut bytes) {
        Ok(()) => Ok(bytes),
        Err(source) => Err(PackError::Read { path, source }),
    }
}

pub(super) fn unwritable(path: &Path, source: io::Error) -> PackError {
    let path = path.to_owned();
    PackError::Write { path, source }
}

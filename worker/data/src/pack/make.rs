//! Packs a folder or archives.
//!
//! ```text
//!  unfinished.m2t ──► each shard: written as .part, synced, renamed ──► unfinished.m2t renamed to index.m2t
//! ```
//! A file gets its name only after its content is on the disk. If the process is killed at any point, the
//! same call continues with the next shard and produces the same bytes. Only `.part` files are ever
//! overwritten. Images are not decoded: a pack contains damaged files like its folder.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use m2t_bucket::BucketUrl;
use m2t_common::sampler::Sample;

use super::convert::{SPOOL, convert};
use super::{Hash, INDEX, Shard, UNFINISHED};
use crate::index::{DraftFile, Index, IndexColumns, IndexDraft, IndexError, IndexOrigin};
use crate::location::Location;
use crate::volume::Volume;
use crate::{Cache, Note, Opener, Progress, parallel};

/// Default size of a shard in bytes. Shards are larger if there would be too many of them.
pub const SHARD_SIZE: u64 = 1 << 30;
/// Every trainer keeps all shards open, and most systems allow a process 1,024 open files.
const MAX_SHARDS: u64 = 512;
/// Limits of a group of files that is read in parallel before it is written.
const FILES_AT_ONCE: u64 = 256;
const BYTES_AT_ONCE: u64 = 64 << 20;

#[derive(Clone, Debug)]
pub struct Pack {
    pub from: PathBuf,
    /// A new or empty folder, or one with an unfinished pack.
    pub to: PathBuf,
    /// Bytes of images per shard; a larger image gets a shard of its own. Defaults to about [`SHARD_SIZE`].
    pub shard_size: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Packed {
    pub n_samples: u64,
    pub bytes: u64,
    pub n_shards: usize,
    /// Number of shards that an earlier call had finished.
    pub n_there: usize,
    pub fingerprint: String,
    /// What the pack leaves out of the data, and where their held-out images went.
    pub notes: Vec<Note>,
}

#[derive(Debug, thiserror::Error)]
pub enum PackError {
    #[error(transparent)]
    Data(#[from] IndexError),
    #[error("{0} is already a pack; copy its files instead")]
    IsPack(PathBuf),
    /// A pack inside the data folder would be indexed as one of its classes.
    #[error("the pack {to} would lie within the data folder {from}; put it elsewhere")]
    Within { to: PathBuf, from: PathBuf },
    #[error("{0} holds other files; give a new or an empty folder")]
    Occupied(PathBuf),
    #[error(
        "{0} holds a pack of other data or with another shard size; pass the same folder and size as before, \
         or a new folder"
    )]
    OtherPack(PathBuf),
    #[error("a shard size of {size} would make {n} files, more than {MAX_SHARDS}; pass at least {} with --shard-size", size.saturating_mul(n.div_ceil(MAX_SHARDS).saturating_mul(2)))]
    TooManyShards { size: u64, n: u64 },
    #[error("another m2t data pack process is writing {0}; wait until it has finished")]
    Busy(PathBuf),
    #[error(
        "the image {path} cannot be packed; make sure that it can be read and that nothing changes the data \
         folder, then run the command again"
    )]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "{path} cannot be written; check permissions and free space, then run the command again to continue"
    )]
    Write { path: PathBuf, source: io::Error },
}

/// Calls `progress` with the number of finished images and their total.
pub fn pack(what: &Pack, progress: &dyn Fn(u64, u64)) -> Result<Packed, PackError> {
    pack_reading(what, &|_, _| {}, progress)
}

/// Like [`pack`], and calls `reading` while archives are listed or converted.
pub fn pack_reading(
    what: &Pack,
    reading: Progress<'_>,
    progress: &dyn Fn(u64, u64),
) -> Result<Packed, PackError> {
    IndexError::refuse_bucket(&what.to)?;
    let cache = Cache::none();
    let opener = Opener::new(&cache).with_progress(reading);
    match opener.open(&what.from) {
        Err(IndexError::NeedsPack { .. }) => convert(what, opener, progress),
        index => pack_index(&index?, what, progress, &|_| Ok(())),
    }
}

/// Calls `before` ahead of each change on disk, so that tests can make any change fail.
pub(crate) fn pack_index(
    index: &Index,
    what: &Pack,
    progress: &dyn Fn(u64, u64),
    before: &dyn Fn(&Path) -> io::Result<()>,
) -> Result<Packed, PackError> {
    if *index.origin() == IndexOrigin::Packed {
        return Err(PackError::IsPack(what.from.clone()));
    }
    let plan = plan(&index.columns, what.shard_size)?;
    let out = Output { to: &what.to, before };
    let _lock = out.enter(&what.from)?;
    write(index, &plan, &out, progress)
}

pub(super) fn write(
    index: &Index,
    plan: &IndexColumns,
    out: &Output<'_>,
    progress: &dyn Fn(u64, u64),
) -> Result<Packed, PackError> {
    let n_samples = plan.n_samples();
    let index_name = out.begin(plan)?;
    let mut n_there = 0;
    for shard in 0..plan.n_shards() {
        // Size and checksums suffice, because a shard gets its name once it is on the disk.
        if Shard::open(&Volume::default(), out.to, plan, shard).is_ok_and(|there| there.hashes(plan).is_ok())
        {
            n_there += 1;
        } else {
            out.write_shard(index, plan, shard, &|sample| progress(sample, n_samples))?;
        }
        progress(plan.shard(shard).end, n_samples);
    }
    if index_name == UNFINISHED {
        out.rename(UNFINISHED, INDEX)?;
    }
    Ok(Packed {
        n_samples,
        bytes: plan.n_bytes(0..n_samples),
        n_shards: plan.n_shards(),
        n_there,
        fingerprint: plan.facts().fingerprint,
        notes: index.notes().to_vec(),
    })
}

/// Returns the index with shards, each of which takes as many files as fit.
pub(super) fn plan(columns: &IndexColumns, shard_size: Option<u64>) -> Result<IndexColumns, PackError> {
    let total = columns.n_bytes(0..columns.n_samples());
    let size = shard_size.unwrap_or_else(|| SHARD_SIZE.max(total.div_ceil(MAX_SHARDS / 2)));
    let mut draft = IndexDraft::default();
    for (sample, entry) in (0..).zip(columns.entries()) {
        let is_full = |first: &u64| columns.n_bytes(*first..sample + 1) > size;
        if draft.shards.last().is_none_or(is_full) {
            draft.shards.push(sample);
        }
        let files = draft.classes.entry(entry.class_name.to_owned()).or_default();
        let (below, size) = (entry.below.into(), entry.size);
        files.push(DraftFile { below, size });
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

    /// Writes the index, unless an earlier call wrote the same one. Returns its present name.
    fn begin(&self, plan: &IndexColumns) -> Result<&'static str, PackError> {
        if let Some(name) = super::index_name(self.to) {
            let path = self.to.join(name);
            if fs::read(&path).map_err(|source| unwritable(&path, source))? != plan.bytes {
                return Err(PackError::OtherPack(self.to.to_owned()));
            }
            return Ok(name);
        }
        let part = format!("{UNFINISHED}.part");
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
        self.rename(&part, UNFINISHED)?;
        Ok(UNFINISHED)
    }

    fn write_shard(
        &self,
        index: &Index,
        plan: &IndexColumns,
        shard: usize,
        progress: &dyn Fn(u64),
    ) -> Result<(), PackError> {
        let name = super::shard_name(shard);
        let part = format!("{name}.part");
        let mut file = self.change(&part, |path| File::create(path))?;
        let (mut left, mut hashes) = (plan.shard(shard), Vec::new());
        while !left.is_empty() {
            let most = left.end.min(left.start + FILES_AT_ONCE);
            let is_too_much = |last: &u64| plan.n_bytes(left.start..last + 1) > BYTES_AT_ONCE;
            let end = (left.start + 1..most).find(is_too_much).unwrap_or(most);
            for (hash, bytes) in parallel::io(left.start..end, |sample| read(index, Sample(sample)))? {
                self.change(&part, |_| file.write_all(&bytes))?;
                hashes.push(hash);
            }
            left.start = end;
            progress(end);
        }
        hashes.push(super::sealed(plan, shard, &hashes));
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

fn read(index: &Index, sample: Sample) -> Result<(Hash, Vec<u8>), PackError> {
    let (path, mut bytes) = (index.locate(sample), Vec::new());
    match index.read_file(sample, &mut bytes) {
        Ok(()) => Ok((blake3::hash(&bytes).into(), bytes)),
        Err(source) => Err(PackError::Read { path, source }),
    }
}

pub(super) fn unwritable(path: &Path, source: io::Error) -> PackError {
    let path = path.to_owned();
    PackError::Write { path, source }
}

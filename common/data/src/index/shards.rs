//! The format of packs: data folders stored in a few large files, which contain the unchanged images in sample order.
//!
//! ```text
//! OUT/index.m2t         the index, with the first sample of each shard; written last, marks a complete pack
//! OUT/shard-00000.m2t   images, BLAKE3 of each image, and a seal that binds these hashes to the shard
//! OUT/annotations.m2t/  a second pack, only if the data have masks or boxes; see `pack_annotations`
//! OUT/unfinished.m2t    the future index.m2t, while the pack is being made
//! ```
//! A pack has the fingerprint and the sample numbers of its folder, so it can replace the folder anywhere.
//!
//! Shards are read, not mapped, because their pages are used only once per epoch. Also, SIGBUS kills the
//! reader of a mapped file that is shortened or whose disk fails, while `pread` returns an error. Opening a
//! pack compares sizes only; [`check`](crate::check) and [`unpack`](crate::pack::unpack::unpack) verify the contents.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use bytes::Bytes;

use super::IndexColumns;
use crate::base::FileKind;
use crate::base::error::IndexError;
use crate::base::file_names::{PACK_INDEX, UNFINISHED_PACK};
use crate::base::mapped::map_file;
use crate::storage::bucket::{Reading, RemoteFile};
use crate::storage::volume::{DataFile, Volume};

pub(crate) type Hash = [u8; HASH];
const HASH: usize = 32;

/// An open shard file, whose size was verified.
#[derive(Debug)]
pub(crate) struct Shard {
    number: usize,
    pub(super) path: PathBuf,
    pub(super) file: DataFile,
}

pub(crate) fn open(volume: &Volume, dir: &Path) -> Result<(IndexColumns, Vec<Shard>), IndexError> {
    let has = |name| Ok::<_, IndexError>(volume.kind(&dir.join(name))? == Some(FileKind::File));
    if !has(PACK_INDEX)? && has(UNFINISHED_PACK)? {
        return Err(IndexError::UnfinishedPack(dir.to_owned()));
    }

    let path = dir.join(PACK_INDEX);
    let bytes = volume.open(&path, Reading::InOrder).and_then(|file| load(&file));
    let bytes = bytes.map_err(|source| unreadable(&path, source))?;
    let columns = IndexColumns::parse(bytes).map_err(|what| damaged(&path, what))?;
    if columns.n_shards() == 0 {
        return Err(damaged(&path, "it is an index without shards"));
    }

    let shards = (0..columns.n_shards()).map(|number| Shard::open(volume, dir, &columns, number));
    let shards = shards.collect::<Result<_, _>>()?;
    Ok((columns, shards))
}

impl Shard {
    pub(crate) fn open(
        volume: &Volume,
        dir: &Path,
        columns: &IndexColumns,
        number: usize,
    ) -> Result<Self, IndexError> {
        let path = dir.join(shard_name(number));
        let opened = volume
            .open(&path, Reading::Scattered)
            .and_then(|file| Ok((file.size()?, file)));
        let (found, file) = opened.map_err(|source| unreadable(&path, source))?;

        let samples = columns.shard(number);
        // The hashes, the seal and the images.
        let expected = (samples.end - samples.start + 1) * HASH as u64 + columns.n_bytes(samples);
        if found != expected {
            let what = format!("it has {found} bytes instead of {expected}");
            return Err(damaged(&path, &what));
        }
        Ok(Self { number, path, file })
    }

    /// Reads the file of a sample and replaces the content of `bytes`.
    pub(crate) fn read(&self, columns: &IndexColumns, sample: u64, bytes: &mut Vec<u8>) -> io::Result<()> {
        let Self { number, path, file } = self;
        let within = columns.n_bytes(columns.shard(*number).start..sample);
        let size = columns.n_bytes(sample..sample + 1);
        bytes.resize(usize::try_from(size).map_err(io::Error::other)?, 0);

        let read = file.read_exact_at(bytes, within).or_else(|error| match file {
            // After a fail-over of its server, an open file may stay stale for ever.
            DataFile::Disk(_) => File::open(path).map_err(|_| error)?.read_exact_at(bytes, within),
            DataFile::Bucket(_) => Err(error),
        });
        read.map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => {
                let what = format!("the pack's file {} is truncated", path.display());
                io::Error::new(error.kind(), what)
            }
            _ => error,
        })
    }

    pub(crate) fn in_bucket(&self) -> Option<&RemoteFile> {
        self.file.in_bucket()
    }

    /// Returns the BLAKE3 that each file had when it was packed, in sample order.
    pub(crate) fn hashes(&self, columns: &IndexColumns) -> Result<Vec<Hash>, IndexError> {
        let Self { number, path, file } = self;
        let samples = columns.shard(*number);
        let mut hashes = vec![[0; HASH]; samples.clone().count() + 1];
        file.read_exact_at(hashes.as_flattened_mut(), columns.n_bytes(samples))
            .map_err(|source| unreadable(path, source))?;

        let seal = hashes.pop();
        if seal != Some(sealed(columns, *number, &hashes)) {
            return Err(damaged(path, "its checksums do not match"));
        }
        Ok(hashes)
    }
}

/// The cache may lose a block at any time, so an index from a bucket is not mapped.
fn load(index: &DataFile) -> io::Result<Bytes> {
    if let DataFile::Disk(file) = index {
        return map_file(file);
    }
    let mut bytes = Vec::new();
    index.read_up_to(u64::MAX, &mut bytes)?;
    Ok(bytes.into())
}

/// Returns the name that the index has in `dir`, if a pack was begun there.
pub(crate) fn index_name(dir: &Path) -> Option<&'static str> {
    let mut names = [PACK_INDEX, UNFINISHED_PACK].into_iter();
    names.find(|name| dir.join(name).is_file())
}

pub(crate) fn shard_name(shard: usize) -> String {
    format!("shard-{shard:05}.m2t")
}

/// Binds the hashes to this shard of this pack.
pub(crate) fn sealed(columns: &IndexColumns, shard: usize, hashes: &[Hash]) -> Hash {
    let pack = columns.fingerprint.as_slice();
    let shard = (shard as u64).to_le_bytes();
    blake3::hash(&[b"m2t shard 1\n", pack, &shard, hashes.as_flattened()].concat()).into()
}

fn unreadable(path: &Path, source: io::Error) -> IndexError {
    let path = path.to_owned();
    IndexError::of_store(source).unwrap_or_else(|source| IndexError::ReadPack { path, source })
}

fn damaged(path: &Path, what: &str) -> IndexError {
    IndexError::DamagedPack {
        path: path.to_owned(),
        what: what.to_owned(),
    }
}

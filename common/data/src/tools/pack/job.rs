//! What is to be packed, and how that ended.

use std::io;
use std::path::PathBuf;

use m2t_common::note::Note;
use m2t_common::recipe::AnnotationOptions;

use crate::base::error::IndexError;

/// Default size of a shard in bytes. Shards are larger if there would be too many of them.
pub const SHARD_SIZE: u64 = 1 << 30;
/// Every trainer keeps all shards open, and most systems allow a process 1,024 open files.
pub(super) const MAX_SHARDS: u64 = 512;

#[derive(Clone, Debug)]
pub struct Pack {
    pub from: PathBuf,
    /// A new or empty folder, or one with an unfinished pack.
    pub to: PathBuf,
    /// Bytes of images per shard; a larger image gets a shard of its own. Defaults to about [`SHARD_SIZE`].
    pub shard_size: Option<u64>,
}

/// Which of the images a pack takes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Choice<'a> {
    /// The column of parquet files; by default the usual one.
    pub image_column: Option<&'a str>,
    pub leaves_out_masks: bool,
    pub skips_damaged: bool,
    pub annotations: Option<&'a AnnotationOptions>,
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
        "the file {path} cannot be packed; make sure that it can be read and that nothing changes the data \
         folder, then run the command again"
    )]
    Read { path: PathBuf, source: io::Error },
    #[error(
        "{path} cannot be written; check permissions and free space, then run the command again to continue"
    )]
    Write { path: PathBuf, source: io::Error },
}

//! Makes packs, and restores their folders. A pack holds the unchanged images of a data set in a few large files,
//! and its annotations.

mod annotations;
mod convert;
mod job;
pub mod unpack;
mod writer;

use std::io;
use std::path::Path;

use m2t_common::recipe::AnnotationOptions;

use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::index::{Index, IndexOrigin, Opener};
use crate::names::tree::Progress;
use annotations::KeptFiles;
use convert::convert;
use writer::{Output, plan, write};

pub use job::{Choice, Pack, PackError, Packed, SHARD_SIZE};

// Packs a folder or archives. If the process is killed at any point, the same call continues.

/// Calls `progress` with the number of finished images and their total.
pub fn pack(what: &Pack, progress: &dyn Fn(u64, u64)) -> Result<Packed, PackError> {
    pack_reading(what, Choice::default(), &|_, _| {}, progress)
}

/// Like [`pack`], and calls `reading` while archives are listed or converted.
pub fn pack_reading(
    what: &Pack,
    choice: Choice<'_>,
    reading: Progress<'_>,
    progress: &dyn Fn(u64, u64),
) -> Result<Packed, PackError> {
    IndexError::refuse_bucket(&what.to)?;

    let cache = Cache::none();
    let options = &choice.annotations.cloned().unwrap_or_default();
    let opener = Opener::new(&cache).with_progress(reading).without(&options.paths);
    match opener.open(&what.from) {
        Err(IndexError::NeedsPack { .. }) => convert(what, choice, opener, progress),
        Ok(_) | Err(IndexError::DamagedArchive { .. } | IndexError::DamagedArchives(_))
            if choice.skips_damaged =>
        {
            convert(what, choice, opener, progress)
        }
        // The held-out images have masks too.
        Ok(_) if choice.leaves_out_masks => convert(what, choice, opener, progress),
        index => pack_index(&index?, what, options, progress, &|_| Ok(())),
    }
}

/// Calls `before` ahead of each change on disk, so that tests can make any change fail.
pub(crate) fn pack_index(
    index: &Index,
    what: &Pack,
    options: &AnnotationOptions,
    progress: &dyn Fn(u64, u64),
    before: &dyn Fn(&Path) -> io::Result<()>,
) -> Result<Packed, PackError> {
    if *index.origin() == IndexOrigin::Packed {
        return Err(PackError::IsPack(what.from.clone()));
    }

    let plan = plan(&index.columns, what.shard_size)?;
    let kept = KeptFiles::of(index, options, None)?;
    let out = Output { to: &what.to, before };
    let _lock = out.enter(&what.from)?;
    write(index, kept.as_ref(), &plan, &out, progress)
}

#[cfg(test)]
mod tests;

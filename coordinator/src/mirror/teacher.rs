//! Remembers the segments of a frozen teacher, which may take gigabytes to read.

use std::os::unix::fs::MetadataExt;
use std::path::Path;

use m2t_bucket::BucketError;
use m2t_common::recipe::Distillation;

use super::head::segment;
use super::objects::Objects;

/// Tells whether a file has changed.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Stamp {
    inode: u64,
    size: u64,
    /// Time of the last change, in seconds and nanoseconds.
    changed: (i64, i64),
}

/// The teacher as it was last read.
#[derive(Default)]
pub(super) struct KnownTeacher(Option<(Stamp, Vec<String>)>);

impl Stamp {
    /// Returns `None` unless the file `name` in `output` is a teacher.
    pub(super) fn of_teacher(output: &Path, name: &str) -> Option<Self> {
        Distillation::digest_of_file(name)?;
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
    pub(super) fn note(&mut self, stamp: Option<Stamp>, hashes: &[String]) {
        if let Some(stamp) = stamp {
            self.0 = Some((stamp, hashes.to_vec()));
        }
    }

    /// Returns the segments of a teacher that has not changed here or in the mirror.
    pub(super) fn unchanged(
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

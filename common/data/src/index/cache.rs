//! The cache of indices, so that a folder or an archive is listed only once. All processes of a machine map the same file.
//!
//! A cached index is used if its checksum matches, it belongs to the folder, every folder and archive that was read still
//! has its old times, and the files that are sampled still have their sizes. Adding, removing or renaming a file
//! changes the times of its folder. Overwriting files in place does not, but a script that rewrites a data set
//! changes many sizes. If the sample misses a file, its reader reports the changed size.
//!
//! The cache never causes an error: an index that cannot be found or stored is built in memory.
//!
//! In a bucket, hashes of the listed ETags take the place of times. Its objects are cached in the same folder: see
//! [`bucket`](crate::storage::bucket).

use std::fs::{self, File};
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use m2t_system::parallel;

use super::IndexColumns;
use super::scan::Request;
use crate::base::cache::Cache;
use crate::base::mapped::map_file;
use crate::base::{spread, times_of};
use crate::names::PathSet;
use crate::names::location::Location;
use crate::storage::place::Framing;
use crate::storage::volume::Volume;

/// Number of files whose sizes are compared, evenly spread over the index.
const SAMPLED: u64 = 4096;
/// Changes whenever a new version finds other images in a folder. Older indices are then not used.
const RULES: &[u8] = b"10";
/// Age after which an unused index is removed.
const UNUSED: Duration = Duration::from_secs(90 * 24 * 3600);
/// Age after which a partial file of a killed process is removed.
const HALF_WRITTEN: Duration = Duration::from_secs(24 * 3600);
const PREFIX: &str = "index-";
const SUFFIX: &str = ".m2t";
const PREFIX_HALF_WRITTEN: &str = ".index-";

/// What an index is cached under.
pub(super) struct Key {
    volume: Volume,
    /// The folder's path without links.
    pub(super) folder: PathBuf,
    /// What is listed in it, and how.
    pub(super) variant: String,
}

impl Key {
    pub(super) fn of(location: &Location, request: Request<'_>) -> io::Result<Self> {
        let Location { archives, inner, .. } = location;
        let Request {
            takes_masks, purpose, ..
        } = request;
        let files = blake3::hash(format!("{:?} {:?}", location.files, location.labels).as_bytes());
        Ok(Self {
            volume: location.volume.clone(),
            folder: location.volume.canonical(&location.folder)?,
            variant: format!(
                "{archives:?} {inner:?} {takes_masks} {purpose:?} {} {} {files} {:?} {:?}",
                location.is_part(),
                location.names_archives(),
                location.annotations,
                location.other_archives
            ),
        })
    }

    /// Returns the key of an index that leaves out all but the `known` paths.
    pub(super) fn within(&self, known: &PathSet) -> Self {
        Self {
            volume: self.volume.clone(),
            folder: self.folder.clone(),
            variant: format!("{} {}", self.variant, blake3::hash(&known.0)),
        }
    }
}

impl Cache {
    pub(super) fn file_of(&self, key: &Key) -> Option<PathBuf> {
        // The name depends on the machine, because home folders are often shared. Another machine with other
        // data at this path would otherwise replace a mapped file and so kill the processes that read it.
        let machine = fs::read("/proc/sys/kernel/hostname").unwrap_or_default();
        let parts = [
            RULES,
            &machine,
            key.folder.as_os_str().as_bytes(),
            key.variant.as_bytes(),
        ];

        let hash = blake3::hash(&parts.join(&0));
        let name = format!("{PREFIX}{}{SUFFIX}", &hash.to_hex()[..24]);
        Some(self.folder()?.join(name))
    }

    pub(super) fn find(&self, key: &Key) -> Option<IndexColumns> {
        let file = File::open(self.file_of(key)?).ok()?;
        let columns = IndexColumns::parse(map_file(&file).ok()?).ok()?;

        let is_unchanged = || match key.volume.remote(&key.folder) {
            Some(_) => is_as_listed(&key.volume, &columns),
            None => self.is_as_walked(&columns),
        };
        if columns.root() != key.folder || !is_unchanged() {
            return None;
        }

        // Marks the index as used. Fails if another user owns the file, which does no harm.
        let _ = file.set_modified(SystemTime::now());
        Some(columns)
    }

    fn is_as_walked(&self, columns: &IndexColumns) -> bool {
        let settled = Duration::from_nanos(columns.walked_at).saturating_sub(self.coarsest);
        let settled = [settled.as_secs().cast_signed(), settled.subsec_nanos().into()];
        let same_times = parallel::io(columns.folders(), |(path, then)| {
            let is_old =
                times_of(&columns.root().join(path)) == then && then.iter().all(|time| *time < settled);
            is_old.then_some(()).ok_or(())
        });

        let n = columns.n_samples().min(SAMPLED);
        let same_size = |number| {
            let sample = spread(number, n, columns.n_samples());
            has_indexed_size(columns, sample).then_some(()).ok_or(())
        };

        columns.folders().len() > 0 && same_times.is_ok() && parallel::io(0..n, same_size).is_ok()
    }

    /// Returns the stored index or, with the reason, the one that could not be stored.
    pub(super) fn keep_or_return(&self, key: &Key, columns: IndexColumns) -> (IndexColumns, Option<String>) {
        match self.keep(key, &columns) {
            Ok(kept) => (kept, None),
            Err(error) => (columns, Some(error.to_string())),
        }
    }

    /// Stores an index and returns it as mapped from the file. Writes under a temporary name and renames, so
    /// that concurrent writers do not harm each other; the last one wins.
    pub(super) fn keep(&self, key: &Key, columns: &IndexColumns) -> io::Result<IndexColumns> {
        let none = || io::Error::new(io::ErrorKind::NotFound, "no cache folder is set");
        let path = self.file_of(key).ok_or_else(none)?;
        let folder = path.parent().ok_or_else(none)?;

        fs::create_dir_all(folder)?;
        remove_unused(folder, &path);
        let mut beside = m2t_system::draft_in(folder, PREFIX_HALF_WRITTEN)?;
        beside.write_all(&columns.bytes)?;

        // Mapped before the rename, so that it is this index even if another process replaces the file
        // meanwhile. `parse` verifies what the disk stored.
        let kept = IndexColumns::parse(map_file(beside.as_file())?).map_err(io::Error::other)?;
        beside.persist(&path)?;
        Ok(kept)
    }
}

/// A member of an archive passes, because the times of the archive vouch for it.
fn has_indexed_size(columns: &IndexColumns, sample: u64) -> bool {
    let entry = columns.entry(sample);
    let mut path = columns.part().join(entry.path());
    if columns.has_places() {
        let place = columns.place(sample);
        if place.framing != Framing::File {
            return true;
        }
        path = columns.holder_file(place).to_owned();
    }

    fs::metadata(columns.root().join(path)).is_ok_and(|found| found.len() == entry.size)
}

fn is_as_listed(bucket: &Volume, columns: &IndexColumns) -> bool {
    let mut stamps = columns.folders();
    stamps.len() > 0
        && stamps.all(|(path, then)| {
            bucket
                .stamp(&columns.root().join(path))
                .is_ok_and(|now| now == then)
        })
}

fn remove_unused(folder: &Path, but: &Path) {
    for path in m2t_system::paths_in(folder) {
        let after = match path.file_name().unwrap_or_default().to_str() {
            Some(name) if name.starts_with(PREFIX) && name.ends_with(SUFFIX) => UNUSED,
            Some(name) if name.starts_with(PREFIX_HALF_WRITTEN) => HALF_WRITTEN,
            _ => continue,
        };

        let modified = path.symlink_metadata().and_then(|found| found.modified());
        let is_unused = modified.is_ok_and(|at| at.elapsed().is_ok_and(|since| since > after));
        if is_unused && path != but {
            let _ = fs::remove_file(path);
        }
    }
}

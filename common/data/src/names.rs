//! From the path that the user gives to the names of the images that are meant, and their classes.

pub(crate) mod annotations;
pub(crate) mod archive_name;
pub(crate) mod bundled_labels;
pub(crate) mod layout;
pub(crate) mod left_out;
pub(crate) mod lists;
pub(crate) mod location;
pub(crate) mod tree;

use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bytes::Bytes;

// The paths of all files and folders at a location, so that a later walk can leave out what has arrived since.

/// The start of the BLAKE3 hash of a path, which is relative to its location.
pub(crate) type PathHash = [u8; 8];

/// Sorted hashes, laid end to end. Runs store them. If a new path collides, the data set's fingerprint reveals it.
#[derive(Clone, Default, PartialEq, Eq)]
pub(crate) struct PathSet(pub(crate) Bytes);

impl PathSet {
    pub(crate) fn of(mut hashes: Vec<PathHash>) -> Self {
        hashes.sort_unstable_by_key(|hash| u64::from_be_bytes(*hash));
        Self(hashes.into_flattened().into())
    }

    pub(crate) fn hash(path: &Path) -> PathHash {
        let hash = blake3::hash(path.as_os_str().as_bytes());
        std::array::from_fn(|i| hash.as_bytes()[i])
    }

    pub(crate) fn len(&self) -> usize {
        self.0.len() / size_of::<PathHash>()
    }

    pub(crate) fn contains(&self, path: &Path) -> bool {
        let (hashes, _) = self.0.as_chunks();
        hashes.binary_search(&Self::hash(path)).is_ok()
    }
}

impl std::fmt::Debug for PathSet {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} paths", self.len())
    }
}

//! Where a machine caches indices and the data of buckets, how much of them, and how it reaches buckets.

use std::path::{Path, PathBuf};
use std::time::Duration;

use m2t_bucket::Access;
use m2t_system::parse_size;

use super::error::IndexError;
use super::shared_listings::Listings;

/// Coarsest resolution of file times. A later change within this period may leave a folder's times unchanged.
const COARSEST_TIMES: Duration = Duration::from_secs(2);

/// The folder that stores indices and the data of buckets, or no folder.
#[derive(Clone, Debug)]
pub struct Cache {
    folder: Option<PathBuf>,
    pub(crate) coarsest: Duration,
    /// Whether people are told what it costs if the data of a bucket do not fit.
    pub(crate) is_wanted: bool,
    pub(crate) listings: Listings,
    /// These two take the place of the environment.
    size: Option<u64>,
    access: Option<Access>,
}

impl Cache {
    /// The folder of cached features, here and in an output folder.
    pub const FEATURES: &str = "features";

    /// Uses `M2T_CACHE`, or else `m2t` in `XDG_CACHE_HOME` or `~/.cache`. No cache if `M2T_CACHE` is empty.
    pub fn usual() -> Self {
        let named = |name: &str| std::env::var_os(name).map(PathBuf::from);
        let folder = match named("M2T_CACHE") {
            Some(folder) => Some(folder).filter(|folder| !folder.as_os_str().is_empty()),
            // The XDG specification requires a relative path to be ignored.
            None => named("XDG_CACHE_HOME")
                .filter(|folder| folder.is_absolute())
                .or_else(|| named("HOME").map(|home| home.join(".cache")))
                .map(|folder| folder.join("m2t")),
        };

        Self {
            listings: folder.as_deref().map(Listings::of_process).unwrap_or_default(),
            ..Self::new(folder)
        }
    }

    /// For work that reads its data once.
    pub fn none() -> Self {
        Self {
            is_wanted: false,
            ..Self::new(None)
        }
    }

    /// The folder is created when it is first needed.
    pub fn at(folder: &Path) -> Self {
        Self::new(Some(folder.to_owned()))
    }

    /// Reaches buckets with `access`, whatever the environment says.
    pub fn with_access(self, access: Access) -> Self {
        Self {
            access: Some(access),
            ..self
        }
    }

    /// Removes the listings that this process was given, so that the next one that needs them asks the store.
    pub fn discard_inherited_listings(&self) {
        self.listings.discard_inherited();
    }

    fn new(folder: Option<PathBuf>) -> Self {
        Self {
            folder,
            coarsest: COARSEST_TIMES,
            is_wanted: true,
            listings: Listings::default(),
            size: None,
            access: None,
        }
    }

    pub fn folder(&self) -> Option<&Path> {
        self.folder.as_deref()
    }

    /// Returns the bytes that the data of buckets and the features of teachers may take together, if the user has chosen them.
    pub fn size(&self) -> Result<Option<u64>, IndexError> {
        let text = std::env::var_os("M2T_CACHE_SIZE").unwrap_or_default();
        if self.size.is_some() || text.is_empty() {
            return Ok(self.size);
        }

        match parse_size(&text.to_string_lossy()) {
            Ok(size) => Ok(Some(size)),
            Err(problem) => Err(IndexError::Bucket(format!(
                "M2T_CACHE_SIZE cannot be used: {problem}"
            ))),
        }
    }

    pub(crate) fn access(&self) -> Result<Access, IndexError> {
        Ok(self.access.clone().map_or_else(Access::from_environment, Ok)?)
    }
}

#[cfg(test)]
mod tests {
    use super::Cache;

    impl Cache {
        /// Limits the data of buckets to `size` bytes, whatever `M2T_CACHE_SIZE` says.
        pub(crate) fn with_size(self, size: u64) -> Self {
            Self {
                size: Some(size),
                ..self
            }
        }
    }
}

//! `keys.json`. It is reloaded when it changes, so that a revocation needs no restart.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::SystemTime;

use m2t_common::protocol::access::Keys;
use m2t_common::{UsageError, usage};

use super::folder::{self, SecurityFolder};
use crate::lock;

pub(super) const NAME: &str = "keys.json";

#[derive(Debug)]
pub(super) struct KeyFile {
    path: PathBuf,
    read: Mutex<CachedKeys>,
    writing: Mutex<()>,
}

#[derive(Debug)]
struct CachedKeys {
    keys: Arc<Keys>,
    stamp: Option<Stamp>,
}

/// Modification time and inode. Both change with the content, because the file is always replaced.
type Stamp = (SystemTime, u64);

impl KeyFile {
    /// Reads the file, or creates it with a first key.
    pub(super) fn open(folder: &SecurityFolder) -> anyhow::Result<Self> {
        let path = folder.file(NAME);
        // The stamp is taken first, so that a change during the read is noticed later.
        let stamp = stamp(&path);
        let found = read(&path)?;

        let keys = Arc::new(found.clone().unwrap_or_default());
        let file = Self {
            path,
            read: Mutex::new(CachedKeys { keys, stamp }),
            writing: Mutex::default(),
        };
        if found.is_none() {
            let key = super::random()?;
            file.change(|keys| keys.rotate(key, super::now()))?;
        }
        Ok(file)
    }

    /// Returns the current keys. If the file cannot be read, the previous keys stay valid.
    pub(super) fn current(&self) -> Arc<Keys> {
        let mut last = lock(&self.read);
        let stamp = stamp(&self.path);
        if stamp != last.stamp {
            last.stamp = stamp;
            match read(&self.path) {
                Ok(Some(keys)) => {
                    tracing::info!("keys.json has changed; its keys apply now");
                    last.keys = Arc::new(keys);
                }
                Ok(None) => tracing::warn!(
                    "{} is missing; still using the previous keys",
                    self.path.display()
                ),
                Err(error) => {
                    tracing::warn!("could not reload the keys: {error}; still using the previous ones");
                }
            }
        }

        Arc::clone(&last.keys)
    }

    /// Changes the keys. If the file cannot be written, the change applies until the coordinator stops.
    pub(super) fn change(&self, change: impl FnOnce(&mut Keys)) -> anyhow::Result<()> {
        let _one_at_a_time = self.writing.lock();
        let mut keys = (*self.current()).clone();
        change(&mut keys);

        // Clients are checked while the file is written.
        lock(&self.read).keys = Arc::new(keys.clone());
        folder::write(&self.path, &serde_json::to_string_pretty(&keys)?)?;
        lock(&self.read).stamp = stamp(&self.path);
        Ok(())
    }
}

fn stamp(path: &Path) -> Option<Stamp> {
    let found = path.metadata().ok()?;
    Some((found.modified().ok()?, found.ino()))
}

fn read(path: &Path) -> Result<Option<Keys>, UsageError> {
    let keys = folder::read(path)?.map(|text| serde_json::from_str(&text));
    keys.transpose()
        .map_err(|e| usage!("{} is not a valid key file: {e}", path.display()))
}

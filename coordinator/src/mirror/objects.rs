//! The objects of a mirror, and what they hold. An object counts only once it was read back from the store.

use std::collections::BTreeMap;
use std::io::{self, Read};
use std::sync::Arc;

use m2t_bucket::{BucketError, ETag, Object};
use m2t_run_files::checkpoints::CHECKPOINTS;

use super::head::{RECORDS, SEGMENT_BYTES, hash, segment};
use super::store::{Store, download_hashed};

pub(super) struct Objects {
    store: Arc<dyn Store>,
    listed: BTreeMap<String, Object>,
    /// The version of each object that was read, and the hash of its content.
    read: BTreeMap<String, (ETag, String)>,
}

impl Objects {
    pub(super) fn new(store: Arc<dyn Store>) -> Self {
        Self {
            store,
            listed: BTreeMap::new(),
            read: BTreeMap::new(),
        }
    }

    /// Asks the store what it has now. An object with a new version is read again when it is needed.
    pub(super) fn list(&mut self) -> Result<(), BucketError> {
        let objects = [self.store.list(RECORDS)?, self.store.list(CHECKPOINTS)?].concat();
        let named = objects.into_iter().map(|object| (object.name.clone(), object));
        self.listed = named.collect();

        self.read
            .retain(|name, (etag, _)| self.listed.get(name).is_some_and(|now| now.etag == *etag));
        Ok(())
    }

    /// Returns the names of the objects that were read.
    pub(super) fn verified(&self) -> Vec<String> {
        self.read.keys().cloned().collect()
    }

    /// Has these objects read again, because a store may damage one and keep its version.
    pub(super) fn doubt(&mut self, names: &[String]) {
        for name in names {
            self.read.remove(name);
        }
    }

    /// Returns the hash of an object's content; `None` if there is no such object.
    pub(super) fn hash_of(&mut self, name: &str) -> Result<Option<&str>, BucketError> {
        if !self.read.contains_key(name)
            && let Some(object) = self.listed.get(name)
            && let Some(found) = download_hashed(&*self.store, object, &mut io::sink())?
        {
            self.read.insert(name.to_owned(), (object.etag.clone(), found));
        }
        Ok(self.read.get(name).map(|(_, found)| found.as_str()))
    }

    pub(super) fn has(&mut self, name: &str, expected: &str) -> Result<bool, BucketError> {
        Ok(self.hash_of(name)? == Some(expected))
    }

    /// Uploads `size` bytes with the hash `expected`, and reads them back.
    pub(super) fn put(
        &mut self,
        name: &str,
        content: &mut dyn Read,
        size: u64,
        expected: &str,
    ) -> anyhow::Result<()> {
        self.read.remove(name);
        self.store.put(name, content, size)?;
        self.listed.insert(name.to_owned(), self.store.find(name)?);

        anyhow::ensure!(
            self.has(name, expected)?,
            "{} does not hold what was written to it",
            self.store.url().join(name)
        );
        Ok(())
    }

    /// Uploads `bytes` unless the object has them.
    pub(super) fn provide(&mut self, name: &str, mut bytes: &[u8]) -> anyhow::Result<()> {
        let expected = hash(bytes);
        let size = bytes.len() as u64;
        if self.has(name, &expected)? {
            return Ok(());
        }
        self.put(name, &mut bytes, size, &expected)
    }

    /// Provides the segments of a file, and returns their hashes.
    pub(super) fn provide_segments(&mut self, mut content: impl Read) -> anyhow::Result<Vec<String>> {
        let mut hashes = Vec::new();
        let mut bytes = Vec::new();
        while content.by_ref().take(SEGMENT_BYTES).read_to_end(&mut bytes)? > 0 {
            let hash = hash(&bytes);
            self.provide(&segment(&hash), &bytes)?;
            hashes.push(hash);
            bytes.clear();
        }
        Ok(hashes)
    }

    /// Returns the names below `records/` that could be those of segments.
    pub(super) fn segment_names(&self) -> Vec<String> {
        let small = self.listed.values().filter(|object| object.size <= SEGMENT_BYTES);
        let names = small.filter_map(|object| object.name.strip_prefix(RECORDS)?.strip_prefix('/'));
        let hashes = names.filter(|name| blake3::Hash::from_hex(name).is_ok());
        hashes.map(str::to_owned).collect()
    }

    pub(super) fn delete(&mut self, name: &str) -> Result<(), BucketError> {
        self.store.delete(name)?;
        self.listed.remove(name);
        self.read.remove(name);
        Ok(())
    }
}

//! Writes and deletes objects. An object appears whole or not at all.

use std::io::{self, Read};

use bytes::Bytes;
use object_store::multipart::MultipartStore;
use object_store::path::Path;
use object_store::{MultipartId, ObjectStore, ObjectStoreExt, PutMode, UpdateVersion};

use crate::error::Failure;
use crate::transport::finish;
use crate::{Bucket, BucketError, ETag};

/// Size of the parts of a file, unless it would have more than S3 allows.
const PART: u64 = 8 << 20;
const MAX_PARTS: u64 = 10_000;

impl Bucket {
    /// Creates or replaces an object.
    pub fn put(&self, name: &str, bytes: &[u8]) -> Result<ETag, BucketError> {
        let bytes = Bytes::copy_from_slice(bytes);
        self.repeat(name, |key| self.put_once(key, &bytes, PutMode::Overwrite))
    }

    /// Creates an object, or returns [`BucketError::ConditionFailed`] if it exists.
    ///
    /// If an answer was lost, an object with these very bytes counts as this call's. So writers that compete for a name
    /// must write different bytes.
    pub fn create(&self, name: &str, bytes: &[u8]) -> Result<ETag, BucketError> {
        self.put_if(name, bytes, |key, bytes| {
            self.put_once(key, bytes, PutMode::Create)
        })
    }

    /// Replaces the version `expected`, or returns [`BucketError::ConditionFailed`] if the object is another or gone.
    /// Lost answers are treated as in [`Self::create`].
    pub fn update(&self, name: &str, bytes: &[u8], expected: &ETag) -> Result<ETag, BucketError> {
        let updated = self.put_if(name, bytes, |key, bytes| {
            // Some releases of MinIO heed the condition only if the object exists.
            match self.find_once(key.as_ref()) {
                // The answer to HEAD has no room for a reason.
                Err(Failure::NotFound | Failure::Refused(_)) => drop(self.get_once(key.as_ref())?),
                found => drop(found?),
            }

            self.if_match(key.as_ref(), expected, |condition| {
                let version = UpdateVersion {
                    e_tag: Some(condition),
                    version: None,
                };
                self.put_once(key, bytes, PutMode::Update(version))
            })
        });

        match updated {
            Err(BucketError::NotFound(url)) => Err(BucketError::ConditionFailed(url)),
            result => result,
        }
    }

    /// Like [`Self::put`] for the next `size` bytes of `content`. It is an error if there are fewer. Holds one part in
    /// memory: 8 MiB for objects up to 80 GB.
    pub fn put_stream(&self, name: &str, content: &mut dyn Read, size: u64) -> Result<ETag, BucketError> {
        if size <= PART {
            return self.put(name, &self.read_part(name, content, size)?);
        }

        let upload = self.repeat(name, |key| finish(self.store.create_multipart(key)))?;
        let result = self.put_parts(name, &upload, content, size);
        if result.is_err() {
            // If this fails too, the parts stay until a rule of the bucket removes them.
            let _ = finish(self.store.abort_multipart(&self.url().join(name).key()?, &upload));
        }
        result
    }

    /// Succeeds also if there is no such object.
    pub fn delete(&self, name: &str) -> Result<(), BucketError> {
        match self.repeat(name, |key| finish(self.store.delete(key))) {
            Err(BucketError::NotFound(_)) => Ok(()),
            result => result,
        }
    }

    /// Repeats a conditional write, and recognises its own bytes after an answer was lost.
    fn put_if(
        &self,
        name: &str,
        bytes: &[u8],
        write: impl Fn(&Path, &Bytes) -> Result<ETag, Failure>,
    ) -> Result<ETag, BucketError> {
        let bytes = Bytes::copy_from_slice(bytes);
        let mut is_repeated = false;
        self.repeat(name, |key| {
            let may_have_arrived = std::mem::replace(&mut is_repeated, true);
            match write(key, &bytes) {
                Err(Failure::ConditionFailed) if may_have_arrived => match self.get_once(key.as_ref()) {
                    Ok((found, etag)) if found == bytes => Ok(etag),
                    Ok(_) | Err(Failure::NotFound) => Err(Failure::ConditionFailed),
                    Err(failure) => Err(failure),
                },
                answer => answer,
            }
        })
    }

    fn put_once(&self, key: &Path, bytes: &Bytes, mode: PutMode) -> Result<ETag, Failure> {
        let answer = finish(self.store.put_opts(key, bytes.clone().into(), mode.into()))?;
        ETag::of(answer.e_tag.as_deref())
    }

    fn put_parts(
        &self,
        name: &str,
        upload: &MultipartId,
        content: &mut dyn Read,
        size: u64,
    ) -> Result<ETag, BucketError> {
        let part_size = PART.max(size.div_ceil(MAX_PARTS));
        let mut parts = Vec::new();
        for start in (0..size).step_by(part_size as usize) {
            let bytes = self.read_part(name, content, part_size.min(size - start))?;
            let part = self.repeat(name, |key| {
                finish(
                    self.store
                        .put_part(key, upload, parts.len(), bytes.clone().into()),
                )
            })?;
            parts.push(part);
        }

        self.repeat(name, |key| {
            let answer = finish(self.store.complete_multipart(key, upload, parts.clone()))?;
            ETag::of(answer.e_tag.as_deref())
        })
    }

    fn read_part(&self, name: &str, content: &mut dyn Read, size: u64) -> Result<Bytes, BucketError> {
        let mut bytes = vec![0; size as usize];
        content
            .read_exact(&mut bytes)
            .map_err(|source| self.local(name, source))?;
        Ok(bytes.into())
    }

    fn local(&self, name: &str, source: io::Error) -> BucketError {
        let url = self.url().join(name);
        BucketError::Local { url, source }
    }
}

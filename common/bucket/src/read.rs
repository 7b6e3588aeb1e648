//! Lists and reads objects.

use std::io::{self, Write};
use std::ops::Range;

use futures_util::TryStreamExt;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::path::Path;
use object_store::{GetOptions, ObjectMeta, ObjectStore, ObjectStoreExt};

use crate::error::Failure;
use crate::transport::finish;
use crate::{Bucket, BucketError, ETag, Folder, Object};

impl Bucket {
    /// Returns all objects below `folder` at any depth, sorted by name. The empty name is the bucket's own address.
    pub fn list(&self, folder: &str) -> Result<Vec<Object>, BucketError> {
        Ok(self.list_pages(folder, None)?.objects)
    }

    /// Returns what lies directly in `folder`.
    pub fn list_folder(&self, folder: &str) -> Result<Folder, BucketError> {
        self.list_pages(folder, Some("/"))
    }

    /// Returns the present version of an object.
    pub fn find(&self, name: &str) -> Result<Object, BucketError> {
        self.repeat(name, |key| self.find_once(key))
    }

    /// Returns the content of a small object, and its version.
    pub fn get(&self, name: &str) -> Result<(Vec<u8>, ETag), BucketError> {
        self.repeat(name, |key| self.get_once(key))
    }

    /// Writes a range of exactly this version of an object to `out`. A body that ends early is continued.
    ///
    /// # Errors
    /// [`BucketError::ConditionFailed`] if the object has been replaced. After any error, `out` may have a part.
    pub fn download(
        &self,
        object: &Object,
        range: Range<u64>,
        out: &mut dyn Write,
    ) -> Result<(), BucketError> {
        let url = self.url().join(&object.name);
        let key = url.key()?;
        let mut left = range;
        let mut attempts = self.attempts();
        while !left.is_empty() {
            let before = left.start;
            match self.download_once(&key, object, &mut left, out) {
                Ok(written) => written.map_err(|source| BucketError::Local {
                    url: url.clone(),
                    source,
                })?,
                Err(Failure::Away(_)) if left.start > before => attempts = self.attempts(),
                Err(failure) => attempts
                    .pause_after(failure)
                    .map_err(|failure| failure.at(&url))?,
            }
        }
        Ok(())
    }

    pub(crate) fn find_once(&self, key: &Path) -> Result<Object, Failure> {
        self.object(&finish(self.store.head(key))?)
    }

    pub(crate) fn get_once(&self, key: &Path) -> Result<(Vec<u8>, ETag), Failure> {
        let answer = finish(self.store.get(key))?;
        let object = self.object(&answer.meta)?;
        let mut body = answer.into_stream();
        let mut bytes = Vec::new();
        while let Some(frame) = finish(body.try_next())? {
            bytes.extend_from_slice(&frame);
        }
        if bytes.len() as u64 != object.size {
            return Err(ended_early());
        }
        Ok((bytes, object.etag))
    }

    /// Moves the start of `left` past what was written. The inner error is that of `out`.
    fn download_once(
        &self,
        key: &Path,
        object: &Object,
        left: &mut Range<u64>,
        out: &mut dyn Write,
    ) -> Result<io::Result<()>, Failure> {
        let answer = self.if_match(key, &object.etag, |condition| {
            let options = GetOptions {
                if_match: Some(condition),
                range: Some(left.clone().into()),
                ..GetOptions::default()
            };
            finish(self.store.get_opts(key, options))
        })?;
        // Not every store heeds the condition.
        if self.object(&answer.meta)? != *object || answer.range != *left {
            return Err(Failure::ConditionFailed);
        }
        let mut body = answer.into_stream();
        while let Some(frame) = finish(body.try_next())? {
            if frame.len() as u64 > left.end - left.start {
                return Err(Failure::not_s3());
            }
            if let Err(error) = out.write_all(&frame) {
                return Ok(Err(error));
            }
            left.start += frame.len() as u64;
        }
        if left.is_empty() {
            Ok(Ok(()))
        } else {
            Err(ended_early())
        }
    }

    fn list_pages(&self, folder: &str, delimiter: Option<&'static str>) -> Result<Folder, BucketError> {
        let mut found = Folder::default();
        let mut page_token = None;
        loop {
            page_token = self.repeat(folder, |key| {
                let options = PaginatedListOptions {
                    delimiter: delimiter.map(Into::into),
                    page_token: page_token.clone(),
                    ..PaginatedListOptions::default()
                };
                let prefix = format!("{key}/");
                let prefix = Some(prefix.as_str()).filter(|prefix| *prefix != "/");
                let page = match finish(self.store.list_paginated(prefix, options)) {
                    // A folder without objects is an empty list, so it is the bucket that is missing.
                    Err(Failure::NotFound) => Err(Failure::of_status(404, "NoSuchBucket", "")),
                    page => page,
                }?;
                // Consoles mark a folder with an empty object of its name.
                for meta in page.result.objects.iter().filter(|meta| meta.location != *key) {
                    found.objects.push(self.object(meta)?);
                }
                found
                    .folders
                    .extend(page.result.common_prefixes.iter().map(|key| self.name_of(key)));
                Ok(page.page_token)
            })?;
            if page_token.is_none() {
                found.objects.sort_by(|a, b| a.name.cmp(&b.name));
                found.folders.sort();
                return Ok(found);
            }
        }
    }

    fn object(&self, meta: &ObjectMeta) -> Result<Object, Failure> {
        Ok(Object {
            name: self.name_of(&meta.location),
            size: meta.size,
            etag: ETag::of(meta.e_tag.as_deref())?,
        })
    }

    fn name_of(&self, key: &Path) -> String {
        let name = key.as_ref().strip_prefix(self.url().prefix());
        name.unwrap_or(key.as_ref()).trim_start_matches('/').to_owned()
    }
}

fn ended_early() -> Failure {
    Failure::Away("its answer ended early".to_owned())
}

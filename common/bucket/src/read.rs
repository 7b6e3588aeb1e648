//! Reads objects.

use std::io::{self, Read, Write};
use std::ops::Range;

use ureq::Body;
use ureq::http::{Method, Response};

use crate::error::Failure;
use crate::transport::{FRAME, failure_of_body};
use crate::{Bucket, BucketError, ETag, Object};

impl Bucket {
    /// Returns the present version of an object.
    pub fn find(&self, name: &str) -> Result<Object, BucketError> {
        self.repeat_read(name, |key| self.find_once(key))
    }

    /// Returns the content of a small object, and its version.
    pub fn get(&self, name: &str) -> Result<(Vec<u8>, ETag), BucketError> {
        self.repeat_read(name, |key| self.get_once(key))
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
        let key = url.readable_key()?;

        let mut left = range;
        let mut attempts = self.attempts();
        while !left.is_empty() {
            let before = left.start;
            let request = || self.download_once(key, object, &mut left, out);
            match self.requests.signer.renewing(request) {
                Ok(written) => written.map_err(|source| BucketError::Local {
                    url: url.clone(),
                    source,
                })?,
                // An attempt that has brought some bytes renews the patience.
                Err(Failure::Away(_)) if left.start > before => attempts = self.attempts(),
                Err(failure) => attempts
                    .pause_after(failure)
                    .map_err(|failure| failure.at(&url))?,
            }
        }
        Ok(())
    }

    pub(crate) fn find_once(&self, key: &str) -> Result<Object, Failure> {
        let answer = self.requests.send(self.requests.for_object(Method::HEAD, key))?;
        let size = header(&answer, "content-length").and_then(|size| size.parse().ok());
        Ok(Object {
            name: self.name_of(key),
            size: size.ok_or_else(Failure::not_s3)?,
            etag: ETag::of(header(&answer, "etag"))?,
        })
    }

    pub(crate) fn get_once(&self, key: &str) -> Result<(Vec<u8>, ETag), Failure> {
        let answer = self.requests.send(self.requests.for_object(Method::GET, key))?;
        let etag = ETag::of(header(&answer, "etag"))?;
        let size = answer.body().content_length();
        let is_part = answer.status() != 200;

        let mut bytes = Vec::new();
        let mut body = answer.into_body().into_reader();
        body.read_to_end(&mut bytes).map_err(failure_of_body)?;

        // Without a length, a connection that breaks may look like the end of the body.
        let size = match size {
            Some(size) => size,
            None => self.find_once(key)?.size,
        };
        if is_part || size != bytes.len() as u64 {
            return Err(ended_early());
        }
        Ok((bytes, etag))
    }

    /// Moves the start of `left` past what was written. The inner error is that of `out`.
    fn download_once(
        &self,
        key: &str,
        object: &Object,
        left: &mut Range<u64>,
        out: &mut dyn Write,
    ) -> Result<io::Result<()>, Failure> {
        let range = format!("{}-{}", left.start, left.end - 1);
        let answer = self.if_match(key, &object.etag, |condition| {
            let request = self.requests.for_object(Method::GET, key);
            let request = request.header("range", format!("bytes={range}"));
            self.requests.send(request.header("if-match", condition))
        })?;

        // Not every store heeds the condition.
        if ETag::of(header(&answer, "etag"))? != object.etag {
            return Err(Failure::ConditionFailed);
        }
        let sent = header(&answer, "content-range").ok_or_else(Failure::not_s3)?;
        if sent != format!("bytes {range}/{}", object.size) {
            return Err(Failure::ConditionFailed);
        }

        let mut body = answer.into_body().into_reader();
        let mut frame = vec![0; (left.end - left.start).min(FRAME as u64) as usize];
        loop {
            let n_read = body.read(&mut frame).map_err(failure_of_body)?;
            if n_read == 0 {
                break;
            }
            if n_read as u64 > left.end - left.start {
                return Err(Failure::not_s3());
            }
            if let Err(error) = out.write_all(&frame[..n_read]) {
                return Ok(Err(error));
            }
            left.start += n_read as u64;
        }

        if left.is_empty() {
            Ok(Ok(()))
        } else {
            Err(ended_early())
        }
    }
}

fn header<'a>(answer: &'a Response<Body>, name: &str) -> Option<&'a str> {
    answer.headers().get(name)?.to_str().ok()
}

fn ended_early() -> Failure {
    Failure::damaged("ended early")
}

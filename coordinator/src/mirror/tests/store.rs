//! A bucket in memory, and the connection of one process to it.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use m2t_bucket::{BucketError, BucketUrl, ETag, Object};

use crate::mirror::Store;
use crate::mirror::head::hash;

/// An object's bytes and version. A store that damages the bytes itself keeps the version.
pub(super) type Stored = (Vec<u8>, ETag);

#[derive(Clone, Default)]
pub(super) struct MemoryBucket(Arc<Mutex<BTreeMap<String, Stored>>>);

pub(super) struct Connection {
    url: BucketUrl,
    bucket: MemoryBucket,
    may_write: bool,
    trouble: Mutex<Trouble>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Trouble {
    None,
    /// The process dies after so many requests, and no later one has an effect.
    CrashAfter(u64),
    Crashed,
    /// So many requests fail.
    Away(u64),
    /// After so many requests, one has its effect and then fails.
    LostAnswerAfter(u64),
}

impl MemoryBucket {
    pub(super) fn objects(&self) -> MutexGuard<'_, BTreeMap<String, Stored>> {
        self.0.lock().unwrap()
    }

    pub(super) fn put(&self, name: &str, bytes: Vec<u8>) -> ETag {
        let etag = ETag::parse(&hash(&bytes)).unwrap();
        self.objects().insert(name.to_owned(), (bytes, etag.clone()));
        etag
    }

    pub(super) fn connect(&self) -> Arc<Connection> {
        Arc::new(Connection {
            may_write: true,
            ..self.connect_to_read()
        })
    }

    pub(super) fn connect_to_read(&self) -> Connection {
        Connection {
            url: "s3://runs/a".parse().unwrap(),
            bucket: self.clone(),
            may_write: false,
            trouble: Mutex::new(Trouble::None),
        }
    }
}

impl Connection {
    pub(super) fn set(&self, trouble: Trouble) {
        *self.trouble.lock().unwrap() = trouble;
    }

    pub(super) fn trouble(&self) -> Trouble {
        *self.trouble.lock().unwrap()
    }

    fn request<T>(&self, answer: impl FnOnce() -> Result<T, BucketError>) -> Result<T, BucketError> {
        let away = || BucketError::Away {
            url: self.url.clone(),
            reason: "simulated".to_owned(),
        };
        match self.trouble() {
            Trouble::CrashAfter(0) | Trouble::Crashed => {
                self.set(Trouble::Crashed);
                return Err(BucketError::Refused("crashed".to_owned()));
            }
            Trouble::Away(n @ 1..) => {
                self.set(Trouble::Away(n - 1));
                return Err(away());
            }
            Trouble::LostAnswerAfter(0) => {
                self.set(Trouble::None);
                return answer().and(Err(away()));
            }
            Trouble::CrashAfter(n) => self.set(Trouble::CrashAfter(n - 1)),
            Trouble::LostAnswerAfter(n) => self.set(Trouble::LostAnswerAfter(n - 1)),
            Trouble::None | Trouble::Away(0) => self.set(Trouble::None),
        }
        answer()
    }

    fn change<T>(&self, answer: impl FnOnce() -> Result<T, BucketError>) -> Result<T, BucketError> {
        assert!(self.may_write, "a restoration writes to the bucket");
        self.request(answer)
    }

    fn stored(&self, name: &str) -> Result<Stored, BucketError> {
        let found = self.bucket.objects().get(name).cloned();
        found.ok_or_else(|| BucketError::NotFound(self.url.join(name)))
    }
}

impl Store for Connection {
    fn url(&self) -> &BucketUrl {
        &self.url
    }

    fn list(&self, folder: &str) -> Result<Vec<Object>, BucketError> {
        self.request(|| {
            let objects = self.bucket.objects();
            let below = objects
                .iter()
                .filter(|(name, _)| name.starts_with(&format!("{folder}/")));
            Ok(below.map(|(name, stored)| object(name, stored)).collect())
        })
    }

    fn find(&self, name: &str) -> Result<Object, BucketError> {
        self.request(|| Ok(object(name, &self.stored(name)?)))
    }

    fn get(&self, name: &str) -> Result<Stored, BucketError> {
        self.request(|| self.stored(name))
    }

    fn download(&self, wanted: &Object, out: &mut dyn Write) -> Result<(), BucketError> {
        let (bytes, etag) = self.get(&wanted.name)?;
        if etag != wanted.etag {
            return Err(BucketError::ConditionFailed(self.url.join(&wanted.name)));
        }
        out.write_all(&bytes).unwrap();
        Ok(())
    }

    fn put(&self, name: &str, content: &mut dyn Read, size: u64) -> Result<(), BucketError> {
        let mut bytes = vec![0; size as usize];
        content.read_exact(&mut bytes).unwrap();
        self.change(|| Ok(self.bucket.put(name, bytes))).map(drop)
    }

    fn put_if(&self, name: &str, bytes: &[u8], expected: Option<&ETag>) -> Result<ETag, BucketError> {
        self.change(|| {
            if self.stored(name).ok().map(|(_, etag)| etag).as_ref() != expected {
                return Err(BucketError::ConditionFailed(self.url.join(name)));
            }
            Ok(self.bucket.put(name, bytes.to_vec()))
        })
    }

    fn delete(&self, name: &str) -> Result<(), BucketError> {
        self.change(|| Ok(self.bucket.objects().remove(name))).map(drop)
    }

    fn wait(&self, _: Duration) {}
}

fn object(name: &str, (bytes, etag): &Stored) -> Object {
    Object {
        name: name.to_owned(),
        size: bytes.len() as u64,
        etag: etag.clone(),
    }
}

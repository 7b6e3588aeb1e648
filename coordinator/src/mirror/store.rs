//! The requests that a mirror makes of its bucket, and what follows when they fail. The simulation has a store in
//! memory.

use std::error::Error;
use std::io::{self, Read, Write};
use std::sync::Arc;
use std::time::Duration;

use m2t_bucket::{Bucket, BucketError, BucketUrl, ETag, Object};
use m2t_common::{Backoff, UsageError, error_chain, refuse, usage};

/// Pauses while the store is away.
pub(super) const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));

/// See the methods of [`Bucket`].
pub(crate) trait Store: Send + Sync {
    fn url(&self) -> &BucketUrl;
    fn list(&self, folder: &str) -> Result<Vec<Object>, BucketError>;
    fn find(&self, name: &str) -> Result<Object, BucketError>;
    fn get(&self, name: &str) -> Result<(Vec<u8>, ETag), BucketError>;
    fn download(&self, object: &Object, out: &mut dyn Write) -> Result<(), BucketError>;
    fn put(&self, name: &str, content: &mut dyn Read, size: u64) -> Result<(), BucketError>;
    /// Writes only if the object has the version `expected`, or, without one, if it does not exist.
    fn put_if(&self, name: &str, bytes: &[u8], expected: Option<&ETag>) -> Result<ETag, BucketError>;
    fn delete(&self, name: &str) -> Result<(), BucketError>;
    /// Lets time pass for the store and its other users.
    fn wait(&self, pause: Duration);
}

impl Store for Bucket {
    fn url(&self) -> &BucketUrl {
        self.url()
    }

    fn list(&self, folder: &str) -> Result<Vec<Object>, BucketError> {
        self.list(folder)
    }

    fn find(&self, name: &str) -> Result<Object, BucketError> {
        self.find(name)
    }

    fn get(&self, name: &str) -> Result<(Vec<u8>, ETag), BucketError> {
        self.get(name)
    }

    fn download(&self, object: &Object, out: &mut dyn Write) -> Result<(), BucketError> {
        self.download(object, 0..object.size, out)
    }

    fn put(&self, name: &str, content: &mut dyn Read, size: u64) -> Result<(), BucketError> {
        self.put_stream(name, content, size).map(drop)
    }

    fn put_if(&self, name: &str, bytes: &[u8], expected: Option<&ETag>) -> Result<ETag, BucketError> {
        match expected {
            Some(etag) => self.update(name, bytes, etag),
            None => self.create(name, bytes),
        }
    }

    fn delete(&self, name: &str) -> Result<(), BucketError> {
        self.delete(name)
    }

    fn wait(&self, pause: Duration) {
        std::thread::sleep(pause);
    }
}

struct Hashing<'a> {
    hasher: blake3::Hasher,
    out: &'a mut dyn Write,
}

impl Write for Hashing<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write_all(bytes)?;
        self.hasher.update(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

/// Writes an object to `out`, and returns its hash; `None` if this version of it is gone.
pub(super) fn download_hashed(
    store: &dyn Store,
    object: &Object,
    out: &mut dyn Write,
) -> Result<Option<String>, BucketError> {
    let hasher = blake3::Hasher::new();
    let mut hashing = Hashing { hasher, out };
    match store.download(object, &mut hashing) {
        Ok(()) => Ok(Some(hashing.hasher.finalize().to_hex().to_string())),
        Err(BucketError::NotFound(_) | BucketError::ConditionFailed(_)) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Turns the error of a missing object into `None`.
pub(super) fn if_stored<T>(result: Result<T, BucketError>) -> Result<Option<T>, BucketError> {
    match result {
        Err(BucketError::NotFound(_)) => Ok(None),
        result => result.map(Some),
    }
}

/// Repeats `work` for as long as the store is away. Any other error of the store is a refusal.
pub(super) fn patiently<T>(
    store: &dyn Store,
    mut work: impl FnMut() -> anyhow::Result<T>,
) -> anyhow::Result<T> {
    let mut backoff = BACKOFF;
    loop {
        let error = match work() {
            Ok(done) => return Ok(done),
            Err(error) => error,
        };

        match error.chain().find_map(of_store) {
            Some(away) if away.is_transient() => tracing::warn!("waiting for the mirror: {away}"),
            Some(BucketError::Local { .. }) | None => return Err(error),
            Some(refusal) => refuse!("--mirror: {}", error_chain(refusal)),
        }
        store.wait(backoff.next_pause());
    }
}

/// Whether the work that failed may succeed later without anybody's help.
pub(super) fn is_store_away(error: &anyhow::Error) -> bool {
    error
        .chain()
        .find_map(of_store)
        .is_some_and(BucketError::is_transient)
}

fn of_store<'a>(cause: &'a (dyn Error + 'static)) -> Option<&'a BucketError> {
    cause.downcast_ref()
}

/// Checks the value of `--mirror` and the credentials' variables. Makes no request.
pub(crate) fn bucket(typed: &str) -> Result<Arc<dyn Store>, UsageError> {
    let url: BucketUrl = typed.parse().map_err(|error| usage!("--mirror: {error}"))?;
    let bucket = Bucket::open(&url).map_err(|error| usage!("--mirror: {error}"))?;
    Ok(Arc::new(bucket))
}

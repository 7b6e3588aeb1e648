//! Lets one coordinator at a time write a mirror.
//!
//! The holder writes the head at every beat, always on the condition that nobody else has. Another coordinator watches
//! the head for some beats. If it changes, that coordinator is refused. If not, it takes over, and the holder's next
//! write fails. No clocks are compared.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use m2t_bucket::{Bucket, BucketError, BucketUrl, ETag};
use m2t_common::{UsageError, refuse, usage};
use m2t_run_files::checkpoints::CHECKPOINTS;

use super::head::{FORMAT, HEAD, Head, Holder, RECORDS, Snapshot};
use super::{patiently, refusal, retried};
use crate::lock;

/// Beats without a write after which the holder counts as dead.
const N_MISSED_BEATS: u32 = 5;
const LONGEST_BEAT: Duration = Duration::from_secs(10);

pub(super) struct Lease {
    url: BucketUrl,
    beat: Duration,
    held: Arc<Mutex<Held>>,
    /// The beats end when this is dropped.
    _beating: Sender<()>,
}

#[derive(Debug, thiserror::Error)]
pub(super) enum LeaseError {
    #[error(
        "another coordinator has taken over the mirror {url}, so this one stops; continue the run there only"
    )]
    Taken { url: BucketUrl },
    #[error("{HEAD} was deleted; start the coordinator again with an empty --mirror")]
    Deleted,
    #[error(transparent)]
    Store(#[from] BucketError),
}

struct Held {
    bucket: Bucket,
    holder: Holder,
    /// As in the version `etag` of the head.
    snapshot: Option<Snapshot>,
    etag: ETag,
    standing: Standing,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Standing {
    Holds,
    /// The last write failed.
    InDoubt,
    Ended,
}

impl Lease {
    /// Takes the mirror for the output folder with the identity `folder`.
    pub(super) fn take(bucket: &Bucket, folder: &str, beat: Duration) -> anyhow::Result<Self> {
        let beat = beat.min(LONGEST_BEAT);
        let held = Arc::new(Mutex::new(Held::take(bucket, holder(folder, beat))?));
        let (beating, dropped) = channel();
        let beaten = Arc::clone(&held);
        thread::Builder::new().name("lease".to_owned()).spawn(move || {
            while dropped.recv_timeout(beat) == Err(RecvTimeoutError::Timeout) {
                // `check` tells of a failure.
                let _ = lock(&beaten).renew();
            }
        })?;
        Ok(Self {
            url: bucket.url().clone(),
            beat,
            held,
            _beating: beating,
        })
    }

    pub(super) fn url(&self) -> &BucketUrl {
        &self.url
    }

    pub(super) fn beat(&self) -> Duration {
        self.beat
    }

    pub(super) fn snapshot(&self) -> Option<Snapshot> {
        lock(&self.held).snapshot.clone()
    }

    /// Fails unless the head can be written.
    pub(super) fn check(&self) -> Result<(), LeaseError> {
        let mut held = lock(&self.held);
        match held.standing {
            Standing::Holds => Ok(()),
            Standing::InDoubt | Standing::Ended => held.renew(),
        }
    }

    pub(super) fn renew(&self) -> Result<(), LeaseError> {
        lock(&self.held).renew()
    }

    /// Makes `snapshot` the mirror's content. After an error it may or may not be.
    pub(super) fn commit(&self, snapshot: Snapshot) -> Result<(), LeaseError> {
        let mut held = lock(&self.held);
        let holder = held.next_holder();
        held.write(Some(holder), Some(snapshot))
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut held = lock(&self.held);
        if held.standing == Standing::Holds {
            let snapshot = held.snapshot.clone();
            // If this fails, the next coordinator waits for some beats.
            let _ = held.write(None, snapshot);
        }
        held.standing = Standing::Ended;
    }
}

impl Held {
    fn take(bucket: &Bucket, mut holder: Holder) -> Result<Self, UsageError> {
        let url = bucket.url();
        let found = vacant_head(bucket, &holder.folder)?;
        let snapshot = found.as_ref().and_then(|(head, _)| head.snapshot.clone());
        let first = json(Some(holder.clone()), snapshot.clone());
        let written = retried(|| match &found {
            Some((_, etag)) => bucket.update(HEAD, &first, etag),
            None => bucket.create(HEAD, &first),
        });
        let etag = match written {
            Err(BucketError::ConditionFailed(_)) => return Err(in_use(url, "started at the same moment")),
            written => written.map_err(|error| refusal(&error))?,
        };
        holder.n_writes += 1;
        let second = json(Some(holder.clone()), snapshot.clone());
        match retried(|| bucket.create(HEAD, &second)) {
            Err(BucketError::ConditionFailed(_)) => {}
            Err(error) => return Err(refusal(&error)),
            Ok(_) => refuse!(
                "the store of {url} ignores conditional writes, so two coordinators could ruin the mirror; use a newer version of it, or another store"
            ),
        }
        Ok(Self {
            bucket: bucket.clone(),
            holder,
            snapshot,
            etag,
            standing: Standing::Holds,
        })
    }

    fn next_holder(&mut self) -> Holder {
        self.holder.n_writes += 1;
        self.holder.clone()
    }

    fn renew(&mut self) -> Result<(), LeaseError> {
        let holder = self.next_holder();
        self.write(Some(holder), self.snapshot.clone())
    }

    fn write(&mut self, holder: Option<Holder>, snapshot: Option<Snapshot>) -> Result<(), LeaseError> {
        let url = self.bucket.url().clone();
        if self.standing == Standing::Ended {
            return Err(LeaseError::Taken { url });
        }
        self.standing = Standing::InDoubt;
        let head = json(holder, snapshot.clone());
        self.etag = match self.bucket.update(HEAD, &head, &self.etag) {
            Err(BucketError::ConditionFailed(_)) => {
                // A write that seemed to fail may have succeeded. Nothing was deleted for it, so it can be replaced.
                let Some(etag) = self.own_version()? else {
                    self.standing = Standing::Ended;
                    return Err(LeaseError::Taken { url });
                };
                self.bucket.update(HEAD, &head, &etag)?
            }
            written => written?,
        };
        self.snapshot = snapshot;
        self.standing = Standing::Holds;
        Ok(())
    }

    /// Returns the head's version if this process wrote it.
    fn own_version(&self) -> Result<Option<ETag>, LeaseError> {
        let (bytes, etag) = match self.bucket.get(HEAD) {
            Err(BucketError::NotFound(_)) => return Err(LeaseError::Deleted),
            read => read?,
        };
        let holder = serde_json::from_slice::<Head>(&bytes)
            .ok()
            .and_then(|head| head.holder);
        let is_own = holder.is_some_and(|holder| holder.instance == self.holder.instance);
        Ok(is_own.then_some(etag))
    }
}

/// Returns the head once no other coordinator holds it; `None` for a new mirror.
fn vacant_head(bucket: &Bucket, folder: &str) -> Result<Option<(Head, ETag)>, UsageError> {
    let url = bucket.url();
    let Some((head, etag)) = read(bucket)? else {
        for own in [RECORDS, CHECKPOINTS] {
            if !patiently(|| bucket.list(own))?.is_empty() {
                refuse!(
                    "{url} has a folder {own}, but no {HEAD}; give --mirror an empty folder of the bucket"
                );
            }
        }
        return Ok(None);
    };
    // This process has locked its output folder, so the folder's last coordinator is dead.
    let Some(other) = head.holder.as_ref().filter(|other| other.folder != folder) else {
        return Ok(Some((head, etag)));
    };
    let beat = other.beat.min(LONGEST_BEAT);
    let (host, patience) = (other.host.escape_debug(), beat * N_MISSED_BEATS);
    tracing::info!("a coordinator on {host} has not released {url}; waiting {patience:?} for a sign of it");
    let began = Instant::now();
    while began.elapsed() < patience {
        thread::sleep(beat / 2);
        match read(bucket)? {
            Some((_, now)) if now == etag => {}
            Some((Head { holder: Some(_), .. }, _)) => return Err(in_use(url, &format!("on {host}"))),
            released => return Ok(released),
        }
    }
    Ok(Some((head, etag)))
}

fn read(bucket: &Bucket) -> Result<Option<(Head, ETag)>, UsageError> {
    let (bytes, etag) = match retried(|| bucket.get(HEAD)) {
        Err(BucketError::NotFound(_)) => return Ok(None),
        read => read.map_err(|error| refusal(&error))?,
    };
    match serde_json::from_slice::<Head>(&bytes) {
        Ok(head) if head.format == FORMAT => Ok(Some((head, etag))),
        _ => refuse!(
            "{} is damaged or of a newer m2t; use the version that wrote it, or another --mirror",
            bucket.url().join(HEAD)
        ),
    }
}

fn in_use(url: &BucketUrl, which: &str) -> UsageError {
    usage!("another coordinator ({which}) works on the mirror {url}; stop it, or give another --mirror")
}

fn holder(folder: &str, beat: Duration) -> Holder {
    let seed = format!("{folder} {} {:?}", std::process::id(), SystemTime::now());
    Holder {
        folder: folder.to_owned(),
        instance: blake3::hash(seed.as_bytes()).to_hex().to_string(),
        host: crate::open::host_name(),
        beat,
        n_writes: 0,
    }
}

fn json(holder: Option<Holder>, snapshot: Option<Snapshot>) -> Vec<u8> {
    let format = FORMAT;
    serde_json::to_vec_pretty(&Head {
        format,
        holder,
        snapshot,
    })
    .expect("a head is plain data")
}

//! Lets one coordinator at a time write a mirror.
//!
//! The holder writes the head at every beat, always on the condition that nobody else has. Another coordinator watches
//! the head for some beats. If it changes, that coordinator is refused. If not, it takes over, and the holder's next
//! write fails. No clocks are compared.

use std::sync::mpsc::{RecvTimeoutError, Sender, channel};
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use m2t_bucket::{BucketError, BucketUrl, ETag};
use m2t_common::{UsageError, refuse, usage};

use super::head::{Content, HEAD, Head, Holder, StoredHead};
use super::store::Store;
use crate::lock;
use crate::output::unique_text;

/// Beats without a write after which the holder counts as dead.
const N_MISSED_BEATS: u32 = 5;
const LONGEST_BEAT: Duration = Duration::from_secs(10);

pub(super) struct Lease {
    beat: Duration,
    held: Arc<Mutex<Held>>,
    /// The beats end when this is dropped.
    _beating: Sender<()>,
}

#[derive(Debug, thiserror::Error)]
#[error("another coordinator has taken over the mirror {0}, so this one stops; continue the run there only")]
pub(super) struct Taken(BucketUrl);

struct Held {
    store: Arc<dyn Store>,
    holder: Holder,
    /// What the head says, or will say once a write succeeds.
    content: Content,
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
    /// Replaces the head that `vacant_head` found with one that has `content`. `folder` identifies this process's lock
    /// on its output folder.
    pub(super) fn take(
        store: &Arc<dyn Store>,
        found: &StoredHead,
        content: Content,
        folder: &str,
        beat: Duration,
    ) -> anyhow::Result<Self> {
        let beat = beat.min(LONGEST_BEAT);
        let holder = holder(folder, beat);
        let first = Head::new(Some(holder.clone()), content.clone()).json();
        let etag = match store.put_if(HEAD, &first, found.etag()) {
            Err(BucketError::ConditionFailed(_)) => return Err(unmet(&**store, found.etag())?.into()),
            written => written?,
        };

        let held = Arc::new(Mutex::new(Held {
            store: Arc::clone(store),
            holder,
            content,
            etag,
            standing: Standing::Holds,
        }));
        let (beating, dropped) = channel();
        let lease = Self {
            beat,
            held: Arc::clone(&held),
            _beating: beating,
        };
        // The lease exists by now, so a failed probe drops it and thereby releases the head.
        lock(&held).probe()?;

        thread::Builder::new().name("lease".to_owned()).spawn(move || {
            while dropped.recv_timeout(beat) == Err(RecvTimeoutError::Timeout) {
                // `check` tells of a failure.
                let _ = lock(&held).renew();
            }
        })?;
        Ok(lease)
    }

    pub(super) fn beat(&self) -> Duration {
        self.beat
    }

    pub(super) fn content(&self) -> Content {
        lock(&self.held).content.clone()
    }

    /// Fails unless the head can be written.
    pub(super) fn check(&self) -> anyhow::Result<()> {
        let mut held = lock(&self.held);
        match held.standing {
            Standing::Holds => Ok(()),
            Standing::InDoubt | Standing::Ended => held.renew(),
        }
    }

    pub(super) fn renew(&self) -> anyhow::Result<()> {
        lock(&self.held).renew()
    }

    /// Makes `content` that of the mirror. After an error, the next renewal does.
    pub(super) fn commit(&self, content: Content) -> anyhow::Result<()> {
        let mut held = lock(&self.held);
        held.content = content;
        held.renew()
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        let mut held = lock(&self.held);
        if held.standing == Standing::Holds {
            let released = Head::new(None, held.content.clone()).json();
            // If this fails, the next coordinator waits for some beats.
            let _ = held.store.put_if(HEAD, &released, Some(&held.etag));
        }
        held.standing = Standing::Ended;
    }
}

impl Held {
    /// Refuses a store that does not accept a true condition, or accepts a false one.
    fn probe(&mut self) -> anyhow::Result<()> {
        let head = self.next_head();
        self.etag = match self.store.put_if(HEAD, &head, Some(&self.etag)) {
            Err(BucketError::ConditionFailed(_)) => return Err(unmet(&*self.store, Some(&self.etag))?.into()),
            written => written?,
        };

        let other_version = ETag::parse(&"0".repeat(32));
        for expected in [None, other_version.as_ref()] {
            let head = self.next_head();
            self.etag = match self.store.put_if(HEAD, &head, expected) {
                Err(BucketError::ConditionFailed(_)) => continue,
                written => written?,
            };
            refuse!(
                "the store of {} ignores conditional writes, so two coordinators could ruin the mirror; use a newer version of it, or another store",
                self.store.url()
            );
        }
        Ok(())
    }

    fn next_head(&mut self) -> Vec<u8> {
        self.holder.n_writes += 1;
        Head::new(Some(self.holder.clone()), self.content.clone()).json()
    }

    fn renew(&mut self) -> anyhow::Result<()> {
        if self.standing == Standing::Ended {
            return Err(Taken(self.store.url().clone()).into());
        }

        self.standing = Standing::InDoubt;
        let head = self.next_head();
        self.etag = match self.store.put_if(HEAD, &head, Some(&self.etag)) {
            Err(BucketError::ConditionFailed(_)) => self.replace_unless_taken(&head)?,
            written => written?,
        };
        self.standing = Standing::Holds;
        Ok(())
    }

    /// The head has changed. A write that seemed to fail may have succeeded, or the head was deleted or damaged.
    fn replace_unless_taken(&mut self, head: &[u8]) -> anyhow::Result<ETag> {
        let found = StoredHead::read(&*self.store)?;
        if matches!(found, StoredHead::Whole(..)) {
            if found
                .holder()
                .is_none_or(|holder| holder.instance != self.holder.instance)
            {
                self.standing = Standing::Ended;
                return Err(Taken(self.store.url().clone()).into());
            }
        } else {
            let url = self.store.url().join(HEAD);
            tracing::warn!("{url} was deleted or damaged, and is written again");
        }

        Ok(self.store.put_if(HEAD, head, found.etag())?)
    }
}

/// Returns the head once no other coordinator holds it. `folder` identifies this process's lock on its output folder.
pub(super) fn vacant_head(store: &dyn Store, folder: &str) -> anyhow::Result<StoredHead> {
    let url = store.url();
    let found = StoredHead::read(store)?;
    let Some(other) = found.holder() else {
        return Ok(found);
    };
    // Two processes cannot hold one lock, so the other one is dead.
    if other.folder == folder {
        return Ok(found);
    }

    let beat = other.beat.min(LONGEST_BEAT);
    let host = other.host.escape_debug();
    let patience = beat * N_MISSED_BEATS;
    tracing::info!(
        kind = "waiting",
        "a coordinator on {host} has not released {url}; waiting {patience:?} for a sign of it"
    );

    for _ in 0..2 * N_MISSED_BEATS {
        store.wait(beat / 2);
        let now = StoredHead::read(store)?;
        if now.etag() == found.etag() {
            continue;
        }
        if now.holder().is_some() {
            return Err(in_use(url, &format!("on {host}")).into());
        }
        return Ok(now);
    }
    Ok(found)
}

/// Explains why the store refused a write on the condition of the version `expected`.
fn unmet(store: &dyn Store, expected: Option<&ETag>) -> anyhow::Result<UsageError> {
    let url = store.url();
    if StoredHead::read(store)?.etag() != expected {
        return Ok(in_use(url, "started at the same moment"));
    }
    Ok(usage!(
        "the store of {url} refuses conditional writes whose condition holds; use a newer version of it, or another store"
    ))
}

fn in_use(url: &BucketUrl, which: &str) -> UsageError {
    usage!("another coordinator ({which}) works on the mirror {url}; stop it, or give another --mirror")
}

fn holder(folder: &str, beat: Duration) -> Holder {
    Holder {
        folder: folder.to_owned(),
        instance: unique_text(folder),
        host: m2t_system::host_name(),
        beat,
        n_writes: 0,
    }
}

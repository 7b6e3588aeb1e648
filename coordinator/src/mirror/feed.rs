//! What the disk writer tells the mirror: the journal, and when the files agree with it.

use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use m2t_coordinator_core::JournalRecord;

use crate::journal::Journal;
use crate::lock;

#[derive(Default)]
pub(crate) struct Feed {
    state: Mutex<FeedState>,
    closed: Condvar,
}

#[derive(Default)]
struct FeedState {
    records: Vec<JournalRecord>,
    /// The files have all steps up to the newest checkpoint among this many records.
    n_settled: usize,
    n_rewinds: u64,
    /// Whether steps are being removed from the files.
    is_rewinding: bool,
    is_closed: bool,
}

/// A journal with which the files agree, until they are rewound.
pub(super) struct View {
    pub(super) records: Vec<JournalRecord>,
    n_rewinds: u64,
}

struct FeedingJournal {
    journal: Box<dyn Journal>,
    feed: Arc<Feed>,
}

impl Feed {
    /// Returns `journal`, which has `records`, as one that passes on whatever it makes durable.
    pub(crate) fn follow(
        self: &Arc<Self>,
        journal: Box<dyn Journal>,
        records: &[JournalRecord],
    ) -> Box<dyn Journal> {
        lock(&self.state).records = records.to_vec();
        let feed = Arc::clone(self);
        Box::new(FeedingJournal { journal, feed })
    }

    /// Must be called before steps are removed from the files.
    pub(crate) fn rewind(&self) {
        let mut state = lock(&self.state);
        state.n_rewinds += 1;
        state.is_rewinding = true;
    }

    /// Notes that everything is written, and that the newest checkpoint has the head of the hash chain.
    pub(crate) fn settle(&self) {
        let mut state = lock(&self.state);
        state.n_settled = state.records.len();
        state.is_rewinding = false;
    }

    /// Notes that the files change no more.
    pub(super) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.closed.notify_all();
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    /// Returns the journal unless the files are being rewound, or its length is still `n_known`.
    pub(super) fn view(&self, n_known: usize) -> Option<View> {
        let state = lock(&self.state);
        let has_news = state.n_settled != n_known || state.is_closed;
        (has_news && state.n_settled > 0 && !state.is_rewinding).then(|| View {
            records: state.records[..state.n_settled].to_vec(),
            n_rewinds: state.n_rewinds,
        })
    }

    /// Whether the files have only grown since `view`.
    pub(super) fn still_shows(&self, view: &View) -> bool {
        lock(&self.state).n_rewinds == view.n_rewinds
    }

    /// Waits for `pause`, or until the feed is closed.
    pub(super) fn wait(&self, pause: Duration) {
        let waited = self
            .closed
            .wait_timeout_while(lock(&self.state), pause, |state| !state.is_closed);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }
}

impl Journal for FeedingJournal {
    fn append(&mut self, records: &[JournalRecord]) -> anyhow::Result<()> {
        self.journal.append(records)?;
        lock(&self.feed.state).records.extend_from_slice(records);
        Ok(())
    }
}

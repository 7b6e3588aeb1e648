//! What the disk writer tells the mirror: the journal, and when the files agree with it.

use std::path::Path;
use std::sync::{Arc, Condvar, Mutex, PoisonError};
use std::time::Duration;

use m2t_common::Step;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::records::journal::JournalState;
use m2t_coordinator_core::JournalRecord;
use m2t_run_files::checkpoints::CheckpointFolder;

use super::OpenCheckpoint;
use crate::journal::Journal;
use crate::lock;

pub(crate) struct Feed {
    checkpoints: CheckpointFolder,
    state: Mutex<FeedState>,
    woken: Condvar,
}

#[derive(Default)]
struct FeedState {
    records: Vec<JournalRecord>,
    /// `None` before the files first agree with the journal.
    settled: Option<View>,
    n_rewinds: u64,
    /// Whether steps are being removed from the files.
    is_rewinding: bool,
    has_new_checkpoint: bool,
    is_closed: bool,
}

/// A journal with which the files agree, until they are rewound.
#[derive(Clone, Default)]
pub(super) struct View {
    pub(super) records: Vec<JournalRecord>,
    /// Differs between views that differ.
    pub(super) version: u64,
    /// Held open: on a slow disk, the run may delete it before a newer one is durable.
    pub(super) newest: Option<Arc<OpenCheckpoint>>,
    /// Whether the files change no more.
    pub(super) is_last: bool,
    /// Step of a checkpoint whose metrics are still to come.
    awaited: Option<Step>,
    n_rewinds: u64,
}

struct FeedingJournal {
    journal: Box<dyn Journal>,
    feed: Arc<Feed>,
}

impl Feed {
    pub(super) fn of(output: &Path) -> Self {
        Self {
            checkpoints: CheckpointFolder::of(output),
            state: Mutex::default(),
            woken: Condvar::new(),
        }
    }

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

    /// Notes that everything is written. The files have all steps up to the newest checkpoint, unless `awaited` is its
    /// step.
    pub(crate) fn settle(&self, awaited: Option<Step>) {
        let mut state = lock(&self.state);
        state.is_rewinding = false;
        let last = state.settled.as_ref();
        if last.is_some_and(|last| last.records.len() == state.records.len() && last.awaited == awaited) {
            return;
        }

        let mut view = View {
            records: state.records.clone(),
            version: last.map_or(0, |last| last.version + 1),
            awaited,
            ..View::default()
        };

        let before = last.and_then(|last| Some(last.newest.as_ref()?.name.clone()));
        let newest = view.settled(&JournalState::of(&view.records)).last().cloned();
        state.has_new_checkpoint |= newest != before;
        view.newest = newest.map(|name| Arc::new(OpenCheckpoint::open(&self.checkpoints, &name)));

        state.settled = Some(view);
        self.woken.notify_all();
    }

    /// Closes the newest checkpoint, because its deletion may have to make room on the disk.
    pub(crate) fn release_checkpoint(&self) {
        if let Some(view) = &mut lock(&self.state).settled {
            view.newest = None;
        }
    }

    /// Notes that the files change no more.
    pub(super) fn close(&self) {
        lock(&self.state).is_closed = true;
        self.woken.notify_all();
    }

    pub(super) fn is_closed(&self) -> bool {
        lock(&self.state).is_closed
    }

    /// Returns the journal unless the files are being rewound, or its version is still `known`.
    pub(super) fn view(&self, known: Option<u64>) -> Option<View> {
        let mut state = lock(&self.state);
        state.has_new_checkpoint = false;
        let view = state.settled.as_ref().filter(|_| !state.is_rewinding)?;
        (Some(view.version) != known || state.is_closed).then(|| View {
            is_last: state.is_closed,
            n_rewinds: state.n_rewinds,
            ..view.clone()
        })
    }

    /// Whether the files have only grown since `view`.
    pub(super) fn still_shows(&self, view: &View) -> bool {
        lock(&self.state).n_rewinds == view.n_rewinds
    }

    /// Waits for `pause`, or until there is a new checkpoint or the feed is closed.
    pub(super) fn wait(&self, pause: Duration) {
        let is_quiet = |state: &mut FeedState| !state.is_closed && !state.has_new_checkpoint;
        let waited = self.woken.wait_timeout_while(lock(&self.state), pause, is_quiet);
        drop(waited.unwrap_or_else(PoisonError::into_inner));
    }
}

impl View {
    /// Returns the checkpoints that count and whose steps the files have, oldest first.
    pub(super) fn settled<'a>(
        &self,
        journalled: &'a JournalState,
    ) -> impl Iterator<Item = &'a CheckpointName> + use<'a> {
        let awaited = self.awaited;
        journalled
            .checkpoints
            .keys()
            .filter(move |name| Some(name.step()) != awaited)
    }
}

impl Journal for FeedingJournal {
    fn append(&mut self, records: &[JournalRecord]) -> anyhow::Result<()> {
        self.journal.append(records)?;
        lock(&self.feed.state).records.extend_from_slice(records);
        Ok(())
    }
}

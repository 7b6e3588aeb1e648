//! History of a run for the page and `/metrics`, small enough to stay in memory however long the run is.
//!
//! It observes every effect. A thread also reads what the output folder already has. Effects are queued
//! meanwhile, because a run of a million steps takes seconds to read and nothing may wait for that.
//!
//! ```text
//!  metrics.jsonl, events.jsonl ── read once, by a thread ──►┐
//!                                                           ├─► series (≤ 1024 buckets), timeline, log,
//!  effects of the core ── queued until that thread is done ►┘   checkpoints, counters
//! ```

mod backfill;
mod counters;
mod evaluations;
mod logged_event;
mod timeline;

use std::collections::{BTreeMap, VecDeque};
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

use m2t_common::evaluation::EvaluationLine;
use m2t_common::manifest::{CheckpointName, MANIFEST_FILE};
use m2t_common::report::{CheckpointCost, CheckpointReport};
use m2t_common::{Step, Timestamp};
use m2t_coordinator_core::{Backlog, DiskState, Effect, JournalRecord, Notice};
use m2t_run_files::LoggedEvent;
use m2t_run_files::MetricsLine;
use m2t_run_files::series::{Series, SeriesColumns};
use serde::Serialize;

pub(crate) use backfill::PastFiles;
pub(crate) use counters::{RECOVERY_BOUNDS, RunCounters};
pub(crate) use logged_event::logged_event;
pub(crate) use timeline::GenerationSpan;

use crate::output::metrics;
use timeline::Timeline;

const MAX_LOG_EVENTS: usize = 300;

/// History of a run. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct RunHistory {
    folder: PathBuf,
    state: Arc<Mutex<HistoryState>>,
}

#[derive(Debug, Default)]
struct HistoryState {
    series: Series,
    timeline: Timeline,
    log: VecDeque<LoggedEvent>,
    checkpoints: BTreeMap<CheckpointName, CheckpointEntry>,
    counters: RunCounters,
    /// Changes that wait until the backfill is done; `None` after it.
    queued: Option<Vec<HistoryChange>>,
}

#[derive(Debug)]
enum HistoryChange {
    Step(Box<MetricsLine>),
    TruncateAfter(Step),
    Event(LoggedEvent),
}

/// Checkpoint that a generation can start from.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub(crate) struct CheckpointEntry {
    pub(crate) step: Step,
    pub(crate) state_digest: String,
    /// Time of verification. For a checkpoint from before this start, the time when its manifest was written.
    pub(crate) at: Option<Timestamp>,
    /// Zeros if the cost is not known.
    #[serde(flatten)]
    pub(crate) cost: CheckpointCostEntry,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize)]
pub(crate) struct CheckpointCostEntry {
    /// Time that training paused for it.
    pub(crate) stall_seconds: f64,
    /// Time to write it while training continued.
    pub(crate) write_seconds: f64,
    /// Size of the state file.
    pub(crate) bytes: u64,
}

/// Everything except the series, as `/api/events` returns it.
#[derive(Debug, Serialize)]
pub(crate) struct HistorySnapshot {
    /// Whether the backfill is still running.
    reading: bool,
    generations: Vec<GenerationSpan>,
    checkpoints: Vec<CheckpointEntry>,
    log: Vec<LoggedEvent>,
    evaluations: Vec<EvaluationLine>,
}

impl RunHistory {
    pub(crate) fn new(folder: &Path, disk: &DiskState) -> Self {
        let checkpoints = disk.found.iter().map(|found| {
            let (name, entry) = checkpoint_entry(&found.report);
            let at = completed(folder, &name);
            (name, CheckpointEntry { at, ..entry })
        });
        let state = HistoryState {
            checkpoints: checkpoints.collect(),
            ..HistoryState::default()
        };
        Self {
            folder: folder.to_owned(),
            state: Arc::new(Mutex::new(state)),
        }
    }

    pub(crate) fn start_backfill(&self) {
        let past = PastFiles::of(&self.folder);
        self.lock().queued = Some(Vec::new());
        let history = self.clone();
        let reading = std::thread::Builder::new()
            .name("history".to_owned())
            .spawn(move || history.finish_backfill(past));
        if let Err(error) = reading {
            tracing::warn!("the run's earlier history is not shown: could not start a thread: {error}");
            self.finish_backfill(PastFiles::default());
        }
    }

    /// Inserts the past before the changes that were queued while it was read.
    fn finish_backfill(&self, past: PastFiles) {
        let (points, event) = past.read();
        let mut state = self.lock();
        let queued = state.queued.take().unwrap_or_default();
        state.series = points;
        for event in event {
            state.apply(HistoryChange::Event(event));
        }
        for change in queued {
            state.apply(change);
        }
    }

    pub(crate) fn observe(&self, effect: &Effect) {
        let mut state = self.lock();
        match effect {
            Effect::WriteMetrics(step) => {
                state.counters.step();
                state.push(HistoryChange::Step(Box::new(metrics::line(step))));
            }
            Effect::TruncateAfter { after } => state.push(HistoryChange::TruncateAfter(*after)),
            Effect::Notify { at, notice } => {
                state.counters.notice(notice);
                if let Notice::Checkpoint { name, .. } = notice
                    && let Some(checkpoint) = state.checkpoints.get_mut(name)
                {
                    checkpoint.at = Some(*at);
                }
                state.push(HistoryChange::Event(logged_event(*at, notice)));
            }
            Effect::Persist(JournalRecord::Checkpoint(report)) => {
                let (name, checkpoint) = checkpoint_entry(report);
                state.checkpoints.insert(name, checkpoint);
            }
            Effect::Persist(JournalRecord::CheckpointDropped { name, .. }) => {
                state.checkpoints.remove(name);
            }
            _ => {}
        }
    }

    pub(crate) fn set_backlog(&self, backlog: Option<&Backlog>) {
        self.lock().counters.n_unwritten = backlog.map_or(0, |backlog| backlog.n_waiting);
    }

    pub(crate) fn series(&self, from: Step) -> SeriesColumns {
        let mut columns = self.lock().series.columns(from);
        let drawn = ["learning_rate", "images_per_second", "data_wait"];
        columns
            .values
            .retain(|name, _| name.ends_with("loss") || drawn.contains(&name.as_str()));
        columns
    }

    pub(crate) fn counters(&self) -> RunCounters {
        self.lock().counters.clone()
    }

    pub(crate) fn newest_checkpoint(&self) -> Option<CheckpointEntry> {
        self.lock().checkpoints.values().next_back().cloned()
    }

    /// Returns all evaluations, oldest first. Reads a file, so it can block.
    pub(crate) fn evaluations(&self) -> Vec<EvaluationLine> {
        evaluations::read(&self.folder)
    }

    pub(crate) fn snapshot(&self) -> HistorySnapshot {
        let evaluations = self.evaluations();
        let state = self.lock();
        HistorySnapshot {
            reading: state.queued.is_some(),
            generations: state.timeline.spans().cloned().collect(),
            checkpoints: state.checkpoints.values().cloned().collect(),
            log: state.log.iter().cloned().collect(),
            evaluations,
        }
    }

    /// Ignores a poisoned lock, because a panic elsewhere must not end the run for the sake of its history.
    fn lock(&self) -> MutexGuard<'_, HistoryState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl HistoryState {
    fn push(&mut self, change: HistoryChange) {
        match &mut self.queued {
            Some(queued) => queued.push(change),
            None => self.apply(change),
        }
    }

    fn apply(&mut self, change: HistoryChange) {
        match change {
            HistoryChange::Step(point) => self.series.add(&point),
            HistoryChange::TruncateAfter(after) => self.series.truncate_after(after),
            HistoryChange::Event(event) => {
                self.timeline.observe(&event);
                if self.log.len() == MAX_LOG_EVENTS {
                    self.log.pop_front();
                }
                self.log.push_back(event);
            }
        }
    }
}

fn checkpoint_entry(report: &CheckpointReport) -> (CheckpointName, CheckpointEntry) {
    let entry = CheckpointEntry {
        step: report.step,
        state_digest: report.state_digest.clone(),
        at: None,
        cost: report.cost.into(),
    };
    (report.name.clone(), entry)
}

/// Returns when a checkpoint was completed: its manifest is written last.
fn completed(output: &Path, name: &CheckpointName) -> Option<Timestamp> {
    let manifest = output.join("checkpoints").join(name.as_str()).join(MANIFEST_FILE);
    let modified = std::fs::metadata(manifest).ok()?.modified().ok()?;
    let since = modified.duration_since(UNIX_EPOCH).ok()?;
    Some(Timestamp(0).after(since))
}

impl From<CheckpointCost> for CheckpointCostEntry {
    fn from(cost: CheckpointCost) -> Self {
        Self {
            stall_seconds: cost.stall.as_secs_f64(),
            write_seconds: cost.writing.as_secs_f64(),
            bytes: cost.n_bytes,
        }
    }
}

#[cfg(test)]
mod tests;

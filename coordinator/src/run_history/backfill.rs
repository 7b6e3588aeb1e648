//! Reads the steps and events from before this start, in `metrics.jsonl` and `events.jsonl`.

use std::collections::VecDeque;
use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use m2t_run_files::series::Series;
use m2t_run_files::{EVENTS, LoggedEvent, METRICS, MetricsLine};
use serde::de::DeserializeOwned;

use super::MAX_LOG_EVENTS;

/// Only the newest events are read: enough for the log and for the timeline's generations.
const MAX_PAST_EVENTS: usize = 20 * MAX_LOG_EVENTS;

/// Files with their lengths, opened before anything new is written to them.
#[derive(Debug, Default)]
pub(crate) struct PastFiles {
    metrics: Option<(File, u64)>,
    events: Option<(File, u64)>,
}

impl PastFiles {
    /// Opens the files in `folder`. A missing file counts as empty.
    pub(super) fn of(folder: &Path) -> Self {
        let open = |name: &str| {
            let file = File::open(folder.join(name)).ok()?;
            let length = file.metadata().ok()?.len();
            Some((file, length))
        };
        Self {
            metrics: open(METRICS),
            events: open(EVENTS),
        }
    }

    /// Returns the series of steps, and the newest events, oldest first.
    pub(super) fn read(self) -> (Series, VecDeque<LoggedEvent>) {
        let mut series = Series::default();
        each_line(self.metrics, |line: MetricsLine| {
            series.add(&line);
        });
        let mut events = VecDeque::new();
        each_line(self.events, |event: LoggedEvent| {
            if events.len() == MAX_PAST_EVENTS {
                events.pop_front();
            }
            events.push_back(event);
        });
        (series, events)
    }
}

/// Passes every line that parses as a `T` to `take`.
fn each_line<T: DeserializeOwned>(file: Option<(File, u64)>, mut take: impl FnMut(T)) {
    let Some((file, length)) = file else {
        return;
    };
    let mut lines = BufReader::new(file.take(length));
    let mut line = Vec::new();
    loop {
        line.clear();
        match lines.read_until(b'\n', &mut line) {
            Ok(0) => return,
            Ok(_) => {
                if let Ok(read) = serde_json::from_slice(&line) {
                    take(read);
                }
            }
            Err(error) => {
                tracing::warn!(
                    "the run's earlier history is incomplete: could not read it from the output folder: {error}"
                );
                return;
            }
        }
    }
}

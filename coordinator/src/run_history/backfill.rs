//! Reads the steps and events from before this start, in `metrics.jsonl` and `events.jsonl`.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Take};
use std::path::Path;

use m2t_run_files::{EVENTS, METRICS};
use serde::de::DeserializeOwned;

use super::Course;

/// Files as far as they reached before anything new was written to them.
#[derive(Debug, Default)]
pub(super) struct PastFiles {
    metrics: Option<Take<File>>,
    events: Option<Take<File>>,
}

impl PastFiles {
    /// Opens the files in `folder`. A missing file counts as empty.
    pub(super) fn of(folder: &Path) -> Self {
        let [metrics, events] = [METRICS, EVENTS].map(|name| {
            let file = File::open(folder.join(name)).ok()?;
            let length = file.metadata().ok()?.len();
            Some(file.take(length))
        });
        Self { metrics, events }
    }

    pub(super) fn read(self) -> Course {
        let mut course = Course::default();
        lines(self.metrics).for_each(|line| course.series.add(&line));
        lines(self.events).for_each(|event| course.add_event(event));
        course
    }
}

/// Returns the lines that parse as a `T`.
fn lines<T: DeserializeOwned>(file: Option<Take<File>>) -> impl Iterator<Item = T> {
    let warn = |error: &io::Error| {
        tracing::warn!(
            "the run's earlier history is incomplete: could not read it from the output folder: {error}"
        );
    };
    file.into_iter()
        .flat_map(|file| BufReader::new(file).split(b'\n'))
        .map_while(move |line| line.inspect_err(warn).ok())
        .filter_map(|line| serde_json::from_slice(&line).ok())
}

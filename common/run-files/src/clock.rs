//! Estimates when each step was done, which `metrics.jsonl` does not record.
//!
//! The events record when a generation began to train. Each later step adds its duration, which is batch /
//! images per second. An estimate is accurate to about one step, and never earlier than the one before.
//! Without events, the clock begins at 0 (1970) and only differences are meaningful.

use std::collections::BTreeMap;

use super::events::EventSummary;
use super::metrics::MetricsLine;

#[derive(Clone, Debug, Default)]
pub struct StepClock {
    training_since: BTreeMap<u64, u64>,
    generation: Option<u64>,
    /// In seconds since 1970.
    now: f64,
}

impl StepClock {
    pub fn new(events: &EventSummary) -> Self {
        Self {
            training_since: events.training_since.clone(),
            generation: None,
            now: events.span.map_or(0.0, |(first, _)| seconds(first)),
        }
    }

    /// Takes over generations that began since.
    pub fn follow(&mut self, events: &EventSummary) {
        self.training_since.clone_from(&events.training_since);
    }

    /// Returns when `step` was done, in seconds since 1970. `batch` counts the images of all ranks. Steps
    /// must come in order.
    pub fn at(&mut self, step: &MetricsLine, batch: u64) -> f64 {
        if self.generation != Some(step.generation) {
            self.generation = Some(step.generation);
            let since = self.training_since.get(&step.generation);
            self.now = self.now.max(since.copied().map_or(0.0, seconds));
        }
        self.now += step.seconds(batch).unwrap_or(0.0);
        self.now
    }
}

fn seconds(milliseconds: u64) -> f64 {
    milliseconds as f64 / 1e3
}

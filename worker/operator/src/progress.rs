//! A run's progress on standard error: one line that is redrawn in a terminal, elsewhere a line a minute.
//!
//! The line never moves the cursor up, and is drawn once a second, because a notebook shows everything that
//! moves the cursor below each other.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use m2t_common::status::{PhaseName, Status};

use super::table::{phase_name, span};

/// Before the length of the run is known.
const WAITING: &str = "{spinner} {wide_msg}";
const TRAINING: &str = "{bar:20} {pos}/{len} steps, {wide_msg}";
const DRAW_INTERVAL: Duration = Duration::from_secs(1);
/// Interval between lines where the bar cannot be drawn.
const LINE_INTERVAL: Duration = Duration::from_secs(60);

/// Clones share one bar.
#[derive(Clone)]
pub struct RunProgressBar {
    bar: ProgressBar,
    last_shown: Arc<Mutex<Instant>>,
}

impl RunProgressBar {
    pub fn new() -> Self {
        // Hidden unless standard error is a terminal with a cursor.
        let bar = ProgressBar::with_draw_target(None, ProgressDrawTarget::stderr());
        bar.set_style(style(WAITING));
        let last_shown = Arc::new(Mutex::new(Instant::now()));
        Self { bar, last_shown }
    }

    pub fn show(&self, status: &Status) {
        let is_hidden = self.bar.is_hidden();
        if !self.is_due(if is_hidden { LINE_INTERVAL } else { DRAW_INTERVAL }) {
            return;
        }
        let message = headline(status);
        let Some(progress) = &status.progress else {
            self.bar.set_style(style(WAITING));
            return self.bar.set_message(message);
        };
        let left = progress
            .remaining
            .map_or_else(String::new, |left| format!("{} left, ", span(left)));
        let (step, total) = (progress.step.0, progress.total_steps);
        if is_hidden {
            return m2t_program::log::write_stderr(&format!("{step}/{total} steps, {left}{message}"));
        }
        self.bar.set_style(style(TRAINING));
        self.bar.update(|state| {
            state.set_len(total);
            state.set_pos(step);
        });
        self.bar.set_message(format!("{left}{message}"));
    }

    fn is_due(&self, interval: Duration) -> bool {
        let mut last = self.last_shown.lock().unwrap_or_else(PoisonError::into_inner);
        let is_due = last.elapsed() >= interval;
        if is_due {
            *last = Instant::now();
        }
        is_due
    }

    /// Prints a line above the bar, on standard error.
    pub fn println(&self, line: &str) {
        self.bar.suspend(|| m2t_program::log::write_stderr(line));
    }

    pub fn clear(&self) {
        self.bar.finish_and_clear();
    }
}

impl Default for RunProgressBar {
    fn default() -> Self {
        Self::new()
    }
}

/// Summarises a status in a few words.
fn headline(status: &Status) -> String {
    let progress = status
        .progress
        .as_ref()
        .filter(|_| status.phase == PhaseName::Training);
    let Some(progress) = progress else {
        let phase = phase_name(status.phase);
        return format!("{}: {phase}: {}", status.title(), status.reason);
    };
    let loss = progress
        .loss
        .map_or_else(String::new, |loss| format!("loss {loss:.3}, "));
    let quality = match (status.verdicts.first(), status.evaluations.first()) {
        (Some(verdict), _) => format!("{}, ", verdict.kind.to_string().replace('_', " ")),
        (None, Some(result)) => format!("{} {:.1} %, ", result.method, 100.0 * result.top1),
        (None, None) => String::new(),
    };
    format!(
        "{}: epoch {} · {quality}{loss}{:.1} images/s, {:.0} % waiting for data",
        status.title(),
        progress.epoch + 1,
        progress.images_per_second,
        100.0 * progress.data_wait
    )
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is one of ours")
}

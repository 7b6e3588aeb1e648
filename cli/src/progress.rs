//! A run's progress on standard error: one line that is redrawn in a terminal, elsewhere a line a minute.
//!
//! The line never moves the cursor up, and is drawn every other second, because a notebook shows everything that moves
//! the cursor below each other. For the same reason each drawing is a new bar, and a line of the log removes it until the
//! next: a bar that is kept would be drawn again after every line, and at every change of its parts.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use m2t_common::protocol::report::TeacherPass;
use m2t_common::protocol::status::{PhaseName, Status};
use m2t_common::span;

use super::table::{LONG_WAIT, phase_name};

/// Before the length of the run is known.
const WAITING: &str = "{wide_msg}";
const TRAINING: &str = "{bar:20} {pos}/{len} steps, {wide_msg}";
const TEACHING: &str = "{bar:20} {pos}/{len} images seen by the teacher";
const DRAW_INTERVAL: Duration = Duration::from_secs(2);
/// Interval between lines where the bar cannot be drawn.
const LINE_INTERVAL: Duration = Duration::from_secs(60);

/// Clones share one bar.
#[derive(Clone)]
pub struct RunProgressBar(Arc<Mutex<Shown>>);

struct Shown {
    /// The bar on the screen. Dropping it clears it.
    bar: Option<ProgressBar>,
    at: Instant,
}

impl Default for RunProgressBar {
    fn default() -> Self {
        let at = Instant::now();
        Self(Arc::new(Mutex::new(Shown { bar: None, at })))
    }
}

impl RunProgressBar {
    pub fn show(&self, status: &Status) {
        // Hidden unless standard error is a terminal with a cursor.
        let target = ProgressDrawTarget::stderr();
        let is_hidden = target.is_hidden();
        let mut shown = self.shown();
        if shown.at.elapsed() < if is_hidden { LINE_INTERVAL } else { DRAW_INTERVAL } {
            return;
        }
        shown.at = Instant::now();
        shown.bar = None;

        let message = if is_hidden {
            format!("{}: {}", status.title(), headline(status, 0.0))
        } else {
            headline(status, LONG_WAIT)
        };
        let bar = match &status.progress {
            _ if let Some(TeacherPass { done, of }) = status.teacher_pass => {
                if is_hidden {
                    return m2t_program::log::write_stderr(&format!(
                        "{done}/{of} images seen by the teacher"
                    ));
                }
                let bar = ProgressBar::with_draw_target(Some(of), target).with_style(style(TEACHING));
                bar.with_position(done)
            }
            None => ProgressBar::with_draw_target(None, target)
                .with_style(style(WAITING))
                .with_message(message),
            Some(progress) => {
                let left = progress
                    .remaining
                    .map_or_else(String::new, |left| format!("{} left, ", span(left)));
                let step = progress.step.0;
                let total = progress.total_steps;
                if is_hidden {
                    return m2t_program::log::write_stderr(&format!("{step}/{total} steps, {left}{message}"));
                }
                let bar = ProgressBar::with_draw_target(Some(total), target).with_style(style(TRAINING));
                bar.with_position(step).with_message(format!("{left}{message}"))
            }
        };

        bar.tick();
        shown.bar = Some(bar);
    }

    /// Prints a line in the place of the bar, on standard error.
    pub fn println(&self, line: &str) {
        let mut shown = self.shown();
        shown.bar = None;
        m2t_program::log::write_stderr(line);
    }

    pub fn clear(&self) {
        self.shown().bar = None;
    }

    fn shown(&self) -> MutexGuard<'_, Shown> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Summarises a status in a few words. It names the share of a step spent waiting for data from `least_wait` on.
fn headline(status: &Status, least_wait: f64) -> String {
    let is_alone = status.min_devices <= 1 && status.generation.0 <= 1 && status.machines.len() <= 1;
    let progress = status
        .progress
        .as_ref()
        .filter(|_| status.phase == PhaseName::Training);
    let Some(progress) = progress else {
        // A run on one machine has nobody to wait for while its trainers start.
        let is_starting = matches!(status.phase, PhaseName::Gathering | PhaseName::Forming);
        if is_starting && is_alone {
            return "starting the trainers".to_owned();
        }
        let phase = phase_name(status.phase);
        return format!("{phase}: {}", status.reason);
    };

    if status.is_evaluating {
        return format!(
            "evaluating the encoder: {:.0} %",
            100.0 * status.evaluated_share.unwrap_or(0.0)
        );
    }
    let Some(loss) = progress.loss else {
        return "computing the first step".to_owned();
    };

    let loss = format!("loss {loss:.3}, ");
    let leading = status.miou_evaluation.as_ref().or(status.evaluations.first());
    let quality = match (
        status.verdicts.first(),
        leading.or(status.online_evaluation.as_ref()),
    ) {
        (Some(verdict), _) => format!("{}, ", verdict.kind.to_string().replace('_', " ")),
        (None, Some(result)) => match &result.segmentation {
            Some(masks) => format!("{masks}, "),
            None => format!("{} {:.1} %, ", result.method, 100.0 * result.top1),
        },
        (None, None) => String::new(),
    };
    let wait = if progress.data_wait >= least_wait {
        format!(", {:.0} % waiting for data", 100.0 * progress.data_wait)
    } else {
        String::new()
    };
    format!(
        "epoch {} · {quality}{loss}{:.1} images/s{wait}",
        progress.epoch + 1,
        progress.images_per_second
    )
}

fn style(template: &str) -> ProgressStyle {
    ProgressStyle::with_template(template).expect("the template is one of ours")
}

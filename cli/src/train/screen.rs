//! What a terminal shows of a run: evaluations, warnings and the few events that its user has to know of.
//!
//! Coordinator and daemon log JSON for it, so it selects lines by level and kind, and never by their words.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::Step;
use m2t_common::protocol::status::Status;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::quality::verdict::VerdictKind;
use m2t_common::recipe::EncoderKind;
use m2t_program::log::{self, LogFormat};
use m2t_run_files::{EVALUATIONS, Warnings};
use serde::Deserialize;

use super::options::TrainOptions;
use crate::progress::RunProgressBar;
use crate::rows::fitted;

/// How much `m2t train` says on standard error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Detail {
    /// What [`Screen`] selects.
    Brief,
    /// The whole log of the programs.
    Full,
}

pub(super) struct Screen {
    bar: RunProgressBar,
    output: PathBuf,
    /// Length of the file of evaluations when it was last read.
    n_bytes_read: u64,
    /// Step of the newest evaluation that is shown, or that an earlier start has shown.
    evaluated: Option<Step>,
    verdicts: Vec<VerdictKind>,
    has_status: bool,
}

#[derive(Deserialize)]
struct LogLine {
    level: String,
    message: String,
    #[serde(default)]
    kind: String,
}

impl Detail {
    /// Whoever chooses the format or the level of the log wants to see it.
    pub(super) fn of(options: &TrainOptions) -> Self {
        let wants_log = options.shared.verbose
            || options.live.json
            || std::env::var_os("RUST_LOG").is_some()
            || std::env::var_os(log::ENV_VAR).is_some_and(|format| format != LogFormat::Human.name());
        if std::io::stderr().is_terminal() && !wants_log {
            Self::Brief
        } else {
            Self::Full
        }
    }
}

impl Screen {
    pub(super) fn new(bar: RunProgressBar, output: &Path) -> Self {
        Self {
            bar,
            output: output.to_owned(),
            n_bytes_read: 0,
            evaluated: accuracies(output).last().map(|(line, _)| line.step),
            verdicts: Vec::new(),
            has_status: false,
        }
    }

    /// Takes a line of a program. What is no line of its log is meant for the user as it is.
    pub(super) fn hear(&mut self, text: &str) {
        self.show_evaluations();
        let Ok(line) = serde_json::from_str::<LogLine>(text) else {
            return self.bar.println(text);
        };

        // The arms are ordered: errors and warnings are shown whatever their kind, except the verdicts.
        let (name, text) = match (line.level.as_str(), line.kind.as_str()) {
            // Status and ending have the verdicts.
            (_, "below_start" | "collapsed") => return,
            ("error", _) => return self.show("error", &line.message.replace("; hint: ", "\nhint: ")),
            ("warn", _) => ("warning", line.message.as_str()),
            (_, "stopping") => (
                "stopping",
                "after this step, with a checkpoint; a second Ctrl-C stops at once, without one",
            ),
            (_, "teacher_ahead") => ("outlook", line.message.as_str()),
            (_, "recovered") => ("note", "training continues"),
            (_, log::UNFORMATTED) => ("trainer", line.message.as_str()),
            (_, "run_stopped" | "paused" | "ordered" | "could_be_faster" | "waiting" | "data_readable")
            | (_, "disk_recovered" | "machine_left" | "deadline" | "retimed") => {
                ("note", line.message.as_str())
            }
            _ => return,
        };
        self.show(name, text);
    }

    pub(super) fn see(&mut self, status: &Status) {
        self.show_evaluations();
        let is_first = !std::mem::replace(&mut self.has_status, true);
        let Some(progress) = &status.progress else {
            return;
        };

        let total = progress.total_steps;
        if is_first && progress.step > Step(0) {
            self.show("resuming", &format!("from step {} of {total}", progress.step));
        }

        // The ending has those on the last state.
        for verdict in status.verdicts.iter().filter(|_| progress.step.0 < total) {
            if !self.verdicts.contains(&verdict.kind) {
                self.show("warning", &m2t_run_files::quality::in_lines(&verdict.text));
            }
        }
        self.verdicts = status.verdicts.iter().map(|verdict| verdict.kind).collect();
    }

    /// Reads the file, because statuses may skip an evaluation.
    pub(super) fn show_evaluations(&mut self) {
        let n_bytes = std::fs::metadata(self.output.join(EVALUATIONS)).map_or(0, |file| file.len());
        if std::mem::replace(&mut self.n_bytes_read, n_bytes) == n_bytes {
            return;
        }

        for (line, text) in accuracies(&self.output) {
            if Some(line.step) > self.evaluated {
                self.evaluated = Some(line.step);
                self.show(&format!("epoch {}", line.epoch), &text);
            }
        }
    }

    fn show(&self, name: &str, text: &str) {
        self.bar.println(&fitted(name, text));
    }
}

/// Returns the last line and a sentence for each complete evaluation of the encoder that the run yields.
fn accuracies(output: &Path) -> Vec<(EvaluationLine, String)> {
    // The ending reports a file that cannot be read.
    let mut lines = m2t_run_files::evaluations(output, &mut Warnings::default()).unwrap_or_default();
    let calibrated = Vec::from_iter(lines.extract_if(.., |line| line.encoder == EncoderKind::Calibrated));
    lines.retain(|line| line.encoder == EncoderKind::Teacher || line.method == Method::Linear);

    // The start is the best that the first weights give, as in the verdict.
    for other in calibrated {
        let is_beaten = |line: &&mut EvaluationLine| {
            (line.step, line.method) == (other.step, other.method) && line.score() < other.score()
        };
        if let Some(line) = lines.iter_mut().find(is_beaten) {
            *line = other;
        }
    }

    let mut accuracies = Vec::new();
    for of_step in lines.chunk_by(|one, other| one.step == other.step) {
        // The probe comes after k-NN.
        let Some(last) = of_step.last().filter(|line| line.method != Method::Knn) else {
            continue;
        };
        let figures = of_step.iter().map(figure).join(", ");
        let text = match last.step {
            Step(0) => format!("{figures} on {} held-out images, before training", last.n_images),
            _ => figures,
        };
        accuracies.push((last.clone(), text));
    }
    accuracies
}

fn figure(line: &EvaluationLine) -> String {
    let method = match line.method {
        Method::Probe => "linear probe".to_owned(),
        other => other.figure_name(),
    };
    format!("{method} {:.1} %", 100.0 * line.score())
}

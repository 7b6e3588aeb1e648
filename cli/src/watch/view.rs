//! The state of the live view, what keys do to it, and its rows. Without I/O.

use std::time::Instant;

use crossterm::event::{KeyCode, KeyEvent, KeyModifiers};
use crossterm::style::Stylize;
use itertools::Itertools;
use m2t_common::protocol::operator_command::OperatorCommand;
use m2t_common::protocol::status::{RunEvent, Status};
use m2t_common::{MachineName, Step};
use m2t_run_files::MetricsLine;
use m2t_run_files::series::Series;

use crate::table::{self, BAD, GOOD, PENDING};

const KEYS: &str = "q quit  ↑↓ select  Tab log  g regroups  p pause  r resume  s stop  d drain";
const INDENT: &str = "              ";
const MAX_EVENTS: usize = 1000;
const PAGE: usize = 10;
/// The rows of machines that the first screen is to show.
const MACHINE_ROWS: usize = 8;
/// Beginnings of the kinds of events that belong to regroups.
const OF_REGROUPS: [&str; 6] = [
    "generation_",
    "recover",
    "machine_lost",
    "machine_set_aside",
    "gpu_",
    "device_failed",
];

#[derive(Default)]
pub(super) struct View {
    /// With all events since the view was opened.
    pub(super) status: Status,
    pub(super) losses: LossChart,
    /// Since when the coordinator does not answer, and why.
    lost: Option<(Instant, String)>,
    page: Page,
    /// Index of the selected row, and of the first visible one. Drawing keeps them in range.
    cursor: usize,
    top: usize,
    /// The machine at the cursor, and its first row.
    selected: Option<(MachineName, usize)>,
    /// A command that waits for its confirmation.
    asked: Option<OperatorCommand>,
    /// The last lines: the keys, a question, or the coordinator's answer.
    pub(super) prompt: String,
}

#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Page {
    #[default]
    Status,
    Log,
    Regroups,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum KeyAction {
    Quit,
    Send(OperatorCommand),
}

impl View {
    pub(super) fn new(status: Status) -> Self {
        Self {
            status,
            prompt: KEYS.to_owned(),
            ..Self::default()
        }
    }

    pub(super) fn update(&mut self, mut status: Status) {
        if let Some(progress) = &status.progress {
            self.losses.add(progress.step.0, progress.loss);
        }

        // A status repeats events that the view has already, so only those after the last known one are added.
        let mut events = std::mem::take(&mut self.status.events);
        let known = status
            .events
            .iter()
            .rposition(|event| Some(event) == events.last());
        events.extend(status.events.drain(known.map_or(0, |i| i + 1)..));
        events.drain(..events.len().saturating_sub(MAX_EVENTS));

        self.status = Status { events, ..status };
        self.lost = None;
    }

    pub(super) fn connection_lost(&mut self, reason: String, now: Instant) {
        self.lost.get_or_insert((now, String::new())).1 = reason;
        if let Some(progress) = &mut self.status.progress {
            progress.remaining = None;
        }
    }

    pub(super) fn handle_key(&mut self, key: KeyEvent) -> Option<KeyAction> {
        use KeyCode::Char;
        KEYS.clone_into(&mut self.prompt);

        // The arms are ordered: while a command awaits its confirmation, any other key only withdraws it.
        match (key.code, self.asked.take()) {
            (Char('c' | 'd'), _) if key.modifiers == KeyModifiers::CONTROL => return Some(KeyAction::Quit),
            (Char('y' | 'Y') | KeyCode::Enter, Some(command)) => {
                "asking the coordinator…".clone_into(&mut self.prompt);
                return Some(KeyAction::Send(command));
            }
            (_, Some(_)) => {}
            (Char('q'), _) => return Some(KeyAction::Quit),
            (Char('p'), _) => self.ask(
                OperatorCommand::Pause,
                "Pause the run? It writes a checkpoint, and its machines wait.",
            ),
            (Char('r'), _) => self.ask(OperatorCommand::Resume, "Resume the run?"),
            (Char('s'), _) => self.ask(
                OperatorCommand::Stop,
                "Stop the run? It writes a checkpoint, and its programs exit.",
            ),
            (Char('d'), _) => match self.selected.clone() {
                Some((name, _)) => self.ask(
                    OperatorCommand::Drain(name.clone()),
                    &format!("Drain {name}? Its worker exits, and the others continue."),
                ),
                None => "select a machine first".clone_into(&mut self.prompt),
            },
            (KeyCode::Tab, _) => self.toggle(Page::Log),
            (Char('g'), _) => self.toggle(Page::Regroups),
            (KeyCode::Up | Char('k'), _) => self.cursor = self.cursor.saturating_sub(1),
            (KeyCode::Down | Char('j'), _) => self.cursor = self.cursor.saturating_add(1),
            (KeyCode::PageUp, _) => self.cursor = self.cursor.saturating_sub(PAGE),
            (KeyCode::PageDown, _) => self.cursor = self.cursor.saturating_add(PAGE),
            (KeyCode::Home, _) => self.cursor = 0,
            (KeyCode::End, _) => self.cursor = usize::MAX,
            _ => {}
        }
        None
    }

    fn ask(&mut self, command: OperatorCommand, question: &str) {
        self.asked = Some(command);
        self.prompt = format!("{PENDING} {question}  y yes  n no");
    }

    fn toggle(&mut self, page: Page) {
        self.page = if self.page == page { Page::Status } else { page };
        self.cursor = 0;
    }

    /// Returns the rows of the screen, with control sequences for colours and the selected row.
    pub(super) fn draw(&mut self, width: usize, height: usize, now: Instant) -> Vec<String> {
        let mut head: Vec<String> = Vec::new();
        if let Some((since, reason)) = &self.lost {
            let silence = m2t_common::span(now - *since);
            let line = format!("{BAD} NO COORDINATOR for {silence}; training may continue. {reason}");
            head.extend(wrap(&line, width).iter().map(|row| coloured(row)));
        }
        let foot = wrap(&self.prompt, width);
        let room = height.saturating_sub(head.len() + foot.len());

        let mut rows = Vec::new();
        let mut machines = Vec::new();
        for (line, machine) in self.lines(width, height) {
            rows.extend(wrap(&line, width));
            machines.resize(rows.len(), machine);
        }

        let first_row = |name: &MachineName| machines.iter().position(|of| of.as_ref() == Some(name));
        // The cursor stays with its machine when rows above come and go.
        if let Some((name, before)) = &self.selected
            && let Some(row) = first_row(name)
        {
            self.cursor = self.cursor.saturating_add(row).saturating_sub(*before);
        }
        self.cursor = self.cursor.min(rows.len() - 1);
        self.top = self
            .top
            .max((self.cursor + 1).saturating_sub(room))
            .min(self.cursor);
        self.selected = machines[self.cursor]
            .as_ref()
            .and_then(|name| Some((name.clone(), first_row(name)?)));

        rows.drain(..self.top);
        rows.resize(room, String::new());

        let body = (self.top..).zip(rows).map(|(number, row)| {
            if number == self.cursor {
                row.reverse().to_string()
            } else if self.lost.is_some() {
                row.dim().to_string()
            } else {
                coloured(&row)
            }
        });
        let foot = foot.iter().map(|row| coloured(row));
        head.into_iter().chain(body).chain(foot).take(height).collect()
    }

    /// Returns the lines of the page, each with the machine that it describes.
    fn lines(&self, width: usize, height: usize) -> Vec<(String, Option<MachineName>)> {
        let mut lines = Vec::new();
        if self.page == Page::Status {
            lines = self.status_lines(width, height);
        }

        let (title, kinds) = match self.page {
            Page::Status | Page::Log => ("log", &[""][..]),
            Page::Regroups => ("regroups", &OF_REGROUPS[..]),
        };
        lines.push((format!("{title}, newest first"), None));
        let is_shown = |event: &&RunEvent| kinds.iter().any(|kind| event.kind.starts_with(kind));
        let events = self.status.events.iter().rev().filter(is_shown);
        lines.extend(events.map(|event| (table::event(event), None)));
        lines
    }

    /// If the first machines would not fit on the screen, the details move below the machines, and then the chart.
    fn status_lines(&self, width: usize, height: usize) -> Vec<(String, Option<MachineName>)> {
        let mut machines = Vec::new();
        for (machine, described) in table::machines(&self.status) {
            machines.extend(
                described
                    .into_iter()
                    .map(|line| (line, Some(machine.name.clone()))),
            );
        }

        let mut chart = self.losses.draw(width.saturating_sub(INDENT.len()), height / 8);
        let n_reserved = chart.len() + machines.len().min(MACHINE_ROWS) + wrap(KEYS, width).len();
        let fits =
            |above: &[String]| above.iter().flat_map(|line| wrap(line, width)).count() + n_reserved <= height;

        let mut above = table::summary(&self.status);
        let mut below = Vec::new();
        if !fits(&above) {
            [above, below] = table::split_summary(&self.status);
        }
        if !fits(&above) {
            below.append(&mut chart);
        }

        if self.lost.is_some() {
            above[1] = format!(
                "{:<1$}unknown; last seen {phase}",
                "phase",
                INDENT.len(),
                phase = table::phase_name(self.status.phase)
            );
        }
        let end_of_facts = above.iter().take_while(|line| !line.is_empty()).count();
        above.splice(end_of_facts..end_of_facts, chart);
        if !below.is_empty() {
            below.insert(0, String::new());
        }
        below.push(String::new());

        let [above, below] = [above, below].map(|lines| lines.into_iter().map(|line| (line, None)));
        above.chain(machines).chain(below).collect()
    }
}

fn wrap(line: &str, width: usize) -> Vec<String> {
    let options = textwrap::Options::new(width).subsequent_indent(&INDENT[..INDENT.len().min(width / 4)]);
    let line = table::printable(line);
    textwrap::wrap(&line, options)
        .iter()
        .map(ToString::to_string)
        .collect()
}

/// crossterm leaves colours out if `NO_COLOR` is set.
fn coloured(row: &str) -> String {
    let signs = [GOOD.green(), PENDING.yellow(), BAD.red()];
    signs.iter().fold(row.to_owned(), |row, sign| {
        row.replace(*sign.content(), &sign.to_string())
    })
}

const BLOCKS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

/// The losses of the run as a chart of block characters.
#[derive(Default)]
pub(super) struct LossChart(Series);

impl LossChart {
    /// Drops later steps, which a return to a checkpoint has undone.
    pub(super) fn add(&mut self, step: u64, loss: Option<f64>) {
        self.0.truncate_after(Step(step.saturating_sub(1)));
        self.0.add(&MetricsLine {
            step,
            loss,
            ..MetricsLine::default()
        });
    }

    /// Returns rows of a label of 14 columns and `width` bars, or none before two different losses.
    pub(super) fn draw(&self, width: usize, height: usize) -> Vec<String> {
        let bars = self.bars(width as u64);
        let range = bars.iter().filter(|loss| loss.is_finite()).minmax().into_option();
        let Some((low, high)) = range.filter(|(low, high)| low < high) else {
            return Vec::new();
        };

        let eighths = |loss: &f32| (1.0 + (loss - low) / (high - low) * (8 * height - 1) as f32) as usize;
        let row = |row: usize| {
            let label = match row {
                0 => format!("{low:.3}"),
                _ if row + 1 == height => format!("loss {high:.3}"),
                _ => String::new(),
            };
            let block = |loss| BLOCKS[eighths(loss).saturating_sub(8 * row).min(8)];
            format!("{label:>13} {}", bars.iter().map(block).join(""))
        };
        (0..height).rev().map(row).collect()
    }

    /// Returns the mean losses of `n` equal parts of the steps so far.
    fn bars(&self, n: u64) -> Vec<f32> {
        let columns = self.0.columns(Step(0));
        let Some(last) = columns.last.last() else {
            return Vec::new();
        };

        let bucket = |bar: u64| columns.last.partition_point(|step| step * n < bar * last);
        let mean = |losses: &[f32]| losses.iter().sum::<f32>() / losses.len() as f32;
        (0..n)
            .map(|bar| mean(&columns.values["loss"][bucket(bar)..=bucket(bar + 1)]))
            .collect()
    }
}

//! `m2t metrics`: exports the metrics of runs as TensorBoard event files or as CSV.
//!
//! The export never changes the run's own folder. Repeating a command writes the whole export again; with
//! `--follow`, the export grows with the run.

mod csv;
mod live;
mod tensorboard;

use std::collections::BTreeSet;
use std::fs::File;
use std::io::{self, Write};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::Context;
use clap::{ArgGroup, Args};
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::{Step, counted};
use m2t_run_files::{
    EventSummary, JsonlReader, METRICS, MetricsLine, StepClock, StepOrder, Warnings, evaluations, kind,
    results,
};

use csv::Csv;
pub(crate) use live::LiveExport;
pub use live::export_live;
use tensorboard::EventFile;

#[derive(Args, Clone, Debug)]
#[command(after_long_help = super::help::METRICS)]
#[command(group = ArgGroup::new("to").required(true).multiple(true))]
pub struct MetricsOptions {
    /// Output folders of the runs
    #[arg(value_name = "RUN", required = true)]
    runs: Vec<PathBuf>,
    /// Write an event file per run to DIR/NAME, for `tensorboard --logdir DIR`
    #[arg(long, group = "to", value_name = "DIR")]
    tensorboard: Option<PathBuf>,
    /// Write one line per step to FILE.csv, and one line per evaluation to FILE.evaluations.csv
    #[arg(long, group = "to", value_name = "FILE.csv")]
    csv: Option<PathBuf>,
    /// Print each run's results as lines of JSON: its own, and those of m2t eval, m2t knn and m2t probe
    #[arg(long, group = "to", conflicts_with_all = ["tensorboard", "csv", "follow"])]
    results: bool,
    /// Continue the export until all runs have finished or failed; a stopped run may continue. Ctrl-C ends it
    #[arg(long)]
    follow: bool,
}

const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Exports the runs and lists the written files on `out`. Fails if a folder holds no run, or if another file
/// would be replaced.
pub fn run(options: &MetricsOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    for folder in &options.runs {
        m2t_run_files::require_run(folder)?;
    }

    if options.results {
        return print_results(&options.runs, out);
    }

    let names = m2t_run_files::names::names(&options.runs);
    let mut csv = options
        .csv
        .as_deref()
        .map(|path| Csv::create(path, &options.runs))
        .transpose()?;
    let mut exports = Vec::new();
    for (folder, name) in options.runs.iter().zip(names) {
        let logs = options.tensorboard.as_ref().map(|logs| logs.join(safe(&name)));
        exports.push(RunExport::open(folder, name, logs.as_deref())?);
    }

    let (stop, stop_requests) = std::sync::mpsc::channel();
    if options.follow {
        // Sending fails only after the export.
        m2t_system::on_stop_request(move |signal| stop.send(signal).unwrap_or_default())
            .context("cannot listen for signals")?;
    }

    loop {
        // Checked before the last export, so that nothing can be written after it.
        let is_last =
            !options.follow || stop_requests.try_recv().is_ok() || exports.iter().all(RunExport::has_ended);
        for export in &mut exports {
            export.export_new(csv.as_mut())?;
        }
        if is_last {
            break;
        }
        std::thread::sleep(POLL_INTERVAL);
    }

    for export in &mut exports {
        // The metrics may lack the steps of some evaluations.
        export.evaluations_upto(u64::MAX, csv.as_mut())?;
        export.flush(csv.as_mut())?;
        export.report(out)?;
    }
    if let Some(csv) = &csv {
        writeln!(out, "wrote {}", csv.names().join(" and "))?;
    }
    Ok(ExitCode::SUCCESS)
}

fn print_results(runs: &[PathBuf], out: &mut impl Write) -> anyhow::Result<ExitCode> {
    for folder in runs {
        for mut record in results::read(folder, &mut Warnings::default())? {
            record.evaluation = record.evaluation.brief();
            writeln!(out, "{}", serde_json::to_string(&record)?)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

#[derive(Default)]
struct RunExport {
    folder: PathBuf,
    name: String,
    batch: u64,
    events: EventSummary,
    clock: StepClock,
    /// `None` before the run's first step.
    lines: Option<(u64, JsonlReader<MetricsLine>)>,
    step_order: StepOrder,
    /// Generation of the last exported step.
    generation: Option<u64>,
    /// Last step exported before the metrics were opened again.
    resumed: u64,
    /// Evaluations still to be exported, by step.
    evaluations: Vec<EvaluationLine>,
    /// Step and kind of the exported evaluations.
    evaluated: BTreeSet<(Step, String)>,
    event_file: Option<EventFile>,
    n_steps: u64,
    n_evaluations: u64,
    last: Option<f64>,
    warnings: Warnings,
}

impl RunExport {
    /// `tensorboard` is the folder of the event file.
    fn open(folder: &Path, name: String, tensorboard: Option<&Path>) -> anyhow::Result<Self> {
        let mut warnings = Warnings::default();
        let recipe = m2t_run_files::recipe(folder, &mut warnings);
        let batch = recipe.and_then(|recipe| recipe.keys.get("batch")?.parse().ok());
        let events = EventSummary::read(folder, &mut warnings)?;
        let begun = events.span.map_or(0, |(first, _)| first / 1000);
        let event_file = tensorboard.map(|logs| EventFile::create(logs, begun));

        Ok(Self {
            folder: folder.to_owned(),
            name,
            batch: batch.unwrap_or(0),
            clock: StepClock::new(&events),
            events,
            event_file: event_file.transpose()?,
            warnings,
            ..Self::default()
        })
    }

    /// Exports what was written since the last call.
    fn export_new(&mut self, mut csv: Option<&mut Csv>) -> anyhow::Result<()> {
        let path = self.folder.join(METRICS);
        self.reopen(&path)?;

        self.evaluations = evaluations(&self.folder, &mut Warnings::default())?;
        self.evaluations
            .retain(|one| !self.evaluated.contains(&(one.step, kind(one))));
        let Some((inode, mut lines)) = self.lines.take() else {
            return Ok(());
        };

        let unreadable = || format!("could not read {}", path.display());
        while let Some(step) = lines.read().with_context(unreadable)? {
            if step.step > self.resumed && self.step_order.follows(step.step, &mut lines.stats) {
                self.step(&step, csv.as_deref_mut())?;
            }
        }
        self.lines = Some((inode, lines));

        Ok(self.flush(csv)?)
    }

    fn flush(&mut self, csv: Option<&mut Csv>) -> io::Result<()> {
        self.event_file.as_mut().map_or(Ok(()), |file| file.0.flush())?;
        csv.map_or(Ok(()), Csv::flush)
    }

    /// Opens the metrics, and opens them again after the run went back to a checkpoint and replaced the file.
    /// Steps that were exported before are skipped. With fixed ranks, repeated steps have equal results.
    fn reopen(&mut self, path: &Path) -> anyhow::Result<()> {
        let now = std::fs::metadata(path).ok().map(|file| file.ino());
        let open = self.lines.as_ref().map(|(inode, _)| *inode);
        if now.is_some() && now != open {
            let lines =
                JsonlReader::open(path).with_context(|| format!("could not open {}", path.display()))?;
            self.lines = now.zip(lines);
            self.resumed = self.step_order.last();
        }
        Ok(())
    }

    fn step(&mut self, step: &MetricsLine, mut csv: Option<&mut Csv>) -> anyhow::Result<()> {
        let begins = self.generation.replace(step.generation) != Some(step.generation);
        if begins && !self.events.training_since.contains_key(&step.generation) {
            self.events = EventSummary::read(&self.folder, &mut Warnings::default())?;
            self.clock.follow(&self.events);
        }

        let reckoned = self.clock.at(step, self.batch);
        self.last = Some(reckoned);
        if let Some(file) = &mut self.event_file {
            file.step(step, reckoned)?;
        }
        if let Some(csv) = csv.as_deref_mut() {
            csv.step(&self.name, step, self.events.span.and(self.last))?;
        }

        self.n_steps += 1;
        self.evaluations_upto(step.step, csv)
    }

    fn evaluations_upto(&mut self, step: u64, mut csv: Option<&mut Csv>) -> anyhow::Result<()> {
        let n = self.evaluations.partition_point(|line| line.step.0 <= step);
        for evaluation in self.evaluations.drain(..n) {
            if let Some(file) = &mut self.event_file {
                file.evaluation(&evaluation, self.last.unwrap_or_default())?;
            }
            if let Some(csv) = csv.as_deref_mut() {
                csv.evaluation(&self.name, &evaluation, self.events.span.and(self.last))?;
            }
            self.n_evaluations += 1;
            self.evaluated.insert((evaluation.step, kind(&evaluation)));
        }
        Ok(())
    }

    /// Whether the run has finished or failed. A stopped run may continue.
    fn has_ended(&self) -> bool {
        let events = EventSummary::read(&self.folder, &mut Warnings::default());
        let ending = events.ok().and_then(|events| events.ending);
        ending.is_some_and(|(kind, _)| kind != "run_stopped")
    }

    fn report(&mut self, out: &mut impl Write) -> anyhow::Result<()> {
        let name = &self.name;
        let steps = counted(self.n_steps, "step");
        let exported = format!("{steps} and {}", counted(self.n_evaluations, "evaluation"));
        match &self.event_file {
            Some(file) => writeln!(out, "{name}: {exported} to {}", file.0.get_ref().name)?,
            None => writeln!(out, "{name}: {exported}")?,
        }

        match &self.lines {
            Some((_, lines)) => self.warnings.add_line_stats(METRICS, &lines.stats),
            None => self.warnings.add(format_args!(
                "{METRICS} is missing: the run has not done a step yet."
            )),
        }
        // The warnings of earlier reads were discarded.
        evaluations(&self.folder, &mut self.warnings)?;
        for sentence in self.warnings.sentences() {
            m2t_program::log::write_stderr(&format!("m2t: {name}: {sentence}"));
        }
        Ok(())
    }
}

/// A file of an export, whose errors name it.
struct ExportFile {
    name: String,
    file: File,
}

impl ExportFile {
    fn create(path: &Path) -> io::Result<Self> {
        let name = path.display().to_string();
        let file = File::create(path).map_err(naming(&name))?;
        Ok(Self { name, file })
    }
}

impl Write for ExportFile {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.file.write(bytes).map_err(naming(&self.name))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.file.flush()
    }
}

fn naming(file: &str) -> impl Fn(io::Error) -> io::Error {
    move |error| io::Error::new(error.kind(), format!("could not write {file}: {error}"))
}

/// Turns a run's name, which may be a path, into the name of a single folder.
fn safe(name: &str) -> String {
    name.trim_matches('/').replace(['/', '\\'], "-")
}

#[cfg(test)]
mod tests;

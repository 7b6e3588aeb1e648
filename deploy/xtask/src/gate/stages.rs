//! The stages of the gate that have ended, and where its time went.

use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};

use super::cost::cpu_time_of_children;
use crate::workspace::typed;

pub(super) struct Stages {
    begun: Instant,
    /// When the current stage began.
    last: Moment,
    finished: Vec<Stage>,
}

struct Stage {
    name: &'static str,
    time: Duration,
    processor: Duration,
    result: Result<()>,
}

#[derive(Clone, Copy)]
struct Moment {
    clock: Instant,
    /// Processor time of the commands that have ended.
    processor: Duration,
}

impl Stages {
    pub(super) fn begin() -> Self {
        Self {
            begun: Instant::now(),
            last: Moment::now(),
            finished: Vec::new(),
        }
    }

    /// A stage begins when the one before it ends.
    pub(super) fn record(&mut self, name: &'static str, result: Result<()>) {
        let end = Moment::now();
        self.finished.push(Stage {
            name,
            time: end.clock - self.last.clock,
            processor: end.processor.saturating_sub(self.last.processor),
            result,
        });
        self.last = end;
    }

    pub(super) fn has_failed(&self) -> bool {
        self.finished.iter().any(|stage| stage.result.is_err())
    }

    pub(super) fn table(&self) -> String {
        let mut text = format!("{:<20}{:>13}{:>13}\n", "stage", "time", "CPU time");
        for stage in &self.finished {
            let [time, processor] = [stage.time, stage.processor].map(minutes);
            let outcome = match &stage.result {
                Ok(()) => "passed".to_owned(),
                Err(error) => format!("FAILED: {error:#}"),
            };
            text += &format!("{:<20}{time:>13}{processor:>13}  {outcome}\n", stage.name);
        }
        text
    }

    pub(super) fn verdict(&self) -> String {
        let verdict = if self.has_failed() { "FAILED" } else { "passed" };
        format!("gate: {verdict} in {}", minutes(self.begun.elapsed()))
    }
}

impl Moment {
    fn now() -> Self {
        Self {
            clock: Instant::now(),
            processor: cpu_time_of_children(),
        }
    }
}

fn minutes(duration: Duration) -> String {
    format!("{} min {:02} s", duration.as_secs() / 60, duration.as_secs() % 60)
}

/// A stage that runs beside others. Its output goes to a file, and is printed when the stage is over.
///
/// Linux counts the CPU time of a child when its parent waits for it, so the stages in between are not charged for it.
pub(super) struct Background {
    typed: String,
    log: PathBuf,
    child: Child,
}

impl Background {
    pub(super) fn start(command: &mut Command, log: PathBuf) -> Result<Self> {
        let typed = typed(command);
        eprintln!("$ {typed} >{} &", log.display());

        let file = File::create(&log)?;
        command
            .stdin(Stdio::null())
            .stdout(file.try_clone()?)
            .stderr(file);
        let child = command.spawn().with_context(|| format!("cannot run `{typed}`"))?;
        Ok(Self { typed, log, child })
    }

    pub(super) fn finish(mut self) -> Result<()> {
        let status = self.child.wait()?;
        eprint!("{}", String::from_utf8_lossy(&fs::read(&self.log)?));
        ensure!(status.success(), "`{}` failed ({status})", self.typed);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_failed_stage_fails_the_gate() {
        let mut stages = Stages::begin();
        stages.record("fmt", Ok(()));
        assert!(!stages.has_failed() && stages.verdict().starts_with("gate: passed"));
        stages.record("clippy", Err(anyhow::anyhow!("a warning")));
        stages.record("docs", Ok(()));
        assert!(stages.has_failed() && stages.verdict().starts_with("gate: FAILED"));
        let table = stages.table();
        let row = table.lines().nth(2).unwrap();
        assert!(
            row.starts_with("clippy") && row.ends_with("FAILED: a warning"),
            "{table}"
        );
    }

    #[test]
    fn a_background_stage_keeps_the_output_and_the_exit_code() {
        let folder = tempfile::tempdir().unwrap();
        let log = folder.path().join("log");
        for code in [0, 3] {
            let line = format!("echo out; echo error >&2; exit {code}");
            let stage = Background::start(Command::new("sh").args(["-c", &line]), log.clone());

            assert_eq!(stage.unwrap().finish().is_ok(), code == 0);
            assert_eq!(fs::read_to_string(&log).unwrap(), "out\nerror\n");
        }
    }
}

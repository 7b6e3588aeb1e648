//! The stages of the gate that have ended, and where its time went.

use std::time::{Duration, Instant};

use anyhow::Result;

/// Linux reports times in hundredths of a second.
const TICK: Duration = Duration::from_millis(10);

pub(super) struct Stages {
    begun: Moment,
    finished: Vec<Stage>,
}

struct Stage {
    name: &'static str,
    end: Moment,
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
            begun: Moment::now(),
            finished: Vec::new(),
        }
    }

    /// A stage begins when the one before it ends.
    pub(super) fn record(&mut self, name: &'static str, result: Result<()>) {
        let end = Moment::now();
        self.finished.push(Stage { name, end, result });
    }

    pub(super) fn has_failed(&self) -> bool {
        self.finished.iter().any(|stage| stage.result.is_err())
    }

    pub(super) fn table(&self) -> String {
        let mut text = format!("{:<14}{:>13}{:>13}\n", "stage", "time", "CPU time");
        let mut before = self.begun;
        for Stage { name, end, result } in &self.finished {
            let time = minutes(end.clock - before.clock);
            let processor = minutes(end.processor.saturating_sub(before.processor));
            let outcome = match result {
                Ok(()) => "passed".to_owned(),
                Err(error) => format!("FAILED: {error:#}"),
            };
            text += &format!("{name:<14}{time:>13}{processor:>13}  {outcome}\n");
            before = *end;
        }
        text
    }

    pub(super) fn verdict(&self) -> String {
        let verdict = if self.has_failed() { "FAILED" } else { "passed" };
        format!("gate: {verdict} in {}", minutes(self.begun.clock.elapsed()))
    }
}

impl Moment {
    fn now() -> Self {
        let stat = std::fs::read_to_string("/proc/self/stat").unwrap_or_default();
        Self {
            clock: Instant::now(),
            processor: time_of_children(&stat),
        }
    }
}

/// Adds the fields `cutime` and `cstime` of proc_pid_stat(5), which are the 14th and 15th after the program's name.
fn time_of_children(stat: &str) -> Duration {
    let (_, fields) = stat.rsplit_once(')').unwrap_or_default();
    let ticks = fields.split_whitespace().skip(13).take(2);
    TICK * ticks.filter_map(|field| field.parse::<u32>().ok()).sum()
}

fn minutes(duration: Duration) -> String {
    format!("{} min {:02} s", duration.as_secs() / 60, duration.as_secs() % 60)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_is_that_of_the_children() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 90 80 0 0 11 12 6000 150 20 0 1 0 5";
        assert_eq!(minutes(time_of_children(stat)), "1 min 01 s");
    }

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
}

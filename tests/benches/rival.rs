//! A baseline's process that takes a step whenever it is told to. The speed of a shared machine changes from one minute to
//! the next, so the sides take turns.

use std::io::{BufRead, BufReader, Lines, Write};
use std::process::{Child, ChildStdout, Command, Stdio};

use anyhow::{Context, Result};
use serde_json::Value;

pub(crate) struct Rival {
    pub(crate) name: &'static str,
    process: Child,
    lines: Lines<BufReader<ChildStdout>>,
    pub(crate) steps: Vec<Value>,
}

impl Rival {
    /// Returns after a first step, which compiles and does not count.
    pub(crate) fn start(name: &'static str, script: &mut Command) -> Result<Self> {
        let mut process = script.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        let output = process.stdout.take().expect("standard output is piped");
        let mut rival = Self {
            name,
            process,
            lines: BufReader::new(output).lines(),
            steps: Vec::new(),
        };
        rival.next_line()?;
        Ok(rival)
    }

    pub(crate) fn step(&mut self) -> Result<()> {
        writeln!(self.process.stdin.as_ref().expect("standard input is piped"))?;
        let line = self.next_line()?;
        self.steps.push(line);
        Ok(())
    }

    fn next_line(&mut self) -> Result<Value> {
        let line = self
            .lines
            .next()
            .with_context(|| format!("{} failed", self.name))?;
        Ok(line?.parse()?)
    }
}

impl Drop for Rival {
    fn drop(&mut self) {
        // Waiting closes its input, at which it ends. A failure has shown in its lines.
        let _ = self.process.wait();
    }
}

//! How much processor time each stage may take.
//!
//! Machines differ, and a shared one changes its speed within minutes. The unit is therefore a fixed compilation, which the
//! gate repeats between its stages. A stage that is over its budget is named, but does not fail.

use std::collections::BTreeMap;
use std::fs;
use std::process::Command;
use std::time::Duration;

use anyhow::{Context, Result, ensure};

use crate::workspace::Workspace;

pub(super) const FILE: &str = ".config/gate-budget.txt";

/// Compiles in about a second. Changing it, or the toolchain, changes the unit of all budgets.
const REFERENCE: &str = "
pub fn ranked(text: &str) -> Vec<(usize, String)> {
    let mut counts = std::collections::BTreeMap::new();
    for word in text.split_whitespace() {
        *counts.entry(word.to_lowercase()).or_insert(0) += 1;
    }
    let mut ranked: Vec<_> = counts.into_iter().map(|(word, n)| (n, word)).collect();
    ranked.sort();
    ranked
}";

pub(super) struct Budget {
    /// Multiples of the reference, by the name of the stage.
    allowed: BTreeMap<String, u32>,
    reference: Command,
    /// Processor times of the reference.
    pub(super) samples: Vec<Duration>,
}

impl Budget {
    pub(super) fn of(workspace: &Workspace) -> Result<Self> {
        let source = workspace.target.join("reference.rs");
        fs::write(&source, REFERENCE)?;
        let mut rustc = workspace.command(
            "rustc",
            "--edition=2024 --crate-type=lib -O -Ccodegen-units=1 --emit=obj --out-dir",
        );
        rustc.arg(&workspace.target).arg(source);

        let text =
            fs::read_to_string(workspace.root.join(FILE)).with_context(|| format!("cannot read {FILE}"))?;
        Self::parse(&text, rustc)
    }

    pub(super) fn parse(text: &str, reference: Command) -> Result<Self> {
        let mut allowed = BTreeMap::new();
        for line in text
            .lines()
            .filter(|line| !line.is_empty() && !line.starts_with('#'))
        {
            let (stage, multiple) = line.rsplit_once(' ').unwrap_or_default();
            let multiple = multiple
                .parse()
                .with_context(|| format!("{FILE}: write `STAGE MULTIPLE` instead of `{line}`"))?;
            allowed.insert(stage.trim().to_owned(), multiple);
        }

        Ok(Self {
            allowed,
            reference,
            samples: Vec::new(),
        })
    }

    pub(super) fn run_reference(&mut self) -> Result<()> {
        ensure!(
            self.reference.status()?.success(),
            "the reference does not compile"
        );
        Ok(())
    }

    /// Returns the median time of the reference.
    pub(super) fn unit(&self) -> Option<Duration> {
        let mut samples = self.samples.clone();
        samples.sort();
        samples
            .get(samples.len() / 2)
            .copied()
            .filter(|unit| !unit.is_zero())
    }

    /// Returns the multiple that a stage has used, and the one that it may use.
    pub(super) fn multiples(&self, stage: &str, used: Duration) -> Option<(u32, u32)> {
        Some((
            used.div_duration_f64(self.unit()?).round() as u32,
            *self.allowed.get(stage)?,
        ))
    }
}

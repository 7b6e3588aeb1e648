//! Compares the result of the run under faults with that of the reference run, and audits it.

use std::fs;
use std::path::Path;

use anyhow::{Context, Result, ensure};
use m2t_common::Step;
use m2t_common::manifest::{CheckpointName, MANIFEST_FILE, Manifest};
use m2t_run_files::{METRICS, MetricsLine};
use serde::Serialize;

use super::Chaos;

#[derive(Debug, Serialize)]
pub(super) struct ChaosVerdict {
    generations: u64,
    steps: u64,
    steps_lost: u64,
    digest_equal: bool,
    losses_equal: bool,
    audit: String,
    /// The failed checks, as sentences.
    #[serde(skip)]
    wrong: Vec<String>,
}

impl ChaosVerdict {
    pub(super) fn is_good(&self) -> bool {
        self.wrong.is_empty()
    }

    pub(super) fn reason(&self) -> String {
        self.wrong.join("; ")
    }
}

pub(super) fn judge(chaos: &Chaos<'_>, calm: &Path, output: &Path, steps_lost: u64) -> Result<ChaosVerdict> {
    let (calm_lines, lines) = (metrics(calm)?, metrics(output)?);
    let difference = first_difference(&calm_lines, &lines);
    let (calm_digest, digest) = (
        digest(chaos, calm, calm_lines.len())?,
        digest(chaos, output, calm_lines.len())?,
    );
    let audit = chaos
        .program("m2t")
        .arg("audit")
        .arg(output)
        .output()
        .context("cannot run m2t")?;
    let said = String::from_utf8_lossy(&audit.stdout).trim().to_owned()
        + String::from_utf8_lossy(&audit.stderr).trim();
    let mut wrong = Vec::new();
    if calm_digest != digest {
        wrong.push(format!(
            "the final state has the digest {digest} with faults, but {calm_digest} without"
        ));
    }
    wrong.extend(
        difference
            .iter()
            .map(|difference| format!("metrics.jsonl {difference}")),
    );
    if !audit.status.success() {
        wrong.push(format!("the audit failed: {said}"));
    }
    Ok(ChaosVerdict {
        generations: lines.last().map_or(0, |line| line.generation),
        steps: lines.len() as u64,
        steps_lost,
        digest_equal: calm_digest == digest,
        losses_equal: difference.is_none(),
        audit: if audit.status.success() {
            "clean".to_owned()
        } else {
            said
        },
        wrong,
    })
}

fn metrics(output: &Path) -> Result<Vec<MetricsLine>> {
    let path = output.join(METRICS);
    let text = fs::read_to_string(&path).with_context(|| format!("cannot read {}", path.display()))?;
    text.lines()
        .map(|line| {
            serde_json::from_str(line).with_context(|| format!("{} has a broken line", path.display()))
        })
        .collect()
}

/// Describes the first difference, if there is one. Equal text of floats means equal bits.
fn first_difference(calm: &[MetricsLine], lines: &[MetricsLine]) -> Option<String> {
    for (i, (calm, line)) in calm.iter().zip(lines).enumerate() {
        let (calm, line) = (mathematics(calm), mathematics(line));
        if calm != line {
            return Some(format!("differs in line {}: {line} instead of {calm}", i + 1));
        }
    }
    let (n_calm, n) = (calm.len(), lines.len());
    (n_calm != n).then(|| format!("has {n} lines instead of {n_calm}"))
}

/// Returns the line as JSON, without what depends on the machines.
fn mathematics(line: &MetricsLine) -> String {
    let line = MetricsLine {
        generation: 0,
        images_per_second: None,
        data_wait: None,
        bottleneck: None,
        recovery: None,
        chain: None,
        ..line.clone()
    };
    serde_json::to_string(&line).expect("a line is plain data")
}

/// Returns the digest of the final state. `m2t` cannot compute that of fake trainers, so the manifest has it.
fn digest(chaos: &Chaos<'_>, output: &Path, n_steps: usize) -> Result<String> {
    let name = CheckpointName::new(Step(n_steps as u64));
    let checkpoint = output.join("checkpoints").join(name.as_str());
    if chaos.setting.fake {
        let path = checkpoint.join(MANIFEST_FILE);
        let text = fs::read(&path).with_context(|| format!("cannot read {}", path.display()))?;
        let manifest: Manifest =
            serde_json::from_slice(&text).with_context(|| format!("{} is not a manifest", path.display()))?;
        return Ok(manifest.state_digest);
    }
    let said = chaos
        .program("m2t")
        .args(["checkpoint", "digest"])
        .arg(&checkpoint)
        .output()
        .context("cannot run m2t")?;
    ensure!(
        said.status.success(),
        "`m2t checkpoint digest {}` failed: {}",
        checkpoint.display(),
        String::from_utf8_lossy(&said.stderr).trim()
    );
    Ok(String::from_utf8_lossy(&said.stdout).trim().to_owned())
}

#[cfg(test)]
mod tests {
    use m2t_run_files::RegroupPhases;

    use super::*;

    fn line(step: u64, loss: f64, generation: u64) -> MetricsLine {
        MetricsLine {
            step,
            loss: Some(loss),
            generation,
            data_wait: Some(0.5),
            images_per_second: Some(10.0 * generation as f64),
            recovery: Some(RegroupPhases {
                met: generation as f64,
                ..RegroupPhases::default()
            }),
            ..MetricsLine::default()
        }
    }

    #[test]
    fn only_the_mathematics_is_compared() {
        let calm = [line(1, 0.5, 1), line(2, 0.25, 1)];
        assert_eq!(
            first_difference(&calm, &[line(1, 0.5, 1), line(2, 0.25, 7)]),
            None
        );
        let bit = f64::from_bits(0.25f64.to_bits() + 1);
        let said = first_difference(&calm, &[line(1, 0.5, 1), line(2, bit, 1)]).unwrap();
        assert!(said.starts_with("differs in line 2"), "{said}");
    }

    #[test]
    fn a_line_too_few_or_twice_is_a_difference() {
        let calm = [line(1, 0.5, 1), line(2, 0.25, 1)];
        assert_eq!(
            first_difference(&calm, &calm[..1]).unwrap(),
            "has 1 lines instead of 2"
        );
        assert!(first_difference(&calm, &[line(1, 0.5, 1), line(1, 0.5, 2)]).is_some());
        let twice = [&calm[..], &calm[1..]].concat();
        assert_eq!(
            first_difference(&calm, &twice).unwrap(),
            "has 3 lines instead of 2"
        );
    }
}

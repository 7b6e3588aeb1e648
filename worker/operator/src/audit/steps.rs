//! Compares the files of a run with each other, and with the plan of its recipe. An edit of one of them shows.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use m2t_common::ledger::RunLedger;
use m2t_common::manifest::{MANIFEST_FILE, Manifest};
use m2t_common::recipe::TrainingPlan;
use m2t_common::{Recipe, Step};
use m2t_run_files::checkpoints::{CheckpointFolder, VerifyDepth};
use m2t_run_files::{LogLine, MAX_LINE_BYTES, METRICS, MetricsLine, TRAIN_LOG};

use super::digests::Digests;

/// More images than any index can have.
const MAX_SAMPLES: u64 = 1 << 32;

/// Largest difference, relative to their terms, of two numbers that were computed alike, perhaps by other C libraries.
const ROUNDING: f64 = 1e-12;

pub(super) struct RunAudit<'a> {
    pub(super) run: &'a Path,
    pub(super) recipe: &'a Recipe,
    pub(super) account: &'a RunLedger,
    pub(super) plan: &'a TrainingPlan,
}

impl RunAudit<'_> {
    /// Returns the first difference as a sentence. The spans of the ledger must be in order.
    pub(super) fn check(&self, digests: &mut Digests) -> Result<(), String> {
        let n_samples = self.account.n_samples;
        if n_samples > MAX_SAMPLES {
            return Err(format!(
                "the ledger names {n_samples} images, more than any data set has"
            ));
        }
        self.check_checkpoints(digests)?;
        self.check_steps(digests)
    }

    fn check_checkpoints(&self, digests: &mut Digests) -> Result<(), String> {
        let folder = CheckpointFolder::of(self.run);
        for name in folder.names().map_err(|error| format!("checkpoints: {error}"))? {
            let manifest = match folder.inspect(&name, self.recipe, VerifyDepth::Bytes) {
                Ok(manifest) => manifest,
                // A running coordinator deletes old checkpoints, each with its manifest first.
                Err(_) if !folder.path(&name).join(MANIFEST_FILE).exists() => continue,
                Err(damage) => return Err(format!("checkpoint {name}: {damage}")),
            };
            if let Some(problem) = self.difference(&manifest) {
                return Err(format!("checkpoint {name} {problem}"));
            }
            // A checkpoint that this run began with may have the head of another run.
            if let Some(head) = manifest
                .chain
                .filter(|_| manifest.step > self.account.ledger.imported())
            {
                digests.expect_head(manifest.step, head, format!("checkpoint {name}"));
            }
        }
        Ok(())
    }

    fn difference(&self, manifest: &Manifest) -> Option<String> {
        let (theirs, ours) = (manifest.n_samples, self.account.n_samples);
        if manifest.recipe_digest != manifest.recipe.digest() {
            Some("has a recipe that was changed".to_owned())
        } else if theirs != ours {
            Some(format!(
                "was made with {theirs} images, but the ledger names {ours}"
            ))
        } else {
            None
        }
    }

    /// Checks that metrics and log have one line for each step of the ledger, in order, and tell the same.
    fn check_steps(&self, digests: &mut Digests) -> Result<(), String> {
        let [metrics, log] = [METRICS, TRAIN_LOG].map(|file| lines(&self.run.join(file)));
        let (metrics, mut log) = (metrics?, log?);
        let end = self.account.ledger.end();
        let mut last = self.account.ledger.imported().0;
        for parsed in parse_ahead(metrics) {
            let number = last.saturating_add(1);
            let ((line, text), logged) = (parsed?, log.next().transpose()?);
            let of_line = |problem: String| format!("{METRICS}, step {number}: {problem}");
            let line = line.map_err(|error| of_line(error.to_string()))?;
            if line.step != number {
                let found = line.step;
                return Err(of_line(format!("it is of step {found} instead of {number}")));
            }
            // Later lines are not final.
            if line.step <= end.0 {
                self.check_line(&line).map_err(of_line)?;
                check_log(&line, logged.as_deref().unwrap_or_default())?;
            }
            digests.follow(Step(number), &text).map_err(of_line)?;
            last = line.step;
        }
        if Step(last) < end {
            return Err(format!("{METRICS} ends at step {last}, and the ledger at {end}"));
        }
        Ok(())
    }

    fn check_line(&self, line: &MetricsLine) -> Result<(), String> {
        let before = Step(line.step - 1);
        let spans = &self.account.ledger.spans;
        let span = spans.get(spans.partition_point(|span| span.upto <= before));
        let generation = span.map_or(0, |span| span.generation.0);
        if line.generation != generation {
            let found = line.generation;
            return Err(format!(
                "its generation is {found}, but {generation} in the ledger"
            ));
        }
        let epoch = self.plan.sampler.epoch(before);
        if line.epoch != epoch {
            return Err(format!("its epoch is {} instead of {epoch}", line.epoch));
        }
        let is_scheduled = self.account.extended.last().is_none_or(|from| before >= *from);
        let rates = self.plan.schedule.at(before);
        for (name, found, planned, scale) in [
            (
                "learning_rate",
                line.learning_rate,
                rates.learning_rate,
                self.plan.schedule.peak_learning_rate,
            ),
            (
                "parameter_momentum",
                line.parameter_momentum,
                rates.parameter_momentum,
                1.0,
            ),
            (
                "statistics_momentum",
                line.statistics_momentum,
                rates.statistics_momentum,
                1.0,
            ),
        ] {
            if is_scheduled && !is_near(found.unwrap_or(f64::NAN), planned, scale) {
                return Err(format!("its {name} is not {planned}, as the recipe plans"));
            }
        }
        let world = self.recipe.training.world;
        let mean = line.loss_by_rank.iter().flatten().sum::<f64>() / f64::from(world);
        let is_whole = line.loss_by_rank.len() == world as usize;
        let is_mean = is_whole && line.loss.is_some_and(|loss| is_near(loss, mean, mean.abs()));
        if is_mean == self.account.skipped.binary_search(&Step(line.step)).is_ok() {
            return Err(format!("its loss is not the mean of its {world} ranks"));
        }
        Ok(())
    }
}

/// Parses lines on another thread, because that is half the work of an audit.
fn parse_ahead(
    lines: impl Iterator<Item = Result<String, String>> + Send + 'static,
) -> impl Iterator<Item = Result<(serde_json::Result<MetricsLine>, String), String>> {
    const LINES_PER_BATCH: usize = 256;
    let (sender, batches) = std::sync::mpsc::sync_channel::<Vec<_>>(2);
    let mut parsed = lines
        .map(|text| text.map(|text| (MetricsLine::parse(&text), text)))
        .fuse();
    std::thread::spawn(move || {
        while sender
            .send(parsed.by_ref().take(LINES_PER_BATCH).collect())
            .is_ok()
        {}
    });
    batches
        .into_iter()
        .take_while(|batch| !batch.is_empty())
        .flatten()
}

fn check_log(line: &MetricsLine, logged: &str) -> Result<(), String> {
    let step = line.step;
    let Some(logged) = LogLine::parse(logged).filter(|logged| logged.step.0 == step) else {
        return Err(format!("{TRAIN_LOG} has no line of step {step} in its place"));
    };
    let text = |number: Option<f64>| format!("{:.6}", number.unwrap_or(f64::NAN));
    for (what, found, ours) in [
        ("learning rate", logged.learning_rate, text(line.learning_rate)),
        ("loss", logged.loss, text(line.loss)),
    ] {
        if found != ours {
            return Err(format!(
                "the {what} of step {step} is {ours} in {METRICS}, but {found} in {TRAIN_LOG}"
            ));
        }
    }
    Ok(())
}

/// `scale` is the largest term from which the numbers were computed.
fn is_near(one: f64, other: f64, scale: f64) -> bool {
    (one - other).abs() <= ROUNDING * scale
}

/// Reads the complete lines of a file. A run may still be writing the last one.
pub(super) fn lines(path: &Path) -> Result<impl Iterator<Item = Result<String, String>> + use<>, String> {
    let shown = path.display().to_string();
    let file = File::open(path).map_err(|error| format!("{shown}: {error}"))?;
    let mut file = BufReader::new(file);
    Ok(std::iter::from_fn(move || {
        let mut line = String::new();
        match file.by_ref().take(MAX_LINE_BYTES).read_line(&mut line) {
            Ok(_) => (line.pop() == Some('\n')).then_some(Ok(line)),
            Err(error) => Some(Err(format!("{shown}: {error}"))),
        }
    }))
}

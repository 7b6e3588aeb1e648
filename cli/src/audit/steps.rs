//! Compares the files of a run with each other, and with the plan of its recipe. An edit of one of them shows.

use std::fs::File;
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use anyhow::{Context, Result, bail};
use itertools::Itertools;
use m2t_common::protocol::manifest::{CheckpointName, MANIFEST_FILE};
use m2t_common::recipe::TrainingPlan;
use m2t_common::records::branch::{BRANCH_FILE, BranchPoint};
use m2t_common::records::ledger::{
    LedgerSpan, MetricsGap, RunLedger, SAMPLES_FILE, SampleAuditReport, SampleCheck,
};
use m2t_common::records::ownership::Ownership;
use m2t_common::{Recipe, Step};
use m2t_run_files::checkpoints::{CheckpointFolder, Listed, VerifyDepth};
use m2t_run_files::{LogLine, MAX_LINE_BYTES, METRICS, MetricsLine, TRAIN_LOG};

use super::digests::Digests;

/// More images than any index can have.
const MAX_SAMPLES: u64 = 1 << 32;

/// Largest difference, relative to their terms, of two numbers that were computed alike, perhaps by other C libraries.
const ROUNDING: f64 = 1e-12;

pub(super) struct RunAudit<'a> {
    pub(super) run: &'a Path,
    pub(super) recipe: Recipe,
    pub(super) account: RunLedger,
    pub(super) plan: TrainingPlan,
}

impl RunAudit<'_> {
    /// Returns the steps without metrics, or fails with the first difference. The spans of the ledger must be in order.
    pub(super) fn check(&self, digests: &mut Digests) -> Result<Vec<MetricsGap>> {
        let n_samples = self.account.n_samples;
        if n_samples > MAX_SAMPLES {
            bail!("the ledger names {n_samples} images, more than any data set has");
        }
        self.check_checkpoints(digests)?;
        self.check_steps(digests)
    }

    /// Compares the samples that each rank reported with the plan; `None` if the run did not record them.
    pub(super) fn compare_samples(&self) -> Result<Option<SampleAuditReport>> {
        let path = self.run.join(SAMPLES_FILE);
        if !path.exists() {
            return Ok(None);
        }

        let mut check = SampleCheck::new(&self.plan.sampler);
        for (number, line) in (1..).zip(lines(&path)?) {
            let place = || format!("{}, line {number}", path.display());
            check.check_line(&serde_json::from_str(&line?).with_context(place)?)?;
        }
        Ok(Some(check.finish(self.account.ledger.end())?))
    }

    /// Returns where the run has left its parent; `None` if it has none.
    pub(super) fn branch_point(&self) -> Result<Option<BranchPoint>> {
        let Some(point) = m2t_run_files::branch::point(self.run)? else {
            return Ok(None);
        };

        let step = point.step;
        let first = self.account.ledger.imported();
        if self.account.ledger.end() > Step(0) && first != step {
            bail!("{BRANCH_FILE} names step {step}, but the ledger begins after step {first}");
        }
        let kept = CheckpointFolder::of(self.run).manifest(&CheckpointName::new(step));
        if kept.is_ok_and(|manifest| manifest.state_digest != point.state_digest) {
            bail!("{BRANCH_FILE} names another state than the checkpoint of step {step}");
        }
        Ok(Some(point))
    }

    fn check_checkpoints(&self, digests: &mut Digests) -> Result<()> {
        let folder = CheckpointFolder::of(self.run);
        for Listed { name, ownership, .. } in folder.list().context("checkpoints")?.0 {
            let manifest = match folder.inspect(&name, &self.recipe, VerifyDepth::Bytes) {
                Ok(manifest) => manifest,
                // A running coordinator deletes old checkpoints, each with its manifest first.
                Err(_) if !folder.path(&name).join(MANIFEST_FILE).exists() => continue,
                Err(damage) => bail!("checkpoint {name}: {damage}"),
            };

            let theirs = manifest.n_samples;
            let ours = self.account.n_samples;
            // Imported weights that name no data set have 0.
            if theirs != ours && theirs != 0 {
                bail!("checkpoint {name} was made with {theirs} images, but the ledger names {ours}");
            }
            if let Ownership::Foreign(reason) = ownership {
                bail!("checkpoint {name} is not this run's: {reason}");
            }

            // A checkpoint that this run began with may have the head of another run.
            let is_own = manifest.step > self.account.ledger.imported();
            if let Some(head) = manifest.chain.filter(|_| is_own) {
                digests.expect_head(manifest.step, head, format!("checkpoint {name}"));
            }
        }
        Ok(())
    }

    /// Checks that metrics and log have one line for each step of the ledger, in order, and tell the same.
    /// Returns the gaps in the metrics, all of which the ledger must list.
    fn check_steps(&self, digests: &mut Digests) -> Result<Vec<MetricsGap>> {
        let metrics = lines(&self.run.join(METRICS))?;
        let mut log = lines(&self.run.join(TRAIN_LOG))?;
        let end = self.account.ledger.end();
        let mut last = self.account.ledger.imported().0;
        let mut gaps = Vec::new();

        for parsed in parse_ahead(metrics) {
            let number = last.saturating_add(1);
            let (line, text) = parsed?;
            let logged = log.next().transpose()?;
            let line = line.with_context(|| format!("{METRICS}, step {number}"))?;
            if let Some(gap) = self.recorded_gap(Step(last), Step(line.step.saturating_sub(1))) {
                gaps.push(gap);
            } else if line.step != number {
                bail!(
                    "{METRICS}, step {number}: it is of step {} instead of {number}",
                    line.step
                );
            }
            let place = || format!("{METRICS}, step {}", line.step);

            // Later lines are not final.
            if line.step <= end.0 {
                self.check_line(&line).with_context(place)?;
                check_log(&line, logged.as_deref().unwrap_or_default())?;
            }
            digests.follow(Step(line.step), &text).with_context(place)?;
            last = line.step;
        }

        if let Some(gap) = self.recorded_gap(Step(last), end) {
            gaps.push(gap);
        } else if Step(last) < end {
            bail!("{METRICS} ends at step {last}, and the ledger at {end}");
        }
        Ok(gaps)
    }

    /// Returns the gap between two steps, if there is one and the coordinator recorded all of it.
    fn recorded_gap(&self, after: Step, upto: Step) -> Option<MetricsGap> {
        let is_recorded = after < upto && upto <= self.account.unlogged.end_after(after);
        is_recorded.then_some(MetricsGap { after, upto })
    }

    fn check_line(&self, line: &MetricsLine) -> Result<()> {
        let before = Step(line.step - 1);
        let spans = &self.account.ledger.spans;
        let span = spans.get(spans.partition_point(|span| span.upto <= before));
        let generation = span.map_or(0, |span| span.generation.0);
        if line.generation != generation {
            let found = line.generation;
            bail!("its generation is {found}, but {generation} in the ledger");
        }

        let epoch = self.plan.sampler.epoch(before);
        if line.epoch != epoch {
            bail!("its epoch is {} instead of {epoch}", line.epoch);
        }

        let is_scheduled = self.account.extended.last().is_none_or(|from| before >= *from);
        let rates = self.plan.schedule.at(before);
        let check = |name, found: Option<f64>, planned, scale| {
            if is_scheduled && !is_near(found.unwrap_or(f64::NAN), planned, scale) {
                bail!("its {name} is not {planned}, as the recipe plans");
            }
            Ok(())
        };
        let peak = self.plan.schedule.peak_learning_rate;
        let parameters = rates.parameter_momentum;
        let statistics = rates.statistics_momentum;
        check("learning_rate", line.learning_rate, rates.learning_rate, peak)?;
        check("parameter_momentum", line.parameter_momentum, parameters, 1.0)?;
        check("statistics_momentum", line.statistics_momentum, statistics, 1.0)?;

        let world = self.recipe.training.world;
        // Only some devices of a large group send them. If it loses all of those, its last steps count when the next
        // generation begins.
        let may_have_lost_witnesses = |span: &LedgerSpan| {
            let has_successor = self.account.begun.is_some() || spans.last() != Some(span);
            span.placement.devices.len() > m2t_common::protocol::report::N_WITNESSES && has_successor
        };
        if line.loss_by_rank.is_empty() && span.is_some_and(may_have_lost_witnesses) {
            return Ok(());
        }

        let mean = line.loss_by_rank.iter().flatten().sum::<f64>() / f64::from(world);
        let is_whole = line.loss_by_rank.len() == world as usize;
        let is_mean = is_whole && line.loss.is_some_and(|loss| is_near(loss, mean, mean.abs()));
        // The loss is the mean of the ranks in every step except those that were skipped.
        if is_mean == self.account.skipped.binary_search(&Step(line.step)).is_ok() {
            bail!("its loss is not the mean of its {world} ranks");
        }
        Ok(())
    }
}

/// Parses lines on another thread, because that is half the work of an audit.
fn parse_ahead(
    lines: impl Iterator<Item = Result<String>> + Send + 'static,
) -> impl Iterator<Item = Result<(serde_json::Result<MetricsLine>, String)>> {
    const LINES_PER_BATCH: usize = 256;
    let (sender, batches) = std::sync::mpsc::sync_channel::<Vec<_>>(2);
    std::thread::spawn(move || {
        let parsed = lines.fuse().map_ok(|text| (MetricsLine::parse(&text), text));
        for batch in &parsed.chunks(LINES_PER_BATCH) {
            sender.send(batch.collect()).ok()?;
        }
        Some(())
    });
    batches.into_iter().flatten()
}

fn check_log(line: &MetricsLine, logged: &str) -> Result<()> {
    let step = line.step;
    let Some(logged) = LogLine::parse(logged).filter(|logged| logged.step.0 == step) else {
        bail!("{TRAIN_LOG} has no line of step {step} in its place");
    };

    let text = |number: Option<f64>| format!("{:.6}", number.unwrap_or(f64::NAN));
    for (what, found, ours) in [
        ("learning rate", logged.learning_rate, text(line.learning_rate)),
        ("loss", logged.loss, text(line.loss)),
    ] {
        if found != ours {
            bail!("the {what} of step {step} is {ours} in {METRICS}, but {found} in {TRAIN_LOG}");
        }
    }
    Ok(())
}

/// `scale` is the largest term from which the numbers were computed.
fn is_near(one: f64, other: f64, scale: f64) -> bool {
    (one - other).abs() <= ROUNDING * scale
}

/// Reads the complete lines of a file. A run may still be writing the last one.
fn lines(path: &Path) -> Result<impl Iterator<Item = Result<String>> + use<>> {
    let shown = path.display().to_string();
    let mut file = BufReader::new(File::open(path).context(shown.clone())?);
    Ok(std::iter::from_fn(move || {
        let mut line = String::new();
        match file.by_ref().take(MAX_LINE_BYTES).read_line(&mut line) {
            Ok(_) => (line.pop() == Some('\n')).then_some(Ok(line)),
            Err(error) => Some(Err(error).context(shown.clone())),
        }
    }))
}

//! `m2t audit`: proves from a run's output folder that every position of every epoch counted exactly once.
//!
//! The audit relies on neither the coordinator nor the trainers. It computes the plan again from the recipe
//! and compares the ledger with it. Metrics, log and checkpoints must tell the same. If the run kept a full ledger, the
//! samples that each rank reported are compared as well. Digests show the edits that contradict nothing.

mod digests;
mod steps;
#[cfg(test)]
mod tests;

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use m2t_common::ledger::{
    AuditReport, LEDGER_FILE, RunLedger, SAMPLES_FILE, SampleAuditReport, SampleCheck, SampleLine, audit,
};
use m2t_common::sampler::DistributedSampler;
use m2t_common::{Recipe, Step, UsageError};
use m2t_run_files::RECIPE;
use serde_json::json;

use digests::{DigestReport, Digests};
use steps::RunAudit;

#[derive(Args, Clone, Debug)]
#[command(after_help = EXIT_CODES)]
pub struct AuditOptions {
    /// Output folder of the run
    #[arg(value_name = "RUN")]
    run: PathBuf,
    /// Folder of the journal, if the coordinator ran with --state [default: RUN/state]
    #[arg(long, value_name = "DIR")]
    state: Option<PathBuf>,
    /// Print one line of JSON instead of text
    #[arg(long)]
    json: bool,
}

const EXIT_CODES: &str = "\
Compares the ledger with the plan, and metrics, log, recipe and checkpoints with
both. Follows the hash chain over the metrics to its heads in the checkpoints
and the journal, and compares the files of a finished run with its seal.

Covers the steps up to the newest verified checkpoint or the last regroup. Later
steps are not final and not audited yet.

Exit codes: 0 clean; 1 a position did not count once or a file was changed, and
the output names it; 2 the folder holds no run.";

/// Audits the run and writes the result to `out`. A fault of the run gives exit code 1, not an error.
pub fn run(options: &AuditOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let recipe: Recipe = read(&options.run, RECIPE)?;
    let account: RunLedger = read(&options.run, LEDGER_FILE)?;
    let plan = recipe.plan(account.n_samples).map_err(|error| {
        UsageError::new(format!(
            "{}: {RECIPE} and {LEDGER_FILE} give no plan: {error}",
            options.run.display()
        ))
    })?;
    let audited = RunAudit {
        run: &options.run,
        recipe: &recipe,
        account: &account,
        plan: &plan,
    };
    let found = Proof::find(&audited, options);
    match &found {
        Ok(Proof {
            ledger,
            samples,
            digests,
        }) if options.json => {
            let replaced = &account.replaced;
            let line = json!({
                "clean": true, "audit": ledger, "samples": samples, "replaced": replaced, "digests": digests
            });
            writeln!(out, "{line}")?;
        }
        Err(fault) if options.json => writeln!(out, "{}", json!({ "clean": false, "fault": fault }))?,
        Ok(Proof {
            ledger,
            samples,
            digests,
        }) => {
            write_report(ledger, &account, plan.schedule.total_steps, out)?;
            if let Some(samples) = samples {
                write_sample_report(*samples, out)?;
            }
            writeln!(out, "{digests}")?;
        }
        Err(fault) => writeln!(out, "NOT CLEAN: {fault}")?,
    }
    Ok(if found.is_ok() {
        ExitCode::SUCCESS
    } else {
        ExitCode::FAILURE
    })
}

struct Proof {
    ledger: AuditReport,
    samples: Option<SampleAuditReport>,
    digests: DigestReport,
}

impl Proof {
    /// Returns the first fault as a sentence. The seal comes last, because it can name only a file.
    fn find(audited: &RunAudit<'_>, options: &AuditOptions) -> Result<Self, String> {
        let (ledger, sampler) = (&audited.account.ledger, &audited.plan.sampler);
        let report = audit(ledger, sampler).map_err(|fault| format!("{LEDGER_FILE}: {fault}"))?;
        let mut digests = Digests::read(audited.run, options.state.as_deref())?;
        audited.check(&mut digests)?;
        Ok(Self {
            ledger: report,
            samples: compare_samples(&audited.run.join(SAMPLES_FILE), sampler, ledger.end())?,
            digests: digests.finish(audited.run)?,
        })
    }
}

fn write_report(
    proof: &AuditReport,
    account: &RunLedger,
    total_steps: u64,
    out: &mut impl Write,
) -> std::io::Result<()> {
    writeln!(out, "clean: {proof}")?;
    if proof.steps < total_steps {
        writeln!(
            out,
            "the run is not finished: its last step will be {total_steps}"
        )?;
    }
    for span in &account.ledger.spans {
        let n_devices = span.placement.devices.len();
        let (generation, from, upto) = (span.generation, span.from, span.upto);
        writeln!(
            out,
            "generation {generation}: steps {from} to {upto} on {n_devices} devices"
        )?;
    }
    for step in &account.skipped {
        writeln!(out, "skipped: step {step}, which was not finite")?;
    }
    for file in &account.replaced {
        let (sample, by) = (file.sample.0, file.by.0);
        writeln!(
            out,
            "replaced: {} (sample {sample}) by sample {by}: {}",
            file.path, file.reason
        )?;
    }
    Ok(())
}

fn write_sample_report(samples: SampleAuditReport, out: &mut impl Write) -> std::io::Result<()> {
    let SampleAuditReport {
        steps,
        missing: untold,
    } = samples;
    writeln!(
        out,
        "samples of {steps} steps: each rank consumed the planned ones"
    )?;
    if untold > 0 {
        writeln!(
            out,
            "{untold} reports of a rank's samples are missing, because the device was lost before sending them"
        )?;
    }
    Ok(())
}

/// Compares the samples that each rank reported with the plan; `None` if the run did not record them.
fn compare_samples(
    path: &Path,
    sampler: &DistributedSampler,
    upto: Step,
) -> Result<Option<SampleAuditReport>, String> {
    if !path.exists() {
        return Ok(None);
    }
    let mut check = SampleCheck::new(sampler);
    for (number, line) in (1..).zip(steps::lines(path)?) {
        let line: SampleLine = serde_json::from_str(&line?)
            .map_err(|error| format!("{}, line {number}: {error}", path.display()))?;
        check.check_line(&line).map_err(|fault| fault.to_string())?;
    }
    check.finish(upto).map(Some).map_err(|fault| fault.to_string())
}

fn read<T: serde::de::DeserializeOwned>(run: &Path, file: &str) -> Result<T, UsageError> {
    let path = run.join(file);
    let bytes = fs::read(&path).map_err(|error| {
        UsageError::new(format!(
            "{} is not the output folder of a started run: {file}: {error}",
            run.display()
        ))
    })?;
    serde_json::from_slice(&bytes).map_err(|error| {
        UsageError::new(format!(
            "{} is damaged or of another version: {error}",
            path.display()
        ))
    })
}

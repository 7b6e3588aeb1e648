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

use anyhow::{Context, Result, bail};
use clap::Args;
use itertools::Itertools;
use m2t_common::recipe::schedule::Stretch;
use m2t_common::records::ledger::{LEDGER_FILE, RunLedger, SampleAuditReport, audit};
use m2t_common::{Placement, Recipe, counted, refuse, usage};
use m2t_run_files::RECIPE;
use serde_json::json;

use digests::Digests;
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

Exit codes: 0 clean; 1 a position did not count once, a file was changed or steps
are in doubt, and the output names it; 2 the folder holds no run.";

/// Audits the run and writes the result to `out`. A fault of the run gives exit code 1, not an error.
pub fn run(options: &AuditOptions, out: &mut impl Write) -> Result<ExitCode> {
    let run = &options.run;
    let shown = run.display();
    let recipe: Recipe = read(run, RECIPE)?;
    let account: RunLedger = read(run, LEDGER_FILE)?;
    let plan = account.plan(&recipe);
    let plan = plan.map_err(|error| usage!("{shown}: {RECIPE} and {LEDGER_FILE} give no plan: {error}"))?;
    let audited = RunAudit {
        run,
        recipe,
        account,
        plan,
    };

    let proof = prove(&audited, options).map_err(|fault| format!("{fault:#}"));
    match &proof {
        Ok(proof) => writeln!(out, "{proof}")?,
        Err(fault) if options.json => writeln!(out, "{}", json!({ "clean": false, "fault": fault }))?,
        Err(fault) => writeln!(out, "NOT CLEAN: {fault}")?,
    }
    Ok(u8::from(proof.is_err()).into())
}

/// Returns what was proved, as text or JSON, or the first fault. The seal comes last, because it can name only a file.
fn prove(audited: &RunAudit<'_>, options: &AuditOptions) -> Result<String> {
    let RunAudit { account, plan, .. } = audited;
    let ledger = audit(&account.ledger, &plan.sampler).context(LEDGER_FILE)?;
    let mut digests = Digests::read(audited.run, options.state.as_deref())?;
    let gaps = audited.check(&mut digests)?;
    let samples = audited.compare_samples()?;
    let branch = audited.branch_point()?;
    digests.finish(audited.run)?;
    if let Some(open) = account.mismatches.iter().find(|mismatch| mismatch.is_open) {
        bail!("mismatch {open}; m2t resume repeats or accepts them");
    }

    if options.json {
        let line = json!({
            "clean": true, "audit": ledger, "samples": samples, "replaced": account.replaced, "digests": digests,
            "mismatches": account.mismatches, "unlogged": gaps, "branch": branch
        });
        return Ok(line.to_string());
    }

    let mut text = format!("clean: {ledger}\n");
    let last = plan.schedule.total_steps;
    if ledger.steps < last {
        text += &format!("the run is not finished: its last step will be {last}\n");
    }

    if let Some(point) = &branch {
        text += &format!("branch: of {point}; the state there was {}\n", point.state_digest);
    }
    for span in &account.ledger.spans {
        let devices = counted(span.placement.devices.len() as u64, "device");
        let generation = span.generation;
        let from = span.from;
        let upto = span.upto;
        if branch.is_some() && span.placement.devices.is_empty() {
            text += &format!("parent: steps {from} to {upto}\n");
            continue;
        }

        let slices = describe_slices(&span.placement);
        text += &format!("generation {generation}: steps {from} to {upto} on {devices}{slices}\n");
    }
    for Stretch { from, last, .. } in &account.stretches {
        text += &format!("schedule: from step {from} on, fitted to end at step {last}\n");
    }
    for mismatch in &account.mismatches {
        text += &format!("mismatch: {mismatch}\n");
    }
    for step in &account.skipped {
        text += &format!("skipped: step {step}, which was not finite\n");
    }
    for gap in &gaps {
        text += &format!("not logged: {gap}; the metrics were lost, but the training was not\n");
    }
    for file in &account.replaced {
        let path = &file.path;
        let sample = file.sample.0;
        let by = file.by.0;
        let reason = &file.reason;
        text += &format!("replaced: {path} (sample {sample}) by sample {by}: {reason}\n");
    }

    if let Some(SampleAuditReport { steps, missing }) = samples {
        text += &format!("samples of {steps} steps: each rank consumed the planned ones\n");
        if missing > 0 {
            text += &format!(
                "{missing} reports of a rank's samples are missing, because the device was lost before sending them\n"
            );
        }
    }
    Ok(format!("{text}{digests}"))
}

/// Returns nothing for a generation of whole ranks.
fn describe_slices(placement: &Placement) -> String {
    let sizes = placement.devices.iter().flat_map(|placed| &placed.slices);
    let slices = counted(sizes.clone().count() as u64, "elastic slice");
    match sizes.minmax().into_option() {
        None => String::new(),
        Some((least, most)) if least == most => format!(", in {slices} of {most} images"),
        Some((least, most)) => format!(", in {slices} of {least} to {most} images"),
    }
}

fn read<T: serde::de::DeserializeOwned>(run: &Path, file: &str) -> Result<T> {
    let path = run.join(file);
    let run = run.display();
    match fs::read(&path).map(|bytes| serde_json::from_slice(&bytes)) {
        Ok(Ok(content)) => Ok(content),
        Ok(Err(error)) => refuse!("{} is damaged or of another version: {error}", path.display()),
        Err(error) => refuse!("{run} is not the output folder of a started run: {file}: {error}"),
    }
}

//! `m2t status`: prints the run's status, once or on every change.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use m2t_common::Step;
use m2t_common::protocol::machine::RunOutcome;
use m2t_common::protocol::status::{PhaseName, Status};
use m2t_common::protocol::verification::MismatchReport;
use m2t_common::quality::verdict::{Closeness, Comparison, Verdict};
use m2t_coordinator_client::CoordinatorAddress;
use m2t_proto::wire;
use m2t_run_files::quality::Ending;
use m2t_run_files::{Warnings, checkpoints};
use serde::Serialize;

use super::client::{connect, convert, did_not_answer, subscribe};
use super::{CoordinatorArgs, event_loop, help, table, watch};

#[derive(Args)]
#[command(after_long_help = help::STATUS)]
pub struct StatusOptions {
    #[command(flatten)]
    whom: CoordinatorArgs,
    /// Print one line of JSON instead of a table
    #[arg(long)]
    json: bool,
    /// Show the status again whenever it changes, until the run ends; in a terminal, as an interactive view
    #[arg(long)]
    watch: bool,
}

pub fn run(options: &StatusOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let runtime = event_loop()?;
    let code = runtime.block_on(show(options, out));
    // An attempt to reconnect may still wait for a name server.
    runtime.shutdown_background();
    code
}

async fn show(options: &StatusOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    if let Some(run) = &options.whom.run
        && let Some(outcome) = CoordinatorAddress::OfRun(run.clone()).outcome()
        && (!options.json || matches!(outcome, RunOutcome::Finished | RunOutcome::Stopped))
    {
        writeln!(out, "{}", at_rest(run, outcome, options.json)?)?;
        return Ok(ExitCode::SUCCESS);
    }

    let coordinator = &options.whom.endpoint()?;
    let mut print = |status: Status| {
        match (options.json, options.watch) {
            (true, _) => writeln!(out, "{}", serde_json::to_string(&status)?)?,
            (false, true) => writeln!(out, "\n{}", table::render(&status))?,
            (false, false) => writeln!(out, "{}", table::render(&status))?,
        }
        out.flush()
    };

    if !options.watch {
        let answer = connect(coordinator).await?.get(wire::GetRequest {}).await;
        let answer = answer.map_err(|status| did_not_answer(coordinator, &status))?;
        print(convert(answer.into_inner())?)?;
    } else if !options.json && watch::has_terminal() {
        return watch::watch(coordinator).await;
    } else {
        let mut statuses = subscribe(coordinator).await?;
        while let Some(status) = statuses.next().await? {
            print(status)?;
        }
    }
    Ok(ExitCode::SUCCESS)
}

/// The fields of a status that outlast the coordinator.
#[derive(Default, Serialize)]
struct StatusAtRest {
    phase: PhaseName,
    reason: String,
    /// That of the newest checkpoint.
    step: Step,
    #[serde(skip_serializing_if = "Option::is_none")]
    comparison: Option<Comparison>,
    #[serde(skip_serializing_if = "Option::is_none")]
    miou_comparison: Option<Comparison>,
    #[serde(skip_serializing_if = "Option::is_none")]
    closeness: Option<Closeness>,
    verdicts: Vec<Verdict>,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    mismatches: Vec<MismatchReport>,
}

/// Describes a run whose coordinator has ended, from its files.
fn at_rest(run: &Path, outcome: RunOutcome, as_json: bool) -> anyhow::Result<String> {
    let shown = run.to_string_lossy();
    let newest = checkpoints::read_manifest(&checkpoints::find(run));
    let step = newest.map_or(Step(0), |manifest| manifest.step);

    let mut status = StatusAtRest {
        phase: PhaseName::Stopped,
        reason: format!(
            "the run in {shown} is stopped; the command that began it continues it from step {step}"
        ),
        step,
        mismatches: m2t_run_files::account(run, &mut Warnings::default())
            .map(|ledger| ledger.mismatches)
            .unwrap_or_default(),
        ..StatusAtRest::default()
    };

    let mut rows = String::new();
    if outcome == RunOutcome::Finished {
        let ending = Ending::read(run, &m2t_system::shell_word(run));
        let ending = ending.with_context(|| format!("cannot read the run in {shown}"))?;
        rows = format!("\n{ending}");
        status = StatusAtRest {
            phase: PhaseName::Finished,
            reason: format!("the run in {shown} is finished"),
            comparison: ending.judgement.comparison,
            miou_comparison: ending.judgement.miou_comparison,
            closeness: ending.judgement.closeness,
            verdicts: ending.judgement.verdicts,
            ..status
        };
    }

    for mismatch in &status.mismatches {
        rows += &format!("\nmismatch  {mismatch}");
    }

    Ok(if as_json {
        serde_json::to_string(&status)?
    } else {
        status.reason + &rows
    })
}

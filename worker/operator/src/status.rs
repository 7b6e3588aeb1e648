//! `m2t status`: prints the run's status, once or on every change.

use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::Args;
use m2t_common::machine_protocol::RunOutcome;
use m2t_common::status::Status;
use m2t_proto::wire;
use m2t_worker::endpoint::CoordinatorAddress;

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
        && !options.json
        && let Some(outcome) = CoordinatorAddress::OfRun(run.clone()).outcome()
    {
        writeln!(out, "{}", at_rest(run, outcome)?)?;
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

/// Describes a run whose coordinator has ended, from its files.
fn at_rest(run: &Path, outcome: RunOutcome) -> anyhow::Result<String> {
    let shown = run.to_string_lossy();
    if outcome != RunOutcome::Finished {
        return Ok(format!(
            "the run in {shown} is stopped; the command that began it continues it"
        ));
    }
    let ending = m2t_run_files::quality::ending(run, &shlex::try_quote(&shown)?);
    let ending = ending.with_context(|| format!("cannot read the run in {shown}"))?;
    Ok(format!("the run in {shown} is finished\n{ending}"))
}

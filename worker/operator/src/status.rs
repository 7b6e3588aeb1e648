//! `m2t status`: prints the run's status, once or on every change.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use anyhow::{Context, anyhow, bail};
use clap::Args;
use m2t_common::access::Role;
use m2t_common::machine_protocol::RunOutcome;
use m2t_common::status::Status;
use m2t_common::{error_chain, refuse};
use m2t_proto::wire;
use m2t_worker::endpoint::{Channel, ConnectError, CoordinatorAddress, CoordinatorEndpoint};
use tonic::Code;
use wire::status_client::StatusClient;

use super::{CoordinatorArgs, event_loop, help, table, watch};

#[derive(Args)]
#[command(after_long_help = help::STATUS)]
pub struct StatusOptions {
    /// Output folder of the run: the same as --coordinator RUN
    #[arg(conflicts_with = "coordinator")]
    run: Option<PathBuf>,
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
    let mut whom = options.whom.clone();
    if let Some(run) = &options.run {
        if !run.is_dir() {
            refuse!(
                "{} is not a folder; give the output folder of a run, or --coordinator HOST:PORT",
                run.display()
            );
        }
        whom.coordinator = CoordinatorAddress::OfRun(run.clone());
        if !options.json
            && let Some(outcome) = whom.coordinator.outcome()
        {
            writeln!(out, "{}", at_rest(run, outcome)?)?;
            return Ok(ExitCode::SUCCESS);
        }
    }
    let coordinator = &whom.endpoint()?;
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

pub struct StatusStream {
    coordinator: CoordinatorEndpoint,
    stream: tonic::Streaming<wire::RunStatus>,
}

impl StatusStream {
    /// Returns the next status, or `None` after the end of the run.
    pub async fn next(&mut self) -> anyhow::Result<Option<Status>> {
        let message = self.stream.message().await;
        let message = message.map_err(|status| went_away(&self.coordinator, &status))?;
        message.map(convert).transpose()
    }
}

pub async fn subscribe(coordinator: &CoordinatorEndpoint) -> anyhow::Result<StatusStream> {
    let watching = connect(coordinator).await?.watch(wire::WatchRequest {}).await;
    let answer = watching.map_err(|status| went_away(coordinator, &status))?;
    let (coordinator, stream) = (coordinator.clone(), answer.into_inner());
    Ok(StatusStream { coordinator, stream })
}

fn went_away(coordinator: &CoordinatorEndpoint, status: &tonic::Status) -> anyhow::Error {
    if let Code::Unauthenticated | Code::PermissionDenied | Code::Internal = status.code() {
        return did_not_answer(coordinator, status);
    }
    anyhow!("the coordinator at {coordinator} went away: {}", status.message())
}

/// Returns the losses so far, as pairs of step and loss. A coordinator of an earlier version has none.
pub async fn losses(coordinator: &CoordinatorEndpoint) -> anyhow::Result<Vec<(u64, f32)>> {
    match connect(coordinator).await?.losses(wire::LossesRequest {}).await {
        Ok(answer) => {
            let wire::LossHistory { steps, losses } = answer.into_inner();
            Ok(steps.into_iter().zip(losses).collect())
        }
        Err(status) if status.code() == Code::Unimplemented => Ok(Vec::new()),
        Err(status) => Err(did_not_answer(coordinator, &status)),
    }
}

/// Explains a failed call.
pub(super) fn did_not_answer(coordinator: &CoordinatorEndpoint, status: &tonic::Status) -> anyhow::Error {
    let (code, message, hint) = (status.code(), status.message(), coordinator.hint());
    if let Code::Unauthenticated | Code::PermissionDenied | Code::ResourceExhausted = code {
        return anyhow!("the coordinator at {coordinator} refused the request: {message}");
    }
    anyhow!("the coordinator at {coordinator} did not answer ({code:?}): {message}{hint}")
}

pub(super) async fn connect(coordinator: &CoordinatorEndpoint) -> anyhow::Result<StatusClient<Channel>> {
    // The roles with most rights come first, so that an operator is treated as one.
    let roles = [Role::Operator, Role::Viewer, Role::Worker];
    Ok(StatusClient::new(channel(coordinator, &roles).await?))
}

/// Connects to the coordinator with a token of one of `roles`.
pub(super) async fn channel(to: &CoordinatorEndpoint, roles: &[Role]) -> anyhow::Result<Channel> {
    match to.connect(roles).await {
        Ok(connection) => Ok(connection.channel),
        Err(ConnectError::Finished) => bail!("the run in {to} is finished; m2t report {to} shows it"),
        Err(ConnectError::Stopped) => {
            bail!("the run in {to} is stopped; the command that started it continues it")
        }
        Err(error) if error.is_refusal() => bail!("the coordinator at {to}: {}", error_chain(&error)),
        Err(error) => bail!(
            "no coordinator answers at {to} ({}); start one, or name another with --coordinator",
            error_chain(&error)
        ),
    }
}

fn convert(status: wire::RunStatus) -> anyhow::Result<Status> {
    Status::try_from(status).context("the coordinator and this m2t have different versions")
}

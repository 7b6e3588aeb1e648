//! `m2t status`: prints the run's status, once or on every change.

use std::io::Write;

use anyhow::{Context, anyhow};
use m2t_common::access::{Permission, Role};
use m2t_common::error_chain;
use m2t_common::status::Status;
use m2t_proto::wire;
use m2t_worker::endpoint::{Channel, ConnectError, CoordinatorEndpoint};
use tonic::Code;
use wire::status_client::StatusClient;

use super::table;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StatusFormat {
    Table,
    Json,
}

pub async fn show(
    coordinator: &CoordinatorEndpoint,
    format: StatusFormat,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let status = fetch(coordinator).await?;
    Ok(write(&status, format, out)?)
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
    let stream = watching
        .map_err(|status| went_away(coordinator, &status))?
        .into_inner();
    Ok(StatusStream {
        coordinator: coordinator.clone(),
        stream,
    })
}

fn went_away(coordinator: &CoordinatorEndpoint, status: &tonic::Status) -> anyhow::Error {
    if matches!(
        status.code(),
        Code::Unauthenticated | Code::PermissionDenied | Code::Internal
    ) {
        return did_not_answer(coordinator, status);
    }
    anyhow!("the coordinator at {coordinator} went away: {}", status.message())
}

/// Prints the status on every change until the run ends.
pub async fn watch(
    coordinator: &CoordinatorEndpoint,
    format: StatusFormat,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let mut statuses = subscribe(coordinator).await?;
    while let Some(status) = statuses.next().await? {
        if format == StatusFormat::Table {
            writeln!(out)?;
        }
        write(&status, format, out)?;
    }
    Ok(())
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

pub async fn fetch(coordinator: &CoordinatorEndpoint) -> anyhow::Result<Status> {
    let answer = connect(coordinator).await?.get(wire::GetRequest {}).await;
    let answer = answer.map_err(|status| did_not_answer(coordinator, &status))?;
    convert(answer.into_inner())
}

/// Explains a failed call.
pub(super) fn did_not_answer(coordinator: &CoordinatorEndpoint, status: &tonic::Status) -> anyhow::Error {
    let (code, message) = (status.code(), status.message());
    match code {
        Code::Unauthenticated | Code::PermissionDenied | Code::ResourceExhausted => {
            anyhow!("the coordinator at {coordinator} refused the request: {message}")
        }
        _ => {
            let hint = coordinator.hint();
            anyhow!("the coordinator at {coordinator} did not answer ({code:?}): {message}{hint}")
        }
    }
}

async fn connect(coordinator: &CoordinatorEndpoint) -> anyhow::Result<StatusClient<Channel>> {
    Ok(StatusClient::new(channel(coordinator, Permission::Watch).await?))
}

/// Connects to the coordinator with a token that grants `right`.
pub(super) async fn channel(coordinator: &CoordinatorEndpoint, right: Permission) -> anyhow::Result<Channel> {
    // The roles with most rights come first, so that an operator is treated as one.
    let roles: &[Role] = match right {
        Permission::Join => &[Role::Worker],
        Permission::Watch => &[Role::Operator, Role::Viewer, Role::Worker],
        Permission::Control => &[Role::Operator],
    };
    let contacted = coordinator.connect(roles).await.map_err(|error| {
        let reason = error_chain(&error);
        if let ConnectError::Finished = error {
            anyhow!("the run in {coordinator} is finished; m2t report {coordinator} shows it")
        } else if let ConnectError::Stopped = error {
            anyhow!("the run in {coordinator} is stopped; the command that started it continues it")
        } else if error.is_refusal() {
            anyhow!("the coordinator at {coordinator}: {reason}")
        } else {
            anyhow!("no coordinator answers at {coordinator} ({reason}); start one, or name another with --coordinator")
        }
    })?;
    Ok(contacted.channel)
}

fn convert(status: wire::RunStatus) -> anyhow::Result<Status> {
    Status::try_from(status).context("the coordinator and this m2t have different versions")
}

fn write(status: &Status, format: StatusFormat, out: &mut impl Write) -> std::io::Result<()> {
    match format {
        StatusFormat::Table => writeln!(out, "{}", table::render(status))?,
        StatusFormat::Json => writeln!(out, "{}", serde_json::to_string(status)?)?,
    }
    out.flush()
}

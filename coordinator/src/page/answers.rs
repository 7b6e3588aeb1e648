//! Requests about the run: status, series, history and commands.

use axum::Json;
use axum::extract::Query;
use axum::extract::rejection::JsonRejection;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use m2t_common::Step;
use m2t_common::protocol::access::PORT_HEADER;
use m2t_common::protocol::operator_command::{CommandReply, OperatorCommand};
use serde_json::json;

use super::{Answer, App, refuse};

#[derive(Debug, serde::Deserialize)]
pub(super) struct HistoryQuery {
    /// Only buckets with steps after this one are returned.
    #[serde(default)]
    from: Step,
}

/// Answers health probes, and programs that take the page for the coordinator. The response reveals nothing
/// about the run, so it needs no token.
pub(super) async fn health(app: App) -> Answer<impl IntoResponse> {
    app.run.driver.status().await?;
    Ok(([(PORT_HEADER, app.run.grpc_port)], "ok\n"))
}

pub(super) async fn status(app: App) -> Answer<impl IntoResponse> {
    Ok(Json(app.run.driver.status().await?))
}

pub(super) async fn history(app: App, asked: Query<HistoryQuery>) -> impl IntoResponse {
    Json(app.run.history.series(asked.from))
}

pub(super) async fn events(app: App) -> Answer<impl IntoResponse> {
    blocking(move || Json(app.run.history.snapshot())).await
}

/// Carries out the same commands as `m2t pause`, `resume`, `stop`, `begin`, `elastic`, `drain`, `readmit` and `dismiss`.
pub(super) async fn command(
    app: App,
    headers: HeaderMap,
    asked: Result<Json<OperatorCommand>, JsonRejection>,
) -> Answer<impl IntoResponse> {
    app.guard.may_order(&headers)?;
    let Json(command) = asked.map_err(|rejection| refuse(rejection.status(), rejection.body_text()))?;
    match app.run.driver.control(command).await? {
        CommandReply::Accepted(accepted) => Ok(Json(json!({ "accepted": accepted.to_string() }))),
        CommandReply::Refused(refused) => Err(refuse(StatusCode::CONFLICT, refused)),
    }
}

pub(super) async fn blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Answer<T> {
    let done = tokio::task::spawn_blocking(work).await;
    done.map_err(|error| refuse(StatusCode::INTERNAL_SERVER_ERROR, error))
}

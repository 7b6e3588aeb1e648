//! Commands of the page: the same as `m2t pause`, `resume`, `stop`, `drain` and `readmit`.

use std::sync::Arc;

use axum::Json;
use axum::extract::State;
use axum::extract::rejection::JsonRejection;
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use m2t_common::operator_command::{CommandReply, OperatorCommand};
use serde::Serialize;
use tokio::sync::oneshot;

use super::AppState;
use super::answers::over;
use super::routes::refuse;
use crate::driver::DriverCommand;

#[derive(Debug, Serialize)]
struct AcceptedBody {
    accepted: String,
}

pub(super) async fn post_command(
    State(state): State<Arc<AppState>>,
    headers: HeaderMap,
    asked: Result<Json<OperatorCommand>, JsonRejection>,
) -> Response {
    if let Err(denied) = state.guard.may_order(&headers) {
        return refuse(denied.code(), denied.to_string());
    }
    let command = match asked {
        Ok(Json(asked)) => asked,
        Err(rejection) => return refuse(rejection.status(), rejection.body_text()),
    };
    match state.send_command(command).await {
        Some(CommandReply::Accepted(accepted)) => {
            let accepted = accepted.to_string();
            Json(AcceptedBody { accepted }).into_response()
        }
        Some(CommandReply::Refused(refused)) => refuse(StatusCode::CONFLICT, refused.to_string()),
        None => over(),
    }
}

impl AppState {
    async fn send_command(&self, command: OperatorCommand) -> Option<CommandReply> {
        let (answer, answered) = oneshot::channel();
        let queue = self.queue.upgrade()?;
        queue
            .send(DriverCommand::Control { command, answer })
            .await
            .ok()?;
        answered.await.ok()
    }
}

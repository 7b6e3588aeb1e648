//! Login and logout on the page, and the role of the current user.

use axum::Json;
use axum::extract::rejection::JsonRejection;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::IntoResponse;
use m2t_common::protocol::access::{AccessDenied, Permission, Role};
use serde::{Deserialize, Serialize};

use super::{Answer, App, Refusal, refuse, session};

#[derive(Deserialize)]
pub(super) struct LoginRequest {
    token: String,
}

#[derive(Debug, Serialize)]
struct CurrentUser {
    /// `None` if the coordinator runs without access control.
    role: Option<Role>,
    /// Whether the user may send commands.
    orders: bool,
}

/// Returns the role of the user; 401 if a login is needed.
pub(super) async fn me(app: App, headers: HeaderMap) -> Answer<impl IntoResponse> {
    Ok(current_user(&app, app.guard.role(&headers, Permission::Watch)?))
}

/// Exchanges a token for a session of the same role.
pub(super) async fn login(
    app: App,
    headers: HeaderMap,
    said: Result<Json<LoginRequest>, JsonRejection>,
) -> Answer<impl IntoResponse> {
    let needless = || refuse(StatusCode::NOT_FOUND, "this coordinator requires no login");
    let security = app.run.security.as_ref().ok_or_else(needless)?;
    app.guard.is_own(&headers)?;

    // An invalid body may contain most of a token, so the error repeats nothing of it.
    let said = said.map_err(|_| refuse(StatusCode::BAD_REQUEST, "the login must be JSON with a token"))?;
    let malformed = |error| refuse(StatusCode::BAD_REQUEST, format!("this is not a token: {error}"));
    let token = said.token.parse().map_err(malformed)?;
    let role = security
        .check_token(&token)
        .map_err(|denied| refuse_login(&app, denied))?;

    let cookie = session::begin(role, security, app.guard.scheme())
        .map_err(|_| refuse(StatusCode::INTERNAL_SERVER_ERROR, "could not create a session"))?;
    Ok(([(header::SET_COOKIE, cookie)], current_user(&app, Some(role))))
}

/// Ends the session in the browser, and on this side as well: somebody may have copied its cookie.
pub(super) async fn logout(app: App, headers: HeaderMap) -> Answer {
    let Some(security) = app.run.security.clone() else {
        return Ok(StatusCode::NO_CONTENT.into_response());
    };
    app.guard.is_own(&headers)?;

    let cookie = session::end(&security, app.guard.scheme());
    if let Some(session) = session::of(&headers, &security) {
        // The disk may be slow.
        let _ = tokio::task::spawn_blocking(move || security.end_session(&session)).await;
    }
    Ok((StatusCode::NO_CONTENT, [(header::SET_COOKIE, cookie)]).into_response())
}

/// Logs a refused login, and returns its answer.
fn refuse_login(app: &App, denied: AccessDenied) -> Refusal {
    app.run.log_refusal("a login on the page", denied);

    let reason = match denied {
        // The general message also mentions proofs, which a login does not use.
        AccessDenied::Unknown => "the token is not one of this coordinator's".to_owned(),
        other => other.to_string(),
    };
    refuse(StatusCode::UNAUTHORIZED, reason)
}

fn current_user(app: &App, role: Option<Role>) -> Json<CurrentUser> {
    let orders = role.map_or(app.guard.token().is_some(), |role| role.may(Permission::Control));
    Json(CurrentUser { role, orders })
}

//! Browser sessions: after a login, a cookie holds a short-lived token of the same role.
//!
//! The token is derived from the coordinator's keys, so sessions need no storage, survive a restart and end
//! when the keys are rotated. A logout revokes the token. Scripts cannot read the cookie, and requests from other sites do not carry it.

use std::time::Duration;

use axum::http::{HeaderMap, header};
use m2t_common::protocol::access::{Role, Token};

use crate::security::Security;

const SESSION_LIFETIME: Duration = Duration::from_secs(12 * 3600);

pub(super) fn of(headers: &HeaderMap, security: &Security) -> Option<Token> {
    let prefix = format!("{}=", name(security));
    let lines = headers.get_all(header::COOKIE).into_iter();
    let mut cookies = lines.flat_map(|line| line.to_str().unwrap_or_default().split(';'));
    cookies.find_map(|cookie| cookie.trim().strip_prefix(&prefix)?.parse().ok())
}

/// Returns the `Set-Cookie` header that starts a session.
pub(super) fn begin(role: Role, security: &Security, scheme: &str) -> anyhow::Result<String> {
    let token = security.token(role, SESSION_LIFETIME)?;
    Ok(line(security, scheme, &token.expose(), SESSION_LIFETIME))
}

/// Returns the `Set-Cookie` header that ends a session.
pub(super) fn end(security: &Security, scheme: &str) -> String {
    line(security, scheme, "", Duration::ZERO)
}

fn line(security: &Security, scheme: &str, value: &str, lives: Duration) -> String {
    let name = name(security);
    let seconds = lives.as_secs();
    let secure = if scheme == "https" { "; Secure" } else { "" };
    format!("{name}={value}; Path=/; HttpOnly; SameSite=Strict; Max-Age={seconds}{secure}")
}

/// Returns a name that is unique to this coordinator, because browsers send cookies to every port of a host.
fn name(security: &Security) -> String {
    format!("m2t-{}", security.fingerprint().short())
}

//! Decides who may see the page and who may send commands from it.
//!
//! With access control, a browser logs in with a token and gets a session (`session`); Prometheus and scripts
//! send a viewer's token with each request. With `--insecure`, everybody may watch, and commands are accepted
//! only on loopback and from the page itself.
//!
//! Three checks tell the page's requests from those of another site in the same browser:
//! - On loopback, `Host` must be a local name. A site that uses DNS rebinding has another one.
//! - `Origin` must be the page's own. Browsers set it, and scripts cannot change it.
//! - The request needs the session's cookie, which other sites' requests do not carry. With `--insecure`, it
//!   needs a header with a token that only the page knows and that changes at each start.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::http::{HeaderMap, HeaderName, StatusCode, header};
use m2t_common::protocol::access::{AccessDenied, Permission, Role};

use super::{Refusal, refuse, session};
use crate::security::{Security, random};

pub(super) const TOKEN: HeaderName = HeaderName::from_static("m2t-token");

#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum RequestDenied {
    #[error(
        "this page is available only as localhost or a loopback address; open it as http://127.0.0.1:PORT/"
    )]
    Host,
    #[error("commands are accepted only from this coordinator's own page")]
    Origin,
    /// The page is from before a restart of the coordinator, or the request is not from the page.
    #[error("the page's token is not valid; reload the page")]
    Token,
    #[error(
        "this page is open to other machines without access control, so it accepts no commands; use m2t, or start the coordinator without --insecure"
    )]
    NotOnLoopback,
    #[error(transparent)]
    Access(#[from] AccessDenied),
}

impl From<RequestDenied> for Refusal {
    fn from(denied: RequestDenied) -> Self {
        use AccessDenied::{BearerNotAllowed, NotAllowed};
        match denied {
            RequestDenied::Access(NotAllowed { .. } | BearerNotAllowed(_)) => {
                refuse(StatusCode::FORBIDDEN, denied)
            }
            RequestDenied::Access(_) => refuse(StatusCode::UNAUTHORIZED, denied),
            _ => refuse(StatusCode::FORBIDDEN, denied),
        }
    }
}

pub(super) struct Guard {
    mode: AccessMode,
    /// Whether only this machine can reach the page.
    is_local: bool,
}

enum AccessMode {
    Token(Arc<Security>),
    /// Everybody on this machine may watch. Commands need this token, which only the page knows.
    Open(String),
    /// Everybody in the network may watch, and nobody may send commands.
    ReadOnly,
}

impl Guard {
    pub(super) fn of(address: SocketAddr, security: Option<Arc<Security>>) -> anyhow::Result<Self> {
        let is_local = address.ip().is_loopback();
        let mode = match security {
            Some(security) => AccessMode::Token(security),
            None if is_local => AccessMode::Open(blake3::Hash::from_bytes(random()?).to_string()),
            None => AccessMode::ReadOnly,
        };
        Ok(Self { mode, is_local })
    }

    /// Returns the URL scheme: HTTPS where a token could otherwise be read in transit.
    pub(super) fn scheme(&self) -> &'static str {
        match self.mode {
            AccessMode::Token(_) if !self.is_local => "https",
            _ => "http",
        }
    }

    /// Returns the page's token for commands. `None` if it may send none, or uses a session instead.
    pub(super) fn token(&self) -> Option<&str> {
        match &self.mode {
            AccessMode::Open(token) => Some(token),
            _ => None,
        }
    }

    /// Refuses requests for a foreign `Host` on loopback.
    pub(super) fn may_ask(&self, headers: &HeaderMap) -> Result<(), RequestDenied> {
        if self.is_local && !is_loopback(text(headers, &header::HOST)) {
            return Err(RequestDenied::Host);
        }
        Ok(())
    }

    /// Returns the caller's role, or `None` without access control. Fails if the role lacks `right`.
    pub(super) fn role(&self, headers: &HeaderMap, right: Permission) -> Result<Option<Role>, RequestDenied> {
        let AccessMode::Token(security) = &self.mode else {
            return Ok(None);
        };

        let authorization = text(headers, &header::AUTHORIZATION);
        let role = match session::of(headers, security) {
            Some(token) => security.check_token(&token),
            None if authorization.is_empty() => Err(AccessDenied::MissingCredential(right)),
            None => security.check_bearer(authorization),
        };
        Ok(Some(role?.require(right)?))
    }

    pub(super) fn may_order(&self, headers: &HeaderMap) -> Result<(), RequestDenied> {
        // Hashes are compared in constant time.
        let said = blake3::hash(text(headers, &TOKEN).as_bytes());
        let may_control = match &self.mode {
            AccessMode::Token(_) => self.role(headers, Permission::Control).map(drop),
            AccessMode::Open(token) if said == blake3::hash(token.as_bytes()) => Ok(()),
            AccessMode::Open(_) => Err(RequestDenied::Token),
            AccessMode::ReadOnly => return Err(RequestDenied::NotOnLoopback),
        };

        self.is_own(headers).and(may_control)
    }

    /// Whether the page itself sent the request.
    pub(super) fn is_own(&self, headers: &HeaderMap) -> Result<(), RequestDenied> {
        let own = format!("{}://{}", self.scheme(), text(headers, &header::HOST));
        let is_own = text(headers, &header::ORIGIN) == own;
        is_own.then_some(()).ok_or(RequestDenied::Origin)
    }
}

fn text<'a>(headers: &'a HeaderMap, name: &HeaderName) -> &'a str {
    let value = headers.get(name).and_then(|value| value.to_str().ok());
    value.unwrap_or_default()
}

/// Whether `host`, with or without a port, names the local machine.
fn is_loopback(host: &str) -> bool {
    let name = match host.strip_prefix('[') {
        Some(rest) => rest.split(']').next().unwrap_or_default(),
        None => host.split(':').next().unwrap_or_default(),
    };
    name.eq_ignore_ascii_case("localhost") || name.parse::<IpAddr>().is_ok_and(|ip| ip.is_loopback())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn headers(lines: &[(HeaderName, &str)]) -> HeaderMap {
        lines
            .iter()
            .map(|(name, value)| (name.clone(), value.parse().unwrap()))
            .collect()
    }

    #[test]
    fn names_of_this_machine_for_itself_are_known() {
        for own in [
            "localhost",
            "LOCALHOST:7118",
            "127.0.0.1:7118",
            "127.1.2.3",
            "[::1]:80",
        ] {
            assert!(is_loopback(own), "{own}");
        }
        for other in [
            "",
            "localhost.evil.example",
            "127.0.0.1.evil.example:7118",
            "10.0.0.1:7118",
            "[2001:db8::1]:80",
        ] {
            assert!(!is_loopback(other), "{other}");
        }
    }

    #[test]
    fn orders_come_from_the_page_alone() {
        let guard = Guard::of("127.0.0.1:7118".parse().unwrap(), None).unwrap();
        let token = guard.token().unwrap();
        assert_eq!(token.len(), 64);
        let host = (header::HOST, "localhost:7118");
        let own = (header::ORIGIN, "http://localhost:7118");
        let right = (TOKEN, token);
        let judged = |lines: &[(HeaderName, &str)]| guard.may_order(&headers(lines));
        assert_eq!(judged(&[host.clone(), own.clone(), right.clone()]), Ok(()));
        assert_eq!(judged(&[host.clone(), right.clone()]), Err(RequestDenied::Origin));
        for origin in [
            "http://localhost:8888",
            "https://localhost:7118",
            "null",
            "http://evil.example",
        ] {
            let other = (header::ORIGIN, origin);
            assert_eq!(
                judged(&[host.clone(), other, right.clone()]),
                Err(RequestDenied::Origin),
                "{origin}"
            );
        }
        assert_eq!(judged(&[host.clone(), own.clone()]), Err(RequestDenied::Token));
        assert_eq!(judged(&[host, own, (TOKEN, "0")]), Err(RequestDenied::Token));
    }

    #[test]
    fn a_page_that_can_be_reached_from_elsewhere_takes_none() {
        let guard = Guard::of("0.0.0.0:7118".parse().unwrap(), None).unwrap();
        assert_eq!(guard.token(), None);
        assert_eq!(guard.may_ask(&headers(&[(header::HOST, "node7:7118")])), Ok(()));
        assert_eq!(
            guard.may_order(&HeaderMap::new()),
            Err(RequestDenied::NotOnLoopback)
        );
        let local = Guard::of("[::1]:7118".parse().unwrap(), None).unwrap();
        assert_eq!(
            local.may_ask(&headers(&[(header::HOST, "evil.example")])),
            Err(RequestDenied::Host)
        );
    }
}

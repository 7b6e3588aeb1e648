//! Who may do what with a coordinator, and how clients prove it.
//!
//! ```text
//! coordinator: derives a token from its keys: a grant, a secret, and the fingerprint of its certificate
//!     ↓ the token, given to a person, a machine or a scheduler
//! client: checks the certificate against the fingerprint, then proves that it knows the secret
//!     ↓ the grant and the proof
//! coordinator: derives the secret from the grant again, and compares
//! ```
//! - The coordinator stores no tokens. It derives each secret from the text of the grant and one of its keys,
//!   so a changed role or date would need another secret.
//! - Over gRPC, the secret never leaves the client. A [`Proof`] is a keyed hash over the [`ChannelBinding`]
//!   of one TLS connection, so a recorded proof is worthless on any other connection.
//! - A [`Role::Viewer`] token may also be sent whole ([`Token::from_bearer`]), for browsers, Prometheus and scripts. It
//!   cannot change anything.

mod grant;
mod keys;
mod proof;
mod token;

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

pub use grant::{AccessDenied, BadGrant, Grant, Permission, Role, TokenId};
pub use keys::Keys;
pub use proof::{ChannelBinding, Credential, Proof};
pub use token::{BadToken, Fingerprint, Secret, Token};

/// Name in the certificate that a coordinator creates for itself, whatever its host is called.
pub const CERTIFICATE_NAME: &str = "coordinator.m2t";
/// How long that certificate is valid after its issue, which is at most a day ago.
pub const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(30 * 24 * 3600);

/// Interval at which a daemon shows its current token, so that the coordinator knows when that expires.
pub const REMINDER_INTERVAL: Duration = Duration::from_mins(10);

/// HTTP header with the coordinator's port, which the page sends to programs that take it for the
/// coordinator.
pub const PORT_HEADER: &str = "m2t-coordinator-port";

/// gRPC header with the probe of the output folder by which a client has found the coordinator.
pub const RUN_HEADER: &str = "m2t-run";

pub const KEYRING_ENV_VAR: &str = "M2T_TOKENS";

/// Returns the folder of the user's tokens, by which the user's programs find each other without a flag:
/// `$M2T_TOKENS`, or `m2t/tokens` in the folder for configuration. `None` if the user has no home folder.
pub fn keyring_folder(variable: impl Fn(&str) -> Option<OsString>) -> Option<PathBuf> {
    let named = |name| variable(name).filter(|text| !text.is_empty()).map(PathBuf::from);
    let config = named("XDG_CONFIG_HOME").filter(|path| path.is_absolute());
    let config = config.or_else(|| Some(named("HOME")?.join(".config")));
    named(KEYRING_ENV_VAR).or_else(|| Some(config?.join("m2t/tokens")))
}

/// Returns the file name of the token for `role`, issued by the coordinator with this fingerprint.
pub fn keyring_file(fingerprint: &Fingerprint, role: Role) -> String {
    format!("{}.{role}.token", fingerprint.short())
}

#[cfg(test)]
mod tests;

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
mod token;

use std::ffi::OsString;
use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use blake3::Hash;

use token::hash;

pub use grant::{AccessDenied, BadGrant, Grant, Permission, Role, TokenId};
pub use keys::Keys;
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

// Proves that a client knows a token's secret, without sending the secret.

/// Prefix of the `authorization` header's value.
const SCHEME: &str = "M2T ";
/// Separates these hashes from other uses of the same secret.
const CONTEXT: &[u8] = b"m2t v1 proof of a token on one connection\n";

/// 32 bytes that only the two ends of a TLS connection can compute (RFC 8446, section 7.5).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ChannelBinding(pub [u8; 32]);

impl ChannelBinding {
    /// The label with which both ends export the keying material.
    pub const LABEL: &[u8] = b"EXPORTER-m2t-v1-binding";
}

/// A keyed hash over a [`ChannelBinding`], valid only on that connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Proof(Hash);

impl Proof {
    pub fn of(secret: &Secret, binding: &ChannelBinding) -> Self {
        Self(secret.sign(CONTEXT, &binding.0))
    }
}

/// A grant with a proof of its secret. Written as an `authorization` header: `M2T GRANT PROOF`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
#[display("{SCHEME}{grant} {}", proof.0.to_hex())]
pub struct Credential {
    pub grant: Grant,
    pub proof: Proof,
}

impl Credential {
    pub fn of(token: &Token, binding: &ChannelBinding) -> Self {
        Self {
            grant: token.grant,
            proof: Proof::of(&token.secret, binding),
        }
    }
}

impl FromStr for Credential {
    type Err = AccessDenied;

    fn from_str(text: &str) -> Result<Self, AccessDenied> {
        let rest = text.strip_prefix(SCHEME).ok_or(AccessDenied::Malformed)?;
        let (grant, proof) = rest.split_once(' ').ok_or(AccessDenied::Malformed)?;
        Ok(Self {
            grant: grant.parse().map_err(|_| AccessDenied::Malformed)?,
            proof: Proof(hash(proof).ok_or(AccessDenied::Malformed)?),
        })
    }
}

#[cfg(test)]
mod tests;

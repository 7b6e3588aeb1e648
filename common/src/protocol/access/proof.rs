//! Proves that a client knows a token's secret, without sending the secret.

use std::fmt;
use std::str::FromStr;

use blake3::Hash;

use super::grant::{AccessDenied, Grant};
use super::token::{Secret, Token, hash};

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
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

impl fmt::Display for Credential {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{} {}", self.grant, self.proof.0.to_hex())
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

//! Tokens: a grant with its secret and the fingerprint of the coordinator that issued it.

use std::str::FromStr;

use blake3::Hash;

use super::grant::{AccessDenied, BadGrant, Grant};

const TOKEN_PREFIX: &str = "m2t.";

/// BLAKE3 of what identifies a coordinator: the root certificate with which it signs its own, or the public key
/// of a certificate that its user gave it (both DER).
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub struct Fingerprint(Hash);

impl Fingerprint {
    pub fn of(identity: &[u8]) -> Self {
        Self(blake3::hash(identity))
    }

    /// Returns the first 16 digits, for file names and messages.
    pub fn short(&self) -> String {
        self.0.to_hex()[..16].to_owned()
    }
}

/// The secret part of a token, or a key. It compares in constant time, and `Debug` does not print it.
#[derive(Clone, Copy, PartialEq, Eq, derive_more::Debug)]
#[debug("Secret(…)")]
pub struct Secret(pub(super) Hash);

impl Secret {
    /// Returns the keyed hash of `message`. `context` separates it from other uses of this secret.
    pub(super) fn sign(&self, context: &[u8], message: &[u8]) -> Hash {
        let mut hasher = blake3::Hasher::new_keyed(self.0.as_bytes());
        hasher.update(context).update(message).finalize()
    }
}

/// A token, written `m2t.GRANT.SECRET.FINGERPRINT`. Only [`Token::expose`] reveals the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Token {
    pub grant: Grant,
    pub secret: Secret,
    pub fingerprint: Fingerprint,
}

/// Why a text is not a token. Never contains the text, which may be most of a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum BadToken {
    #[error("a token begins with \"m2t.\"")]
    Prefix,
    #[error("a token has seven parts, separated by dots; copy the whole token")]
    Parts,
    #[error("{0}; copy the whole token")]
    Grant(#[from] BadGrant),
    #[error("the secret must be 64 lower-case hexadecimal digits; copy the whole token")]
    Secret,
    #[error("the fingerprint must be 64 lower-case hexadecimal digits; copy the whole token")]
    Fingerprint,
}

impl Token {
    /// Parses the `authorization` header (RFC 6750) of a client that cannot compute a proof.
    pub fn from_bearer(header: &str) -> Result<Self, AccessDenied> {
        let token = header.strip_prefix("Bearer ").ok_or(AccessDenied::Malformed)?;
        token.parse().map_err(|_| AccessDenied::Malformed)
    }

    /// Returns the text of the token, including its secret.
    pub fn expose(&self) -> String {
        let secret = self.secret.0.to_hex();
        format!("{TOKEN_PREFIX}{}.{secret}.{}", self.grant, self.fingerprint)
    }
}

impl FromStr for Token {
    type Err = BadToken;

    fn from_str(text: &str) -> Result<Self, BadToken> {
        let rest = text.trim().strip_prefix(TOKEN_PREFIX).ok_or(BadToken::Prefix)?;
        let (rest, fingerprint) = rest.rsplit_once('.').ok_or(BadToken::Parts)?;
        let (grant, secret) = rest.rsplit_once('.').ok_or(BadToken::Parts)?;
        if grant.split('.').count() != 4 {
            return Err(BadToken::Parts);
        }

        Ok(Self {
            grant: grant.parse()?,
            secret: Secret(hash(secret).ok_or(BadToken::Secret)?),
            fingerprint: Fingerprint(hash(fingerprint).ok_or(BadToken::Fingerprint)?),
        })
    }
}

/// Parses 32 bytes from 64 lower-case hexadecimal digits, the only form in which they are written.
pub(super) fn hash(text: &str) -> Option<Hash> {
    let is_small = text.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_small.then(|| Hash::from_hex(text).ok()).flatten()
}

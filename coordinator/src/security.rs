//! Access control: the coordinator's certificate, its keys, and the tokens made from them.
//!
//! All files are in `STATE/security/`, readable only by their user:
//! ```text
//!  root.pem, root.key     root certificate; signs the server certificate. Every token has its fingerprint
//!  keys.json              keys that the secrets of tokens are derived from, and revoked tokens; reloaded on change
//!  worker.token, operator.token, viewer.token
//!                         one per role, renewed long before it expires; the user's keyring has copies
//! ```
//! With `--credentials`, that folder takes the place of `STATE`, and several runs share these files.
//!
//! With `--tls-cert`, a certificate of the user's own replaces the root certificate. With `--tls-client-ca`,
//! client certificates of the user's own authority are accepted as well as tokens.

mod cli;
mod folder;
mod identity;
mod keyfile;
mod tokens;
mod user_certificate;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use anyhow::Context;
use m2t_common::protocol::access::{
    AccessDenied, ChannelBinding, Credential, Fingerprint, Grant, REMINDER_INTERVAL, Role, Token, TokenId,
};
use m2t_common::{Timestamp, usage};
use m2t_program::time::Clock;
use rustix::rand::{GetRandomFlags, getrandom};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::CertificateDer;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ResolvesServerCert, WebPkiClientVerifier};
use tokio_rustls::TlsAcceptor;

use crate::lock;
use folder::SecurityFolder;
use identity::ServerIdentity;
use tokens::TokenStore;
use user_certificate::{UserCertificate, read_certificates};

pub use cli::{TlsArgs, TokenCommand};
pub(crate) use folder::{place_of_secrets, refuse_state_of_another_user, remove_tokens};

/// Interval between two checks whether token files must be renewed. A renewed certificate may need new tokens.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// What the coordinator shows to clients.
trait ServerCertificate: ResolvesServerCert {
    /// Returns what tokens contain, so that their holders recognise the coordinator.
    fn fingerprint(&self) -> Fingerprint;
}

pub(crate) struct Security {
    tokens: TokenStore,
    in_use: TokensInUse,
    certificate: Arc<dyn ServerCertificate>,
    /// `None` unless clients may authenticate with certificates of the user's own authority.
    pub(crate) clients: Option<ClientCertificates>,
    /// The probe of the output folder, if other runs have the same certificate and so only the probe tells them apart.
    pub(crate) run: Option<String>,
}

/// Client certificates: every holder may join, and those named with `--operator` may control the run.
pub(crate) struct ClientCertificates {
    verifier: Arc<dyn ClientCertVerifier>,
    /// DNS names (subjectAltName) whose certificates may control the run.
    operators: Vec<String>,
}

impl Security {
    /// Opens or creates the files in `state`. Fails if one is malformed or readable by others.
    pub(crate) fn open(
        state: &Path,
        tls: &TlsArgs,
        keyring: Option<PathBuf>,
        names: Vec<String>,
    ) -> anyhow::Result<Self> {
        let folder = SecurityFolder::open(state)?;
        let certificate: Arc<dyn ServerCertificate> = match (&tls.cert, &tls.key) {
            (Some(cert), Some(key)) => Arc::new(UserCertificate::read(cert, key)?),
            _ => Arc::new(ServerIdentity::open(&folder, names)?),
        };

        let read_clients = |authority| ClientCertificates::read(authority, &tls.operator);
        let security = Self {
            certificate,
            in_use: TokensInUse::default(),
            run: None,
            clients: tls.client_ca.as_deref().map(read_clients).transpose()?,
            tokens: TokenStore::open(folder, keyring)?,
        };

        security.tokens.renew(security.fingerprint())?;
        Ok(security)
    }

    /// Returns the certificate fingerprint that tokens contain.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        self.certificate.fingerprint()
    }

    pub(crate) fn token_file(&self, role: Role) -> PathBuf {
        self.tokens.folder.token_file(role)
    }

    /// Returns a TLS 1.3 server for one ALPN protocol, such as `h2`.
    pub(crate) fn acceptor(&self, protocol: &str) -> anyhow::Result<TlsAcceptor> {
        let builder = ServerConfig::builder_with_provider(Arc::new(ring::default_provider()))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .context("TLS 1.3 is not available")?;
        let builder = match &self.clients {
            None => builder.with_no_client_auth(),
            Some(clients) => builder.with_client_cert_verifier(Arc::clone(&clients.verifier)),
        };

        let mut config = builder.with_cert_resolver(self.certificate.clone());
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        // A connection lasts as long as the run, so session tickets are of no use.
        config.send_tls13_tickets = 0;
        Ok(Arc::new(config).into())
    }

    pub(crate) fn token(&self, role: Role, lives: Duration) -> anyhow::Result<Token> {
        self.tokens.make(role, self.fingerprint(), now().after(lives))
    }

    /// Ends a session, so that a copy of its token is worth nothing.
    pub(crate) fn end_session(&self, session: &Token) {
        let keys = &self.tokens.keys;
        if self.check_token(session).is_ok()
            && let Err(error) = keys.change(|keys| keys.end_session(&session.grant, now()))
        {
            tracing::warn!("a session that ended on the page is valid again after a restart: {error:#}");
        }
    }

    /// Returns the role of a client that proves on this connection that it has a token.
    pub(crate) fn check_proof(&self, said: &Credential, here: &ChannelBinding) -> Result<Role, AccessDenied> {
        let checked = self.tokens.keys.current().check_proof(said, here, now());
        // People prove the other roles, and they see a refusal.
        if said.grant.role == Role::Worker {
            self.in_use.note(said.grant, checked, now());
        }
        checked
    }

    /// Returns the token that has replaced a proven one in the coordinator's own files. Those that a person has made with a
    /// lifetime of their choice have none.
    pub(crate) fn successor_of(&self, proven: &Grant) -> Option<Token> {
        let own = self.tokens.folder.token(proven.role).ok()??;
        own.grant.renews(proven).then_some(own)
    }

    /// Returns for each role when the first of the tokens that workers and scrapers use expires.
    pub(crate) fn token_expiries(&self) -> Vec<(Role, Timestamp)> {
        self.in_use.expiries(now())
    }

    /// Returns the role of a token that a client sent whole.
    pub(crate) fn check_token(&self, token: &Token) -> Result<Role, AccessDenied> {
        self.tokens.keys.current().check_token(token, now())
    }

    /// Returns the role of a bearer token. Accepts only viewer tokens, because dashboards store them.
    pub(crate) fn check_bearer(&self, authorization: &str) -> Result<Role, AccessDenied> {
        let token = Token::from_bearer(authorization)?;
        match self.check_token(&token)? {
            Role::Viewer => {
                self.in_use.note(token.grant, Ok(Role::Viewer), now());
                Ok(Role::Viewer)
            }
            other => Err(AccessDenied::BearerNotAllowed(other)),
        }
    }

    pub(crate) async fn renew_periodically(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            if let Err(error) = self.tokens.renew(self.fingerprint()) {
                tracing::warn!("could not renew the token files: {error:#}; retrying every minute");
            }
        }
    }
}

impl ClientCertificates {
    /// Reads the certificates of an authority from a PEM file.
    fn read(authority: &Path, operators: &[String]) -> anyhow::Result<Self> {
        let verifier =
            client_verifier(authority).map_err(|e| usage!("--tls-client-ca {}: {e}", authority.display()))?;
        let operators = operators.to_vec();
        Ok(Self { verifier, operators })
    }

    /// Returns the role of a certificate that the authority has signed.
    pub(crate) fn role_of(&self, certificate: &CertificateDer<'_>) -> Role {
        let is_operator = |name: &str| self.operators.iter().any(|one| one.eq_ignore_ascii_case(name));
        match webpki::EndEntityCert::try_from(certificate) {
            Ok(parsed) if parsed.valid_dns_names().any(is_operator) => Role::Operator,
            _ => Role::Worker,
        }
    }
}

fn client_verifier(authority: &Path) -> anyhow::Result<Arc<dyn ClientCertVerifier>> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in read_certificates(authority)? {
        roots.add(certificate)?;
    }

    let provider = ring::default_provider();
    let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.into());
    Ok(builder.allow_unauthenticated().build()?)
}

/// Returns the Unix time. If the system clock was never set, it counts from 1970 and no token has expired.
fn now() -> Timestamp {
    Clock::start().now()
}

pub(crate) fn random<const N: usize>() -> anyhow::Result<[u8; N]> {
    let mut bytes = [0; N];
    let n_bytes =
        getrandom(&mut bytes, GetRandomFlags::empty()).context("the kernel gave no random number")?;
    anyhow::ensure!(n_bytes == N, "the kernel returned too few random bytes");
    Ok(bytes)
}

/// A token counts as replaced after so many reminders without it.
const N_MISSED: u32 = 3;

/// The tokens that workers and scrapers have shown lately, so that an alert can precede their expiry.
///
/// Only copies of the coordinator's own token files are renewed. A worker with another token that has expired trains on, and is
/// refused only at its next connection. Workers therefore show their token every [`REMINDER_INTERVAL`].
///
/// Each token with the time at which it was last shown.
#[derive(Debug, Default)]
struct TokensInUse(Mutex<BTreeMap<TokenId, (Grant, Timestamp)>>);

impl TokensInUse {
    /// Notes a token if its check shows that it is genuine and not revoked.
    fn note(&self, grant: Grant, checked: Result<Role, AccessDenied>, now: Timestamp) {
        if matches!(checked, Ok(_) | Err(AccessDenied::Expired { .. })) {
            lock(&self.0).insert(grant.id, (grant, now));
        }
    }

    /// Returns the earliest expiry of each role that has a token in use.
    fn expiries(&self, now: Timestamp) -> Vec<(Role, Timestamp)> {
        let mut tokens = lock(&self.0);
        tokens.retain(|_, (_, shown)| now.since(*shown) < REMINDER_INTERVAL * N_MISSED);

        let mut expiries = Vec::new();
        for role in Role::ALL {
            let of_role = tokens.values().filter(|(grant, _)| grant.role == role);
            let earliest = of_role.map(|(grant, _)| grant.expires()).min();
            expiries.extend(earliest.map(|at| (role, at)));
        }
        expiries
    }
}

#[cfg(test)]
mod tests;

//! Access control: the coordinator's certificate, its keys, and the tokens made from them.
//!
//! All files are in `STATE/security/`, readable only by their user:
//! ```text
//!  root.pem, root.key     root certificate; signs the server certificate. Every token has its fingerprint
//!  keys.json              keys that the secrets of tokens are derived from, and revoked tokens; reloaded on change
//!  worker.token, operator.token, viewer.token
//!                         one per role, renewed long before it expires; the user's keyring has copies
//! ```
//! With `--tls-cert`, a certificate of the user's own replaces the root certificate. With `--tls-client-ca`,
//! client certificates of the user's own authority are accepted as well as tokens.

mod cli;
mod client_certificates;
mod folder;
mod identity;
mod keyfile;
mod tokens;
mod user_certificate;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use m2t_common::Timestamp;
use m2t_common::access::{
    AccessDenied, Bearer, ChannelBinding, Credential, Fingerprint, Keys, Role, Token, TokenId,
};
use m2t_system::Clock;
use rustix::rand::{GetRandomFlags, getrandom};
use rustls::ServerConfig;
use rustls::crypto::ring;
use rustls::pki_types::CertificateDer;
use rustls::server::{ResolvesServerCert, WebPkiClientVerifier};

pub use cli::{TlsArgs, TokenCommand};
pub(crate) use folder::{make as make_private_folder, remove_tokens};

use crate::args::Args;
use client_certificates::{OperatorNames, authority};
use folder::SecurityFolder;
use identity::ServerIdentity;
use keyfile::KeyFile;
use user_certificate::UserCertificate;

/// Interval between two checks whether token files must be renewed. A renewed certificate may need new tokens.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(60);

/// What the coordinator shows to clients.
trait ServerCertificate: ResolvesServerCert {
    /// Returns what tokens contain, so that their holders recognise the coordinator.
    fn fingerprint(&self) -> Fingerprint;
}

#[derive(Debug)]
pub(crate) struct Security {
    folder: SecurityFolder,
    keys: KeyFile,
    /// Folder that receives copies of the tokens.
    keyring: Option<PathBuf>,
    certificate: Arc<dyn ServerCertificate>,
    /// `None` unless clients may authenticate with certificates of the user's own authority.
    clients: Option<ClientCertificates>,
}

#[derive(Debug)]
struct ClientCertificates {
    authority: Arc<rustls::RootCertStore>,
    operators: OperatorNames,
}

impl Security {
    /// Opens or creates the files in `state`. Fails if one is malformed or readable by others.
    pub(crate) fn open(state: &Path, args: &Args, names: Vec<String>) -> anyhow::Result<Self> {
        let tls = &args.tls;
        let folder = SecurityFolder::open(state)?;
        let certificate: Arc<dyn ServerCertificate> = match (&tls.cert, &tls.key) {
            (Some(cert), Some(key)) => Arc::new(UserCertificate::read(cert, key)?),
            _ => Arc::new(ServerIdentity::open(&folder, names)?),
        };
        let clients = match &tls.client_ca {
            Some(path) => Some(ClientCertificates {
                authority: Arc::new(authority(path)?),
                operators: OperatorNames::new(tls.operator.clone()),
            }),
            None => None,
        };
        let keys = KeyFile::open(&folder)?;
        let security = Self {
            folder,
            keys,
            keyring: args.keyring.clone().or_else(tokens::usual_keyring),
            certificate,
            clients,
        };
        security.renew()?;
        Ok(security)
    }

    /// Returns the certificate fingerprint that tokens contain.
    pub(crate) fn fingerprint(&self) -> Fingerprint {
        self.certificate.fingerprint()
    }

    pub(crate) fn token_file(&self, role: Role) -> PathBuf {
        self.folder.token_file(role)
    }

    /// Returns the token of a role as its file has it.
    pub(crate) fn token_text(&self, role: Role) -> Option<String> {
        let text = std::fs::read_to_string(self.token_file(role)).ok()?;
        Some(text.trim().to_owned())
    }

    /// Returns the configuration of a TLS 1.3 server for one ALPN protocol.
    pub(crate) fn server_config(&self, protocol: &str) -> anyhow::Result<ServerConfig> {
        let provider = Arc::new(ring::default_provider());
        let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
            .with_protocol_versions(&[&rustls::version::TLS13])
            .context("TLS 1.3 is not available")?;
        let builder = match &self.clients {
            None => builder.with_no_client_auth(),
            Some(clients) => {
                let verifier =
                    WebPkiClientVerifier::builder_with_provider(Arc::clone(&clients.authority), provider)
                        .allow_unauthenticated()
                        .build()
                        .context("--tls-client-ca contains no usable authority")?;
                builder.with_client_cert_verifier(verifier)
            }
        };
        let mut config = builder.with_cert_resolver(Arc::<dyn ServerCertificate>::clone(&self.certificate));
        config.alpn_protocols = vec![protocol.as_bytes().to_vec()];
        // A connection lasts as long as the run, so session tickets are of no use.
        config.send_tls13_tickets = 0;
        Ok(config)
    }

    pub(crate) fn token(&self, role: Role, lives: Duration) -> anyhow::Result<Token> {
        tokens::make(&self.keys.current(), role, self.fingerprint(), now().after(lives))
    }

    /// Ends a session, so that a copy of its token is worth nothing.
    pub(crate) fn end_session(&self, session: &Token) -> anyhow::Result<()> {
        self.keys.change(|keys| keys.end_session(&session.grant, now()))
    }

    /// Returns the role of a client certificate, which the user's authority has signed.
    pub(crate) fn role_of(&self, certificate: &CertificateDer<'_>) -> Option<Role> {
        let clients = self.clients.as_ref()?;
        Some(clients.operators.role_of(certificate))
    }

    /// Returns the role of a client that proves on this connection that it has a token.
    pub(crate) fn check_proof(
        &self,
        said: &Credential,
        binding: &ChannelBinding,
    ) -> Result<Role, AccessDenied> {
        self.keys.current().check_proof(said, binding, now())
    }

    /// Returns the role of a token that a client sent whole.
    pub(crate) fn check_bearer(&self, sent: &Bearer) -> Result<Role, AccessDenied> {
        self.keys.current().check_bearer(sent, now())
    }

    /// Renews token files that expire soon, and copies all tokens to the user's keyring.
    fn renew(&self) -> anyhow::Result<()> {
        tokens::renew(
            &self.folder,
            &self.keys.current(),
            self.fingerprint(),
            self.keyring.as_deref(),
        )
    }

    pub(crate) async fn renew_periodically(self: Arc<Self>) {
        loop {
            tokio::time::sleep(RENEWAL_INTERVAL).await;
            if let Err(error) = self.renew() {
                tracing::warn!("could not renew the token files: {error:#}; retrying every minute");
            }
        }
    }
}

/// Returns the Unix time. If the system clock was never set, it counts from 1970 and no token has expired.
fn now() -> Timestamp {
    Clock::start().now()
}

pub(crate) fn random() -> std::io::Result<[u8; 32]> {
    let mut bytes = [0; 32];
    let n_bytes = getrandom(&mut bytes, GetRandomFlags::empty())?;
    if n_bytes < bytes.len() {
        return Err(std::io::Error::other("the kernel returned too few random bytes"));
    }
    Ok(bytes)
}

fn random_id() -> std::io::Result<TokenId> {
    let bytes = random()?;
    Ok(TokenId(u64::from_le_bytes(std::array::from_fn(|i| bytes[i]))))
}

fn first_keys() -> std::io::Result<Keys> {
    let mut keys = Keys::default();
    keys.rotate(random()?, now());
    Ok(keys)
}

#[cfg(test)]
mod tests;

//! A certificate of the user's own. It is reloaded every minute, so that a renewal needs no restart.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use m2t_common::protocol::access::Fingerprint;
use m2t_common::{UsageError, usage};
use rustls::crypto::ring;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use webpki::EndEntityCert;

use super::ServerCertificate;
use super::folder::refuse_others;
use crate::lock;

const RELOAD_INTERVAL: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct UserCertificate {
    certificate: PathBuf,
    key: PathBuf,
    read: Mutex<(Instant, Arc<CertifiedKey>)>,
}

impl UserCertificate {
    /// Reads certificate and key. Fails if they do not match, or if others can access the key.
    pub(super) fn read(certificate: &Path, key: &Path) -> Result<Self, UsageError> {
        let certified = certified(certificate, key)?;
        Ok(Self {
            certificate: certificate.to_owned(),
            key: key.to_owned(),
            read: Mutex::new((Instant::now(), Arc::new(certified))),
        })
    }

    /// Returns the certificate, which is read again if it may have been renewed.
    fn current(&self) -> Arc<CertifiedKey> {
        let mut read = lock(&self.read);
        if read.0.elapsed() > RELOAD_INTERVAL {
            read.0 = Instant::now();
            match certified(&self.certificate, &self.key) {
                Ok(certified) => read.1 = Arc::new(certified),
                Err(error) => tracing::warn!(
                    "could not reload the TLS certificate: {error}; still serving the previous one"
                ),
            }
        }
        Arc::clone(&read.1)
    }
}

impl ServerCertificate for UserCertificate {
    /// Only the holder of this very key is the coordinator, not everybody whose certificate has the same issuer.
    /// A renewal that keeps the key keeps the fingerprint.
    fn fingerprint(&self) -> Fingerprint {
        let certified = self.current();
        let own = certified.end_entity_cert().ok();
        let own = own.and_then(|own| EndEntityCert::try_from(own).ok());
        let own = own.expect("a certificate that does not match its key is refused");
        Fingerprint::of(&own.subject_public_key_info())
    }
}

impl ResolvesServerCert for UserCertificate {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

fn certified(certificate: &Path, key: &Path) -> Result<CertifiedKey, UsageError> {
    refuse_others(key, "600")?;
    let chain =
        read_certificates(certificate).map_err(|e| usage!("--tls-cert {}: {e}", certificate.display()))?;

    let refuse = |why: &dyn std::fmt::Display| usage!("--tls-key {}: {why}", key.display());
    let private = PrivateKeyDer::from_pem_file(key).map_err(|e| refuse(&e))?;
    CertifiedKey::from_der(chain, private, &ring::default_provider()).map_err(|e| refuse(&e))
}

pub(super) fn read_certificates(path: &Path) -> anyhow::Result<Vec<CertificateDer<'static>>> {
    let certificates = CertificateDer::pem_file_iter(path)?.collect::<Result<Vec<_>, _>>()?;
    anyhow::ensure!(!certificates.is_empty(), "the file contains no PEM certificate");
    Ok(certificates)
}

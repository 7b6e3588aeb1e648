//! The coordinator's own certificates: a permanent root, and a server certificate that it signs every day.
//!
//! Tokens live for weeks and contain the root's fingerprint. The server certificate follows the host's names.

use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use anyhow::Context;
use m2t_common::protocol::access::{CERTIFICATE_LIFETIME, CERTIFICATE_NAME, Fingerprint};
use m2t_common::{UsageError, usage};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose, date_time_ymd,
};
use rustls::crypto::ring::sign::any_ecdsa_type;
use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::ServerCertificate;
use super::folder::{self, SecurityFolder};
use super::keyfile;
use crate::lock;

const CERTIFICATE: &str = "root.pem";
const KEY: &str = "root.key";
const ROOT_NAME: &str = "m2t coordinator";
/// Age at which the server certificate is replaced.
const REISSUE_INTERVAL: Duration = Duration::from_secs(24 * 3600);
/// Validity before the time of issue, because clocks differ.
const VALID_BEFORE: Duration = Duration::from_secs(24 * 3600);

#[derive(Debug)]
pub(super) struct ServerIdentity {
    root: CertificateDer<'static>,
    issuer: Issuer<'static, KeyPair>,
    names: Vec<String>,
    today: Mutex<Option<(SystemTime, Arc<CertifiedKey>)>>,
}

impl ServerIdentity {
    /// Reads or creates the root. `names` are the names and addresses of this host.
    pub(super) fn open(folder: &SecurityFolder, mut names: Vec<String>) -> anyhow::Result<Self> {
        let certificate = folder.file(CERTIFICATE);
        let key = folder.file(KEY);
        let (root_pem, key_pem) = match (folder::read(&certificate)?, folder::read(&key)?) {
            (Some(root_pem), Some(key_pem)) => (root_pem, key_pem),
            (Some(_), None) => anyhow::bail!(incomplete(&certificate, &key)),
            (None, Some(_)) if folder.file(keyfile::NAME).exists() => {
                anyhow::bail!(incomplete(&key, &certificate))
            }
            // Without keys for tokens, no token depends on a root key that an interrupted start has left.
            (None, _) => {
                let key_pair = KeyPair::generate().context("could not create a key")?;
                let root = root_params().self_signed(&key_pair);
                let root_pem = root.context("could not create a certificate")?.pem();
                // The key comes first, because a certificate without its key is useless.
                folder::write(&key, &key_pair.serialize_pem())?;
                folder::write(&certificate, &root_pem)?;
                (root_pem, key_pair.serialize_pem())
            }
        };

        let root = CertificateDer::from_pem_slice(root_pem.as_bytes())
            .map_err(|e| usage!("{} is not a certificate: {e}", certificate.display()))?;
        let key = KeyPair::from_pem(&key_pem).map_err(|e| usage!("{} is not a key: {e}", key.display()))?;

        names.push(CERTIFICATE_NAME.to_owned());
        let identity = Self {
            root,
            issuer: Issuer::new(root_params(), key),
            names,
            today: Mutex::new(None),
        };
        identity.certified(SystemTime::now())?;
        Ok(identity)
    }

    /// Returns the current server certificate. Issues a new one every day.
    pub(super) fn certified(&self, now: SystemTime) -> anyhow::Result<Arc<CertifiedKey>> {
        let mut today = lock(&self.today);
        if let Some((made, certified)) = &*today
            && now.duration_since(*made).is_ok_and(|age| age < REISSUE_INTERVAL)
        {
            return Ok(Arc::clone(certified));
        }

        let certified = Arc::new(self.issue(now)?);
        *today = Some((now, Arc::clone(&certified)));
        Ok(certified)
    }

    fn issue(&self, now: SystemTime) -> anyhow::Result<CertifiedKey> {
        let mut params = CertificateParams::new(self.names.clone())
            .context("a name of this host is not valid in a certificate")?;
        params
            .distinguished_name
            .push(DnType::CommonName, CERTIFICATE_NAME);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.use_authority_key_identifier_extension = true;

        let epoch = date_time_ymd(1970, 1, 1);
        let since = now.duration_since(UNIX_EPOCH).unwrap_or_default();
        params.not_before = epoch + since.saturating_sub(VALID_BEFORE);
        params.not_after = epoch + since + CERTIFICATE_LIFETIME;

        let key = KeyPair::generate().context("could not create a key")?;
        let leaf = params.signed_by(&key, &self.issuer);
        let leaf = leaf.context("could not create a certificate")?;
        let key = any_ecdsa_type(&key.into()).context("could not use the new key")?;
        Ok(CertifiedKey::new(vec![leaf.into(), self.root.clone()], key))
    }
}

impl ServerCertificate for ServerIdentity {
    fn fingerprint(&self) -> Fingerprint {
        Fingerprint::of(&self.root)
    }
}

impl ResolvesServerCert for ServerIdentity {
    fn resolve(&self, _: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.certified(SystemTime::now())
            .inspect_err(|error| tracing::warn!("no server certificate is available: {error:#}"))
            .ok()
    }
}

fn incomplete(there: &Path, missing: &Path) -> UsageError {
    let there = there.display();
    let missing = missing.display();
    usage!(
        "{there} exists, but {missing} is missing; restore it, or delete the other file as well to get a new certificate, which needs new tokens"
    )
}

/// Must never change, because server certificates name the root as their issuer.
fn root_params() -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, ROOT_NAME);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    params.not_before = date_time_ymd(2000, 1, 1);
    params.not_after = date_time_ymd(2200, 1, 1);
    params
}

//! Client certificates: every holder may join, and those named with `--operator` may control the run.

use std::path::Path;
use std::sync::Arc;

use m2t_common::protocol::access::Role;
use m2t_common::usage;
use rustls::pki_types::CertificateDer;
use rustls::server::{WebPkiClientVerifier, danger::ClientCertVerifier};

use super::user_certificate::read_certificates;

pub(crate) struct ClientCertificates {
    pub(super) verifier: Arc<dyn ClientCertVerifier>,
    /// DNS names (subjectAltName) whose certificates may control the run.
    operators: Vec<String>,
}

impl ClientCertificates {
    /// Reads the certificates of an authority from a PEM file.
    pub(super) fn read(authority: &Path, operators: &[String]) -> anyhow::Result<Self> {
        let verifier =
            verifier(authority).map_err(|e| usage!("--tls-client-ca {}: {e}", authority.display()))?;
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

fn verifier(authority: &Path) -> anyhow::Result<Arc<dyn ClientCertVerifier>> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in read_certificates(authority)? {
        roots.add(certificate)?;
    }
    let provider = rustls::crypto::ring::default_provider();
    let builder = WebPkiClientVerifier::builder_with_provider(roots.into(), provider.into());
    Ok(builder.allow_unauthenticated().build()?)
}

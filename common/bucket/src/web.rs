//! The HTTP client for stores and model hubs, with its proxies and the certificates that it trusts.

mod proxies;
mod resolver;

use std::sync::Arc;
use std::time::Duration;

use ureq::http::{Request, Response};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::unversioned::transport::DefaultConnector;
use ureq::{Agent, AsSendBody, Body, Proxy};

pub use proxies::Proxies;
use resolver::CachingResolver;

const IDLE_CONNECTIONS: usize = 128;

/// Follows no redirect, and takes no status for an error. Clones share the connections.
#[derive(Clone)]
pub struct WebClient {
    direct: Agent,
    /// One for each proxy.
    proxied: Vec<Agent>,
    proxies: Proxies,
    has_roots: bool,
}

#[derive(Clone, Copy, Debug)]
pub struct WebTimeouts {
    /// For finding a host, and again for connecting to it.
    pub connect: Duration,
    /// Longest silence of a server.
    pub silence: Duration,
}

#[derive(Debug, thiserror::Error)]
pub enum WebError {
    #[error(
        "this machine has no root certificates; install the package ca-certificates, or name a file with them in \
         SSL_CERT_FILE"
    )]
    NoRoots,
    /// With the name of the variable, whose value may contain a password.
    #[error("{0} is not the address of a proxy; write it as http://HOST:PORT")]
    Proxy(String),
    #[error(transparent)]
    Request(#[from] ureq::Error),
}

impl WebClient {
    /// Trusts the system's certificates, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
    pub fn new(proxies: &Proxies, timeouts: WebTimeouts) -> Self {
        // At the level "trace", the library logs the bytes of each request, with its token.
        log::set_max_level(log::max_level().min(log::LevelFilter::Debug));

        let found = rustls_native_certs::load_native_certs().certs;
        let roots = found.iter().map(|der| Certificate::from_der(der).to_owned());
        let roots: Vec<_> = roots.collect();
        let tls = TlsConfig::builder()
            .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .root_certs(RootCerts::new_with_certs(&roots))
            .build();

        let proxied = proxies.all().map(|proxy| agent(Some(proxy), &tls, timeouts));
        Self {
            direct: agent(None, &tls, timeouts),
            proxied: proxied.collect(),
            proxies: proxies.clone(),
            has_roots: !roots.is_empty(),
        }
    }

    pub fn run(&self, request: Request<impl AsSendBody>) -> Result<Response<Body>, WebError> {
        if request.uri().scheme_str() == Some("https") && !self.has_roots {
            return Err(WebError::NoRoots);
        }

        let proxy = self.proxies.of(request.uri())?;
        let proxied = self.proxied.iter().find(|agent| agent.config().proxy() == proxy);
        Ok(proxied.unwrap_or(&self.direct).run(request)?)
    }
}

fn agent(proxy: Option<&Proxy>, tls: &TlsConfig, timeouts: WebTimeouts) -> Agent {
    let config = Agent::config_builder()
        .http_status_as_error(false)
        .max_redirects(0)
        .proxy(proxy.cloned())
        .tls_config(tls.clone())
        .user_agent(concat!("m2t/", env!("CARGO_PKG_VERSION")))
        .max_idle_connections(IDLE_CONNECTIONS)
        .max_idle_connections_per_host(IDLE_CONNECTIONS)
        .timeout_resolve(Some(timeouts.connect))
        .timeout_connect(Some(timeouts.connect))
        .timeout_per_read(Some(timeouts.silence))
        .timeout_per_write(Some(timeouts.silence))
        .build();
    Agent::with_parts(config, DefaultConnector::default(), CachingResolver::default())
}

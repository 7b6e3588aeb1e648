//! The HTTP client under `object_store`.
//!
//! It blocks, so the library's futures need no runtime and the programs no second HTTP stack. It also turns every
//! answer other than a success into a [`Failure`], before the library can quote it: S3's errors repeat the key and the
//! session token of the request.

use std::fmt;
use std::io::{ErrorKind, Read};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::Duration;

use bytes::Bytes;
use http_body::Frame;
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use ureq::http::{Method, Request, Response};
use ureq::tls::{Certificate, RootCerts, TlsConfig};
use ureq::{Agent, AsSendBody, Body, BodyReader, Proxy};

use crate::error::Failure;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longest silence of a store.
const SILENCE: Duration = Duration::from_secs(20);
const IDLE_CONNECTIONS: usize = 64;
const FRAME: usize = 128 << 10;
/// Bytes of an error's description that are searched for its code.
const MAX_ERROR: u64 = 16 << 10;

#[derive(Clone)]
pub(crate) struct Transport {
    /// For plain HTTP, which serves private networks and the metadata address, and so never takes the proxy.
    plain: Agent,
    secure: Agent,
}

struct Frames(BodyReader<'static>);

struct Unpark(Thread);

/// Runs a future of `object_store` on this thread.
pub(crate) fn finish<T>(future: impl Future<Output = object_store::Result<T>>) -> Result<T, Failure> {
    let waker = Waker::from(Arc::new(Unpark(thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(result) => return result.map_err(|error| Failure::of(&error)),
            // Another thread is renewing the credentials.
            Poll::Pending => thread::park(),
        }
    }
}

impl Transport {
    pub(crate) fn new(proxy: Option<Proxy>) -> Self {
        // At the level "trace", the client logs the bytes of each request, with the session token.
        log::set_max_level(log::max_level().min(log::LevelFilter::Debug));
        let config = || {
            Agent::config_builder()
                .http_status_as_error(false)
                .max_redirects(0)
                .user_agent(concat!("m2t/", env!("CARGO_PKG_VERSION")))
                .max_idle_connections(IDLE_CONNECTIONS)
                .max_idle_connections_per_host(IDLE_CONNECTIONS)
                .timeout_resolve(Some(CONNECT_TIMEOUT))
                .timeout_connect(Some(CONNECT_TIMEOUT))
                .timeout_per_read(Some(SILENCE))
                .timeout_per_write(Some(SILENCE))
        };
        Self {
            plain: config().proxy(None).build().new_agent(),
            secure: config().proxy(proxy).tls_config(tls()).build().new_agent(),
        }
    }

    fn send(&self, request: Request<impl AsSendBody>) -> Result<HttpResponse, Failure> {
        let agent = match request.uri().scheme_str() {
            Some("http") => &self.plain,
            _ => &self.secure,
        };
        let response = agent.run(request).map_err(|error| failure_of_client(&error))?;
        if !response.status().is_success() {
            return Err(failure_of_answer(response));
        }
        Ok(response.map(|body| HttpResponseBody::new(Frames(body.into_reader()))))
    }
}

impl fmt::Debug for Transport {
    /// The address of a proxy may contain a password.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Transport")
    }
}

impl HttpConnector for Transport {
    fn connect(&self, _options: &ClientOptions) -> object_store::Result<HttpClient> {
        Ok(HttpClient::new(self.clone()))
    }
}

#[async_trait::async_trait]
impl HttpService for Transport {
    async fn call(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let (head, body) = request.into_parts();
        let body = body.collect().await?.to_bytes();
        let sent = match head.method {
            Method::PUT | Method::POST => self.send(Request::from_parts(head, &body[..])),
            _ => self.send(Request::from_parts(head, ())),
        };
        sent.map_err(carried)
    }
}

impl http_body::Body for Frames {
    type Data = Bytes;
    type Error = HttpError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, HttpError>>> {
        let mut frame = vec![0; FRAME];
        Poll::Ready(match self.0.read(&mut frame) {
            Ok(0) => None,
            Ok(n_read) => {
                frame.truncate(n_read);
                Some(Ok(Frame::data(frame.into())))
            }
            Err(error) => Some(Err(carried(failure_of_client(&error.into())))),
        })
    }
}

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

fn carried(failure: Failure) -> HttpError {
    HttpError::new(HttpErrorKind::Unknown, failure)
}

fn failure_of_client(error: &ureq::Error) -> Failure {
    let of_tls = match error {
        ureq::Error::Rustls(error) => Some(error),
        ureq::Error::Io(error) => error.get_ref().and_then(|inner| inner.downcast_ref()),
        _ => None,
    };
    if let Some(error @ (rustls::Error::InvalidCertificate(_) | rustls::Error::InvalidMessage(_))) = of_tls {
        return Failure::Refused(format!(
            "no secure connection comes about ({error}); check AWS_ENDPOINT_URL, and name a private authority's \
             certificate in SSL_CERT_FILE"
        ));
    }
    Failure::Away(match error {
        ureq::Error::Timeout(_) => "it does not answer in time".to_owned(),
        ureq::Error::HostNotFound => "its host is unknown".to_owned(),
        ureq::Error::Io(error) if error.kind() != ErrorKind::UnexpectedEof => error.to_string(),
        _ => "the connection broke".to_owned(),
    })
}

fn failure_of_answer(response: Response<Body>) -> Failure {
    let (head, body) = response.into_parts();
    let mut description = Vec::new();
    // The status alone says enough if the description breaks off.
    let _ = body.into_reader().take(MAX_ERROR).read_to_end(&mut description);
    let description = String::from_utf8_lossy(&description);
    let element = |name: &str| Some(description.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let is_name =
        |text: &&str| text.len() < 64 && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-');
    let region = head.headers.get("x-amz-bucket-region");
    let region = region
        .and_then(|value| value.to_str().ok())
        .or_else(|| element("Region"));
    Failure::of_status(
        head.status.as_u16(),
        element("Code").filter(is_name).unwrap_or_default(),
        region.filter(is_name).unwrap_or_default(),
    )
}

/// Trusts the system's certificates, or those of `SSL_CERT_FILE` and `SSL_CERT_DIR`.
fn tls() -> TlsConfig {
    let found = rustls_native_certs::load_native_certs().certs;
    let roots: Vec<_> = found
        .iter()
        .map(|der| Certificate::from_der(der).to_owned())
        .collect();
    TlsConfig::builder()
        .unversioned_rustls_crypto_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .root_certs(RootCerts::new_with_certs(&roots))
        .build()
}

//! The HTTP client for all requests to a store, also those of `object_store`.
//!
//! It blocks, so the library's futures need no runtime and the programs no second HTTP stack. It also turns every
//! answer other than a success into a [`Failure`], before the library can quote it: S3's errors repeat the key and the
//! session token of the request.

use std::fmt;
use std::io::{self, ErrorKind, Read};
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::thread::{self, Thread};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use http_body::Frame;
use http_body_util::BodyExt;
use object_store::ClientOptions;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpResponseBody,
    HttpService,
};
use ureq::http::{HeaderMap, Method, Request, Response};
use ureq::{AsSendBody, Body, BodyReader};

use crate::error::Failure;
use crate::throttle::Throttle;
use crate::{Proxies, WebClient, WebError, WebTimeouts};

const TIMEOUTS: WebTimeouts = WebTimeouts {
    connect: Duration::from_secs(5),
    silence: Duration::from_secs(20),
};
/// Most bytes of a body that are read at once.
pub(crate) const FRAME: usize = 128 << 10;
/// Bytes of an error's description that are searched for its code.
const MAX_ERROR: u64 = 16 << 10;

#[derive(Clone)]
pub(crate) struct Transport {
    client: WebClient,
    pub(crate) throttle: Arc<Throttle>,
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

pub(crate) fn failure_of_body(error: io::Error) -> Failure {
    failure_of_client(&error.into())
}

impl Transport {
    pub(crate) fn new(proxies: &Proxies) -> Self {
        Self {
            client: WebClient::new(proxies, TIMEOUTS),
            throttle: Arc::default(),
        }
    }

    pub(crate) fn send(&self, request: Request<impl AsSendBody>) -> Result<Response<Body>, Failure> {
        let turn = self.throttle.turn();
        let response = self.client.run(request).map_err(|error| match error {
            WebError::Request(error) => failure_of_client(&error),
            setting => Failure::Unreachable(setting.to_string()),
        })?;
        turn.end_with(response.status().as_u16());

        if !response.status().is_success() {
            return Err(failure_of_answer(response));
        }
        Ok(response)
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

        let response = sent.map_err(carried)?;
        Ok(response.map(|body| HttpResponseBody::new(Frames(body.into_reader()))))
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
            Err(error) => Some(Err(carried(failure_of_body(error)))),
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
        return Failure::Unreachable(format!(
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

    let region = head.headers.get("x-amz-bucket-region");
    let region = region.and_then(|value| value.to_str().ok()).filter(is_name);
    Failure::of_status(
        head.status.as_u16(),
        element(&description, "Code").unwrap_or_default(),
        region
            .or_else(|| element(&description, "Region"))
            .unwrap_or_default(),
    )
    .with_pause(wished_pause(&head.headers))
}

/// Returns the text of an element of S3's description of an error, if it is a name and so can hold no credential.
pub(crate) fn element<'a>(description: &'a str, name: &str) -> Option<&'a str> {
    let (text, _) = description.split_once(&format!("<{name}>"))?.1.split_once('<')?;
    Some(text).filter(is_name)
}

fn is_name(text: &&str) -> bool {
    text.len() < 64 && text.chars().all(|c| c.is_ascii_alphanumeric() || c == '-')
}

/// Amazon's header has milliseconds, and that of HTTP seconds or a date.
fn wished_pause(headers: &HeaderMap) -> Option<Duration> {
    let header = |name| Some(headers.get(name)?.to_str().ok()?.trim());
    if let Some(milliseconds) = header("x-amz-retry-after").and_then(|text| text.parse().ok()) {
        return Some(Duration::from_millis(milliseconds));
    }

    let text = header("retry-after")?;
    if let Ok(seconds) = text.parse() {
        return Some(Duration::from_secs(seconds));
    }
    let date = httpdate::parse_http_date(text).ok()?;
    date.duration_since(SystemTime::now()).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_names_its_pause_in_milliseconds_or_seconds_or_by_a_date() {
        let pause = |name: &str, value: &str| {
            let answer = Response::builder().status(500).header(name, value);
            match failure_of_answer(answer.body(Body::builder().data("")).unwrap()) {
                Failure::Busy(_, pause) => pause.map(|pause| pause.as_millis()),
                _ => None,
            }
        };
        assert_eq!(pause("x-amz-retry-after", "1500"), Some(1500));
        assert_eq!(pause("Retry-After", "2"), Some(2000));
        assert!(pause("Retry-After", "Fri, 31 Dec 9999 23:59:59 GMT") > Some(1 << 40));
        assert_eq!(pause("Retry-After", "Sun, 06 Nov 1994 08:49:37 GMT"), None);
        assert_eq!(pause("x-amz-retry-after", "-1"), None);
    }
}

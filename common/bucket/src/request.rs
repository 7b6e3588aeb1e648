//! Signed requests that read.
//!
//! `object_store` does not make them, because it knows only keys that are tidy paths. One other key, such as macOS's
//! `Icon\r`, would fail the listing of its whole folder.

use object_store::aws::AwsAuthorizer;
use object_store::client::HttpRequestBody;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use ureq::Body;
use ureq::http::request::Builder;
use ureq::http::{Method, Request, Response};

use crate::error::Failure;
use crate::signer::Signer;
use crate::transport::Transport;

/// What a signature wants encoded.
const IN_QUERY: &AsciiSet = &NON_ALPHANUMERIC
    .remove(b'-')
    .remove(b'.')
    .remove(b'_')
    .remove(b'~');
const IN_PATH: &AsciiSet = &IN_QUERY.remove(b'/');

#[derive(Clone)]
pub(crate) struct Requests {
    /// The web address of the bucket, without a slash at its end.
    pub(crate) address: String,
    pub(crate) region: String,
    pub(crate) signer: Signer,
    pub(crate) transport: Transport,
}

impl Requests {
    pub(crate) fn for_object(&self, method: Method, key: &str) -> Builder {
        let address = format!("{}/{}", self.address, utf8_percent_encode(key, IN_PATH));
        Request::builder().method(method).uri(address)
    }

    pub(crate) fn for_bucket(&self, query: &[(&str, &str)]) -> Builder {
        let pair = |(name, value): &(&str, &str)| format!("{name}={}", utf8_percent_encode(value, IN_QUERY));
        let query: Vec<String> = query.iter().map(pair).collect();

        // The address of a virtual host has no path.
        let root = if self.address.matches('/').count() == 2 {
            "/"
        } else {
            ""
        };
        Request::get(format!("{}{root}?{}", self.address, query.join("&")))
    }

    pub(crate) fn send(&self, request: Builder) -> Result<Response<Body>, Failure> {
        let unfit = || Failure::Refused("no request can carry its name; choose a shorter one".to_owned());
        let mut request = request.body(HttpRequestBody::empty()).map_err(|_| unfit())?;

        if let Some(credential) = self.signer.current()? {
            let authorizer = AwsAuthorizer::new(&credential, "s3", &self.region);
            let signed = authorizer.try_authorize(&mut request, None);
            signed.map_err(|error| Failure::of(&error))?;
        }

        self.transport.send(request.map(drop))
    }
}

//! Serves the page's connections, each with limits on size and time.

use std::time::Duration;

use axum::Router;
use axum::http::{Request, StatusCode};
use axum::response::IntoResponse;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;

use crate::acceptor::{Peer, Transport};

/// Time limit for the headers of a request. It also ends an idle connection.
const HEADERS_TIMEOUT: Duration = Duration::from_secs(10);
/// Time limit for a response to begin, including the time to receive the request's body.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum age of a connection. A browser that still watches the run reconnects.
const MAX_CONNECTION_AGE: Duration = Duration::from_secs(3600);
const MAX_HEADER_BYTES: usize = 16 << 10;
const MAX_HEADER_LINES: usize = 64;

/// Serves one connection until it ends, is evicted or reaches its maximum age.
pub(super) async fn serve(
    stream: Box<dyn Transport>,
    Peer {
        connection, address, ..
    }: Peer,
    router: Router,
) {
    let router = TowerToHyperService::new(router);
    let service = service_fn(|mut request: Request<Incoming>| {
        let under_way = connection.request();
        request.extensions_mut().insert(under_way.clone());
        request.extensions_mut().insert(address);
        let answering = tokio::time::timeout(RESPONSE_TIMEOUT, router.call(request));
        async move {
            let answered = answering.await;
            drop(under_way);
            answered.unwrap_or_else(|_| Ok(StatusCode::REQUEST_TIMEOUT.into_response()))
        }
    });

    let serving = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(HEADERS_TIMEOUT)
        .max_buf_size(MAX_HEADER_BYTES)
        .max_headers(MAX_HEADER_LINES)
        .serve_connection(TokioIo::new(stream), service);

    tokio::select! {
        // The client sees the error as well.
        _ = serving => {}
        () = connection.evicted() => {}
        () = tokio::time::sleep(MAX_CONNECTION_AGE) => {}
    }
}

//! Accepts connections for gRPC and the page: limits their number, performs TLS and identifies the peer.
//!
//! ```text
//!  accept ──► admitted, up to a limit ──► TLS handshake within 10 s ──► HTTP/2, a credential within 10 s ──► served
//!                └ limit reached: the oldest idle connection is evicted
//! ```
//! A gRPC connection without a credential lasts only seconds. An authenticated one is never evicted.

use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use m2t_common::protocol::access::ChannelBinding;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;
use tokio::time::{error::Elapsed, sleep, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::server::Connected;

use crate::connections::{Connection, Connections};

/// Time limit for the TLS handshake, and again for the first credential after it.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Connections that may wait for the gRPC server after their handshake.
const MAX_PENDING_CONNECTIONS: usize = 64;
/// Pause before each new connection is served while the connection limit is reached.
const ACCEPT_DELAY_WHEN_FULL: Duration = Duration::from_millis(2);
/// Pause after an error that an immediate retry would only repeat, such as too many open files.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// A TCP stream, with or without TLS.
pub(crate) trait Transport: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Transport for T {}

/// The other end of a connection.
pub(crate) struct Peer {
    pub(crate) connection: Arc<Connection>,
    pub(crate) address: SocketAddr,
    /// The address of this machine at which it arrived.
    pub(crate) arrived_at: IpAddr,
    /// Secret that only the two ends of a TLS connection know; credentials are bound to it.
    pub(crate) binding: Option<ChannelBinding>,
    /// Client certificate, which the handshake has verified.
    pub(crate) certificate: Option<CertificateDer<'static>>,
}

/// Accepts connections forever, and serves each in a task: first the handshake, then `attend`. `who` names the
/// listener in logs.
pub(crate) async fn accept_loop<Attended: Future<Output = ()> + Send>(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
    connections: Arc<Connections>,
    who: &str,
    attend: impl FnOnce(Box<dyn Transport>, Peer) -> Attended + Clone + Send + 'static,
) {
    let mut was_told = false;
    loop {
        let (stream, address) = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                if !was_told {
                    was_told = true;
                    tracing::warn!(
                        "{who} could not accept a connection: {error}; further failures are not logged"
                    );
                }
                sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            }
        };

        if connections.is_full() {
            // A flood of connections must not slow the run down, so everybody waits a moment.
            sleep(ACCEPT_DELAY_WHEN_FULL).await;
        }
        // Dropping the stream of a connection that is not admitted closes it.
        let Some(connection) = connections.admit() else {
            continue;
        };

        let Ok(local) = stream.local_addr() else {
            continue;
        };

        // A socket for both families shows IPv4 addresses inside IPv6 ones.
        let mut peer = Peer {
            connection,
            address: SocketAddr::new(address.ip().to_canonical(), address.port()),
            arrived_at: local.ip().to_canonical(),
            binding: None,
            certificate: None,
        };
        let tls = tls.clone();
        let attend = attend.clone();
        tokio::spawn(async move {
            match handshake(stream, tls, &mut peer).await {
                Ok(stream) => attend(stream, peer).await,
                Err(error) => tracing::debug!("handshake with {address} failed: {error}"),
            }
        });
    }
}

/// Performs the TLS handshake, if any, and notes what it tells about `peer`.
async fn handshake(
    tcp: TcpStream,
    tls: Option<TlsAcceptor>,
    peer: &mut Peer,
) -> anyhow::Result<Box<dyn Transport>> {
    // Otherwise a small message waits until the previous one is acknowledged.
    let _ = tcp.set_nodelay(true);
    let Some(tls) = tls else {
        return Ok(Box::new(tcp));
    };

    let stream = tokio::select! {
        opened = timeout(HANDSHAKE_TIMEOUT, tls.accept(tcp)) => opened??,
        () = peer.connection.evicted() => anyhow::bail!("a newer connection took its place"),
    };

    let (_, session) = stream.get_ref();
    let binding = session.export_keying_material([0; 32], ChannelBinding::LABEL, None)?;
    peer.binding = Some(ChannelBinding(binding));
    peer.certificate = session.peer_certificates().unwrap_or_default().first().cloned();
    Ok(Box::new(stream))
}

/// Returns gRPC connections after their handshake. Stops accepting when the stream is dropped.
pub(crate) fn incoming(
    listener: TcpListener,
    tls: Option<TlsAcceptor>,
) -> ReceiverStream<io::Result<GrpcStream>> {
    let (server, accepted) = mpsc::channel(MAX_PENDING_CONNECTIONS);
    let over = server.clone();
    let attend = move |stream, peer: Peer| async move {
        let connection = Arc::clone(&peer.connection);
        let evicted = async move { connection.evicted().await };
        let stream = GrpcStream {
            stream,
            peer: Arc::new(peer),
            deadline: Some(Box::pin(timeout(HANDSHAKE_TIMEOUT, evicted))),
        };
        // The receiver is gone if the server has ended.
        let _ = server.send(Ok(stream)).await;
    };

    tokio::spawn(async move {
        tokio::select! {
            () = accept_loop(listener, tls, Connections::for_grpc(), "gRPC", attend) => {}
            () = over.closed() => {}
        }
    });
    ReceiverStream::new(accepted)
}

/// gRPC connection that fails unless its peer authenticates within [`HANDSHAKE_TIMEOUT`] and before an eviction.
pub(crate) struct GrpcStream {
    stream: Box<dyn Transport>,
    peer: Arc<Peer>,
    /// `None` once it has passed.
    deadline: Option<Deadline>,
}

type Deadline = Pin<Box<dyn Future<Output = Result<(), Elapsed>> + Send>>;

impl Connected for GrpcStream {
    type ConnectInfo = Arc<Peer>;

    fn connect_info(&self) -> Arc<Peer> {
        Arc::clone(&self.peer)
    }
}

impl AsyncRead for GrpcStream {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context, buffer: &mut ReadBuf) -> Poll<io::Result<()>> {
        if !self.peer.connection.has_place() {
            // A future that has completed must not be polled again.
            if let Some(deadline) = &mut self.deadline
                && deadline.as_mut().poll(cx).is_ready()
            {
                self.deadline = None;
            }
            if self.deadline.is_none() {
                return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
            }
        }

        Pin::new(&mut self.stream).poll_read(cx, buffer)
    }
}

impl AsyncWrite for GrpcStream {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(cx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

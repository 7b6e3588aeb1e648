//! Probes between daemons: whether their machines reach each other as trainers must, on any port.
//!
//! A probe sends some packets of full size and expects them back. A network may let a connection begin and drop
//! everything larger.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use m2t_common::protocol::machine::Peer;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Fits into the packets that TCP sends before the first is acknowledged, and exceeds any packet.
const PAYLOAD: [u8; 12_000] = [0x6d; 12_000];
/// Time for a probe. Long enough for a network that delays each packet by a second.
const PROBE_TIMEOUT: Duration = Duration::from_secs(5);
/// Probes that are answered at a time. Anybody in the network can connect.
const MAX_ANSWERED: usize = 64;

/// Opens a port of the system's choice on all addresses.
pub(super) async fn listen() -> io::Result<TcpListener> {
    match TcpListener::bind((Ipv6Addr::UNSPECIFIED, 0)).await {
        Ok(listener) => Ok(listener),
        Err(_) => TcpListener::bind((Ipv4Addr::UNSPECIFIED, 0)).await,
    }
}

/// Answers probes for ever.
pub(super) async fn answer(listener: TcpListener) {
    let places = Arc::new(Semaphore::new(MAX_ANSWERED));
    while let Ok(place) = Arc::clone(&places).acquire_owned().await {
        if let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                // The other end reports a failure.
                let _ = timeout(PROBE_TIMEOUT, echo(stream)).await;
                drop(place);
            });
        } else {
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    }
}

async fn echo(mut stream: TcpStream) -> io::Result<()> {
    let mut payload = PAYLOAD;
    stream.read_exact(&mut payload).await?;
    stream.write_all(&payload).await?;
    // Waits until the other end has everything.
    stream.read(&mut [0]).await.map(drop)
}

/// Returns the peers that do not answer.
pub(super) async fn unreachable(peers: Vec<Peer>) -> Vec<Peer> {
    let mut probes = JoinSet::new();
    for peer in peers {
        probes.spawn(async move {
            let answered = timeout(PROBE_TIMEOUT, probe(&peer)).await;
            (!matches!(answered, Ok(Ok(())))).then_some(peer)
        });
    }
    probes.join_all().await.into_iter().flatten().collect()
}

async fn probe(peer: &Peer) -> io::Result<()> {
    let mut stream = TcpStream::connect(peer.address).await?;
    stream.write_all(&PAYLOAD).await?;
    stream.read_exact(&mut [0; PAYLOAD.len()]).await.map(drop)
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    #[tokio::test]
    async fn a_peer_that_answers_is_told_from_one_that_does_not() {
        let listener = listen().await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(answer(listener));
        let closed = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        let closed_port = closed.local_addr().unwrap().port();
        drop(closed);
        let peer = |name: &str, port| Peer {
            machine: name.parse().unwrap(),
            address: SocketAddr::new(Ipv4Addr::LOCALHOST.into(), port),
        };
        let there = peer("a", port);
        let away = peer("b", closed_port);
        assert_eq!(unreachable(vec![there, away.clone()]).await, [away]);
    }
}

//! Recognises the coordinator's web page, whose port is easily taken for the coordinator's own.

use std::net::SocketAddr;
use std::time::Duration;

use m2t_common::protocol::access::PORT_HEADER;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;

const ANSWER_TIMEOUT: Duration = Duration::from_secs(1);
const REQUEST: &[u8] = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
const MAX_ANSWER_BYTES: u64 = 4096;

/// Asks the page at `address` for the coordinator's port. Returns `None` if something else answers, or
/// nothing.
pub(super) async fn coordinator_port(address: SocketAddr) -> Option<u16> {
    let asked = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(REQUEST).await?;
        let mut answer = Vec::new();
        stream.take(MAX_ANSWER_BYTES).read_to_end(&mut answer).await?;
        std::io::Result::Ok(answer)
    };
    let answer = timeout(ANSWER_TIMEOUT, asked).await.ok()?.ok()?;
    let answer = String::from_utf8_lossy(&answer);
    let mut headers = answer.lines().filter_map(|line| line.split_once(": "));
    let (_, port) = headers.find(|(name, _)| *name == PORT_HEADER)?;
    port.parse().ok()
}

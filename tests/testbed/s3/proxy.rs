//! A TCP proxy that makes a store fail, or seem far away. It has the server close each connection after one request,
//! so a connection is a request.

use std::io::{self, BufRead, BufReader, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StoreFault {
    /// Closes connections without an answer.
    Cut,
    /// Holds requests until the fault ends.
    Silent,
    /// Answers 503.
    Unavailable,
    /// Answers 503 to a request if so many others wait for their answers.
    Throttles(u64),
    /// Answers 403, and repeats the request's headers as S3 does.
    Denied,
    /// Ends the body of each range after so many bytes.
    ShortBodies(u64),
    /// Lets the server act, and closes the connection without its answer. Spares `HEAD`, which has no effect.
    LostAnswer,
    /// A quirk: answers 412 to every `If-Match` in quotes, as some gateways of Ceph do.
    RefusesQuotedEtags,
    /// A quirk: writes an object whatever `If-Match` says.
    IgnoresIfMatch,
}

pub struct StoreProxy {
    address: SocketAddr,
    state: Arc<Shared>,
}

#[derive(Default)]
struct Shared(Mutex<State>);

#[derive(Default)]
struct State {
    /// With the number of requests that it still hits.
    fault: Option<(StoreFault, u64)>,
    /// Lasts beside the faults that come and go.
    quirk: Option<StoreFault>,
    added_keys: Vec<String>,
    n_faults: u64,
    n_requests: u64,
    n_range_bytes: u64,
    delay: Duration,
    /// Requests whose answers have not begun.
    n_waiting: u64,
    /// The first line of each request for a listing.
    listings: Vec<String>,
    has_ended: bool,
}

/// Counts a request as waiting, until it is dropped.
struct Waiting<'a>(&'a Shared);

impl StoreProxy {
    pub fn start(listener: TcpListener, server: SocketAddr) -> Self {
        let address = listener.local_addr().expect("a listener has an address");
        let state = Arc::new(Shared::default());
        let shared = Arc::clone(&state);
        std::thread::spawn(move || {
            for client in listener.incoming().flatten() {
                if shared.lock().has_ended {
                    return;
                }
                let shared = Arc::clone(&shared);
                std::thread::spawn(move || {
                    // Either side may go away at any time.
                    let _ = shared.serve(&client, server);
                    let _ = client.shutdown(Shutdown::Both);
                });
            }
        });
        Self { address, state }
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Applies the fault to all requests from now on. It replaces an earlier fault, and a quirk an earlier quirk.
    pub fn fail(&self, fault: StoreFault) {
        match fault {
            StoreFault::RefusesQuotedEtags | StoreFault::IgnoresIfMatch => {
                self.state.lock().quirk = Some(fault);
            }
            _ => self.fail_next(u64::MAX, fault),
        }
    }

    pub fn fail_next(&self, n_requests: u64, fault: StoreFault) {
        self.state.lock().fault = Some((fault, n_requests));
    }

    /// Ends the fault and the quirk.
    pub fn heal(&self) {
        let mut state = self.state.lock();
        state.fault = None;
        state.quirk = None;
    }

    /// Shows these keys in every listing of a whole tree, in place of earlier ones. Amazon's store takes keys such as
    /// `a//b`, but the servers of the tests do not.
    pub fn add_to_listings(&self, keys: &[&str]) {
        self.state.lock().added_keys = keys.iter().map(|key| (*key).to_owned()).collect();
    }

    /// Holds each answer back, as a distant store does. Its bytes then flow at full speed.
    pub fn delay_answers(&self, delay: Duration) {
        self.state.lock().delay = delay;
    }

    /// Number of requests whose answers have not begun.
    pub fn n_waiting(&self) -> u64 {
        self.state.lock().n_waiting
    }

    /// The first line of each request for a page of a listing.
    pub fn listings(&self) -> Vec<String> {
        self.state.lock().listings.clone()
    }

    /// Number of requests that met a fault.
    pub fn n_faults(&self) -> u64 {
        self.state.lock().n_faults
    }

    pub fn n_requests(&self) -> u64 {
        self.state.lock().n_requests
    }

    /// Bytes of objects that requests for ranges have brought.
    pub fn n_range_bytes(&self) -> u64 {
        self.state.lock().n_range_bytes
    }
}

impl Drop for StoreProxy {
    fn drop(&mut self) {
        self.heal();
        self.state.lock().has_ended = true;
        // Wakes the thread that accepts.
        let _ = TcpStream::connect_timeout(&self.address, Duration::from_millis(100));
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.lock().n_waiting -= 1;
    }
}

impl Shared {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.0.lock().expect("no thread of the proxy panics")
    }

    fn serve(&self, mut client: &TcpStream, server: SocketAddr) -> io::Result<()> {
        let mut request = BufReader::new(client);
        let head = read_head(&mut request)?;
        let length = header(&head, "content-length").and_then(|length| length.parse().ok());
        let mut body = vec![0; length.unwrap_or(0)];
        request.read_exact(&mut body)?;
        let is_range = header(&head, "range").is_some();
        let mut limit = u64::MAX;
        let (waiting, fault) = self.admit(&head);
        let delay = self.lock().delay;
        std::thread::sleep(delay);
        match fault {
            Some(StoreFault::Cut) => return Ok(()),
            Some(StoreFault::Unavailable | StoreFault::Throttles(_)) => {
                drop(waiting);
                return refuse(client, 503, "<Code>SlowDown</Code>");
            }
            Some(StoreFault::Denied) => {
                let description = format!("<Code>AccessDenied</Code><Request>{head}</Request>");
                return refuse(client, 403, &description);
            }
            Some(StoreFault::Silent) => {
                while matches!(self.lock().fault, Some((StoreFault::Silent, _))) {
                    std::thread::sleep(Duration::from_millis(10));
                }
            }
            Some(StoreFault::ShortBodies(n_bytes)) => limit = n_bytes,
            _ => {}
        }
        let mut answer = self.answer(&head, &body, server)?;
        let head = read_head(&mut answer)?;
        if fault == Some(StoreFault::LostAnswer) {
            return Ok(());
        }
        let length = header(&head, "content-length").and_then(|length| length.parse().ok());
        let limit = limit.min(length.unwrap_or(u64::MAX));
        if is_range && length.is_some() {
            self.lock().n_range_bytes += limit;
        }
        drop(waiting);
        client.set_nodelay(true)?;
        client.write_all(head.as_bytes())?;
        io::copy(
            &mut BufReader::with_capacity(256 << 10, answer.take(limit)),
            &mut client,
        )
        .map(drop)
    }

    /// Returns the answer of a store with the present quirk.
    fn answer(&self, head: &str, body: &[u8], server: SocketAddr) -> io::Result<Box<dyn BufRead>> {
        let added_keys = self.lock().added_keys.clone();
        if !added_keys.is_empty() && head.contains("list-type=") && !head.contains("delimiter=") {
            let listing = with_keys(forward(head, body, server)?, &added_keys)?;
            return Ok(Box::new(io::Cursor::new(listing)));
        }
        let quirk = self.lock().quirk;
        let own = match (quirk, header(head, "if-match")) {
            (Some(StoreFault::RefusesQuotedEtags), Some(etag)) if etag.starts_with('"') => {
                refusal(412, "<Code>PreconditionFailed</Code>")
            }
            (Some(StoreFault::IgnoresIfMatch), Some(_)) if head.starts_with("PUT ") => {
                overwrite(head, body, server)?
            }
            _ => return Ok(Box::new(forward(head, body, server)?)),
        };
        self.lock().n_faults += 1;
        Ok(Box::new(io::Cursor::new(own)))
    }

    fn admit(&self, head: &str) -> (Waiting<'_>, Option<StoreFault>) {
        let mut state = self.lock();
        state.n_requests += 1;
        let line = head.lines().next().filter(|line| line.contains("list-type="));
        state.listings.extend(line.map(str::to_owned));
        let fault = state.next_fault(head);
        state.n_waiting += 1;
        (Waiting(self), fault)
    }
}

impl State {
    fn next_fault(&mut self, head: &str) -> Option<StoreFault> {
        let (fault, n_left) = self.fault.filter(|(_, n_left)| *n_left > 0)?;
        let is_spared = match fault {
            StoreFault::ShortBodies(_) => header(head, "range").is_none(),
            StoreFault::LostAnswer => head.starts_with("HEAD "),
            StoreFault::Throttles(most) => self.n_waiting < most,
            _ => false,
        };
        if is_spared {
            return None;
        }
        self.fault = Some((fault, n_left - 1));
        self.n_faults += 1;
        Some(fault)
    }
}

fn forward(head: &str, body: &[u8], server: SocketAddr) -> io::Result<BufReader<TcpStream>> {
    let head = format!("{}\r\nConnection: close\r\n\r\n", head.trim_end());
    let mut server = TcpStream::connect(server)?;
    server.write_all(&[head.as_bytes(), body].concat())?;
    Ok(BufReader::new(server))
}

fn with_keys(mut listing: impl BufRead, keys: &[String]) -> io::Result<String> {
    read_head(&mut listing)?;
    let entry = |key| format!("<Contents><Key>{key}</Key><ETag>1</ETag><Size>1</Size></Contents>");
    let entries: String = keys.iter().map(entry).collect();
    let body = io::read_to_string(listing)?.replacen("<Contents>", &format!("{entries}<Contents>"), 1);
    let length = body.len();
    Ok(format!(
        "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}"
    ))
}

/// The signature covers the condition, so it takes a new request to leave it out.
fn overwrite(head: &str, body: &[u8], server: SocketAddr) -> io::Result<String> {
    let path = head.split(' ').nth(1).unwrap_or_default();
    let name = path.splitn(3, '/').nth(2).unwrap_or_default();
    assert!(!name.contains('%'), "the proxy does not decode the name {name}");
    let etag = super::bucket_at(server)
        .put(name, body)
        .map_err(io::Error::other)?;
    Ok(format!(
        "HTTP/1.1 200 OK\r\nETag: \"{etag}\"\r\nContent-Length: 0\r\nConnection: close\r\n\r\n"
    ))
}

fn read_head(stream: &mut impl BufRead) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head)? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

fn header<'a>(head: &'a str, name: &str) -> Option<&'a str> {
    let mut headers = head.lines().filter_map(|line| line.split_once(':'));
    let (_, value) = headers.find(|(found, _)| found.eq_ignore_ascii_case(name))?;
    Some(value.trim())
}

fn refuse(mut client: &TcpStream, status: u16, description: &str) -> io::Result<()> {
    client.write_all(refusal(status, description).as_bytes())
}

fn refusal(status: u16, description: &str) -> String {
    let body = format!("<Error>{description}</Error>");
    let length = body.len();
    format!("HTTP/1.1 {status} No\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}")
}

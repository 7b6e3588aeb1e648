//! Connections to the coordinator, which authenticate both sides.
//!
//! ```text
//!  TCP ──► TLS 1.3: verify the certificate by a token or --tls-ca ──► HTTP/2: each call carries a proof
//!                    └─ unknown certificate: disconnect before anything is sent
//! ```
//! A proof is valid on its own connection only. A broken connection is therefore never replaced behind a
//! call's back.

mod address;
mod connection_security;
mod tls;
mod tokens;

use std::collections::BTreeMap;
use std::io;
use std::io::ErrorKind::{ConnectionRefused, TimedOut};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use m2t_common::counted;
use m2t_common::protocol::access::{PORT_HEADER, RUN_HEADER, Role, Token};
use m2t_common::protocol::sockets::ConnectionFailure;
use m2t_proto::{TRANSFER_FRAME_BYTES, TRANSFER_WINDOW_BYTES};
use m2t_system::{address_of_route, local_address_to, means_loopback_here};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tonic::metadata::AsciiMetadataValue;
use tonic::service::Interceptor;
use tonic::service::interceptor::InterceptedService;
use tonic::transport::{Endpoint, Uri};
use tonic::{Request, Status};
use tower::service_fn;

use tls::TlsSettings;

pub use address::{BadCoordinator, CoordinatorAddress, HostPort, SECURITY};
pub use connection_security::AccessArgs;
pub use tokens::{TokenError, locate_secret};

/// Environment variable in which `m2t launch` lists all addresses of the coordinator, separated by commas. The name
/// under which ssh knows its host may mean nothing on the other hosts.
pub const ALTERNATIVES_ENV_VAR: &str = "M2T_COORDINATOR_ADDRESSES";

/// The first is short, so that an address that drops packets hardly delays the next one. The second allows for a slow
/// or lossy link, and is used if no address has answered.
const CONNECT_TIMEOUTS: [Duration; 2] = [Duration::from_secs(1), Duration::from_secs(3)];
/// Long enough for busy machines, because both sides compute during a handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval between keep-alive pings, and how long to wait for their answer.
const KEEP_ALIVE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_secs(3));

const PAGE_TIMEOUT: Duration = Duration::from_secs(1);
const PAGE_REQUEST: &[u8] = b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n";
const MAX_PAGE_BYTES: u64 = 4096;

/// A channel that adds the credential to each call.
pub type Channel = InterceptedService<tonic::transport::Channel, Authorize>;

#[derive(Clone, Debug, derive_more::Display)]
#[display("{address}")]
pub struct CoordinatorEndpoint {
    address: CoordinatorAddress,
    /// `None` with `--insecure`.
    tls: Option<TlsSettings>,
    traffic: Traffic,
    /// Further addresses, which are tried after those of `address`.
    alternatives: Vec<HostPort>,
    resolver: Resolver,
}

#[derive(Clone, Copy, Debug)]
enum Traffic {
    /// Short messages. Pings notice a lost coordinator.
    Messages,
    /// Checkpoints. On a slow link, a ping would wait behind them for longer than its timeout.
    Transfer,
}

#[derive(Debug)]
pub struct CoordinatorConnection {
    pub channel: Channel,
    /// The best guess at the address at which other machines reach this one.
    pub local: IpAddr,
}

#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    #[error(
        "no coordinator is running for this output folder; start it on machine 0, and share the folder, or pass --coordinator HOST:PORT"
    )]
    NotStarted,
    #[error("its run is finished")]
    Finished,
    #[error("its run is stopped; the command that started it continues it")]
    Stopped,
    #[error("the DNS and /etc/hosts do not resolve {host} ({why}); give its IP address instead")]
    Resolve { host: String, why: std::io::Error },
    #[error("its name has no address")]
    NoAddress,
    #[error("cannot connect to {address}: {}", explain(why))]
    Tcp {
        address: SocketAddr,
        why: std::io::Error,
    },
    #[error("it accepts connections but does not answer within {} s", .0.as_secs())]
    Silent(Duration),
    #[error("it does not speak TLS; if it was started with --insecure, add --insecure here too")]
    NotTls,
    #[error("this is the port of its web page; the coordinator listens on port {port}")]
    Page { port: u16 },
    #[error(
        "it speaks HTTPS, as the coordinator's web page does; use the port that the coordinator prints after \"listening on\""
    )]
    Https,
    #[error(
        "this machine's clock is {} {side} the coordinator's; set the clock that is wrong, for example with NTP",
        counted(*days, "day")
    )]
    Clock { days: u64, side: &'static str },
    #[error(
        "its certificate expired {} ago, if this machine's clock is right; renew the certificate or set the clock",
        counted(*days, "day")
    )]
    Expired { days: u64 },
    #[error("TLS failed")]
    Tls(#[source] std::io::Error),
    #[error("it does not speak HTTP/2; if it was started without --insecure, omit --insecure here too")]
    Http(#[source] tonic::transport::Error),
    #[error(
        "its certificate {met} is not the one that the token names ({wanted}): it is another coordinator or an intermediary, and nothing was sent to it; if the coordinator was set up again, get a new token"
    )]
    OtherCertificate { met: String, wanted: String },
    #[error(
        "there is no token for it here (its certificate is {met}); copy ~/.config/m2t/tokens/{met}.{role}.token from the coordinator's machine to the same path here, with mode 600; the same token is STATE/security/{role}.token there, by default in OUTPUT/state, and --token-file FILE or M2T_TOKEN_FILE names a copy at any other place"
    )]
    NoToken { met: String, role: Role },
    #[error(transparent)]
    Token(#[from] TokenError),
    #[error("something else answers at the address in its folder, which may be out of date")]
    Stranger(#[source] Box<Self>),
}

fn explain(error: &std::io::Error) -> String {
    match ConnectionFailure::of(error.kind()) {
        ConnectionFailure::Unknown => error.to_string(),
        // Scripts look for the system's words.
        ConnectionFailure::Refused => {
            "Connection refused, so nothing listens there yet, or a firewall rejects the port".to_owned()
        }
        failure => failure.to_string(),
    }
}

impl ConnectError {
    /// Whether a machine has answered, if only to refuse the connection.
    fn is_answer(&self) -> bool {
        match self {
            Self::NoAddress | Self::Resolve { .. } => false,
            Self::Tcp { why, .. } => why.kind() == ConnectionRefused,
            _ => true,
        }
    }

    /// Ranks the failures of several addresses by how much they say about the coordinator.
    fn weight(&self) -> u8 {
        match self {
            Self::NoAddress => 0,
            Self::Resolve { .. } => 1,
            Self::Tcp { .. } => 2,
            _ => 3,
        }
    }

    /// Whether something else than the expected coordinator answers.
    fn is_of_stranger(&self) -> bool {
        matches!(
            self,
            Self::NotTls
                | Self::Page { .. }
                | Self::Https
                | Self::OtherCertificate { .. }
                | Self::NoToken { .. }
        )
    }

    /// Whether retrying is useless until somebody changes the configuration.
    pub fn is_refusal(&self) -> bool {
        match self {
            // A coordinator that is just starting will write the token file.
            Self::Token(TokenError::Read { why, .. }) => why.kind() != std::io::ErrorKind::NotFound,
            Self::Token(_) => true,
            _ => self.is_of_stranger(),
        }
    }
}

impl CoordinatorEndpoint {
    /// Combines the command line with the environment. Fails if a named token or certificate cannot be used.
    pub fn new(address: CoordinatorAddress, typed: &AccessArgs) -> Result<Self, TokenError> {
        let tls = typed.tls(address.security())?;
        let traffic = Traffic::Messages;
        Ok(Self {
            address,
            tls,
            traffic,
            alternatives: Vec::new(),
            resolver: Resolver::default(),
        })
    }

    /// Adds the addresses in [`ALTERNATIVES_ENV_VAR`].
    #[must_use]
    pub fn with_alternatives(mut self) -> Self {
        let listed = std::env::var(ALTERNATIVES_ENV_VAR).unwrap_or_default();
        self.alternatives = listed.split(',').flat_map(str::parse).collect();
        self
    }

    /// Keeps a later version of a token, which all further connections use instead.
    pub fn keep_renewed(&self, token: &Token) -> io::Result<()> {
        self.tls.as_ref().map_or(Ok(()), |tls| tls.renewals.keep(token))
    }

    pub fn is_named_by_folder(&self) -> bool {
        matches!(self.address, CoordinatorAddress::OfRun(_))
    }

    /// Suggests a cause for a call that fails without a specific reason.
    pub fn hint(&self) -> &'static str {
        match self.tls {
            None => "; if it was started without --insecure, omit --insecure here too",
            Some(_) => "",
        }
    }

    /// Connects to the first of the coordinator's addresses that answers. The token is that of the first role
    /// in `roles` that has one. If no address answers, returns the most telling error.
    pub async fn connect(&self, roles: &[Role]) -> Result<CoordinatorConnection, ConnectError> {
        let mut failures = Vec::new();
        for patience in CONNECT_TIMEOUTS {
            failures.clear();
            for name in self.address.candidates()?.iter().chain(&self.alternatives) {
                match self.connect_by_name(name, roles, patience).await {
                    Ok(connection) => return Ok(connection),
                    Err(of_name) => failures.extend(of_name),
                }
            }

            let is_silent =
                |error: &_| matches!(error, ConnectError::Tcp { why, .. } if why.kind() == TimedOut);
            if !failures.iter().any(is_silent) || failures.iter().any(ConnectError::is_answer) {
                break;
            }
        }

        let telling = failures.into_iter().rev().max_by_key(ConnectError::weight);
        let failure = telling.unwrap_or(ConnectError::NoAddress);
        Err(match self.address {
            // The coordinator was killed, and another program has its port now.
            CoordinatorAddress::OfRun(_) if failure.is_of_stranger() && self.address.has_token() => {
                ConnectError::Stranger(Box::new(failure))
            }
            _ => failure,
        })
    }

    /// Opens a worker's connection for one checkpoint. The caller notices if it stalls.
    pub async fn connect_for_transfer(&self) -> Result<CoordinatorConnection, ConnectError> {
        let mut endpoint = self.clone();
        endpoint.traffic = Traffic::Transfer;
        endpoint.connect(&[Role::Worker]).await
    }

    /// Tries each address of a name, and returns all failures if none serves.
    async fn connect_by_name(
        &self,
        name: &HostPort,
        roles: &[Role],
        patience: Duration,
    ) -> Result<CoordinatorConnection, Vec<ConnectError>> {
        let addresses = self.resolver.resolve(name.as_str()).await.map_err(|why| {
            let host = name.host().to_owned();
            vec![ConnectError::Resolve { host, why }]
        })?;

        let mut failures = Vec::new();
        for address in addresses {
            let mut failure = match self.connect_to(name, address, roles, patience).await {
                Ok(connection) => return Ok(connection),
                Err(failure) => failure,
            };
            if matches!(failure, ConnectError::NotTls | ConnectError::Http(_))
                && let Some(port) = ask_page_for_port(address).await
            {
                failure = ConnectError::Page { port };
            }
            failures.push(failure);
        }
        Err(failures)
    }

    async fn connect_to(
        &self,
        name: &HostPort,
        address: SocketAddr,
        roles: &[Role],
        patience: Duration,
    ) -> Result<CoordinatorConnection, ConnectError> {
        let unreached = |why| ConnectError::Tcp { address, why };
        let mut local = local_address_to(address).map_err(unreached)?.to_canonical();
        if means_loopback_here(name.host(), address.ip()) {
            local = address_of_route().unwrap_or(local);
        }

        let tcp = match timeout(patience, TcpStream::connect(address)).await {
            Ok(connected) => connected.map_err(unreached)?,
            Err(_) => return Err(unreached(TimedOut.into())),
        };
        // Otherwise a small message waits until the previous one is acknowledged.
        let _ = tcp.set_nodelay(true);

        let mut headers = Authorize {
            credential: None,
            run: self.address.probe().and_then(|probe| probe.parse().ok()),
        };
        let channel = match &self.tls {
            None => http(name, tcp, self.traffic).await?,
            Some(tls) => {
                let shaken = timeout(HANDSHAKE_TIMEOUT, tls.handshake(tcp, name, roles)).await;
                let secured = shaken.map_err(|_| ConnectError::Silent(HANDSHAKE_TIMEOUT))??;
                headers.credential = secured.credential;
                http(name, secured.stream, self.traffic).await?
            }
        };

        let channel = InterceptedService::new(channel, headers);
        Ok(CoordinatorConnection { channel, local })
    }
}

/// Asks the coordinator's web page, whose port is easily taken for the coordinator's own, for the right one. Returns
/// `None` if something else answers at `address`, or nothing.
async fn ask_page_for_port(address: SocketAddr) -> Option<u16> {
    let asked = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(PAGE_REQUEST).await?;
        let mut answer = Vec::new();
        stream.take(MAX_PAGE_BYTES).read_to_end(&mut answer).await?;
        std::io::Result::Ok(answer)
    };
    let answer = timeout(PAGE_TIMEOUT, asked).await.ok()?.ok()?;

    let answer = String::from_utf8_lossy(&answer);
    let mut headers = answer.lines().filter_map(|line| line.split_once(": "));
    let (_, port) = headers.find(|(name, _)| *name == PORT_HEADER)?;
    port.parse().ok()
}

/// Opens HTTP/2 on `stream`. All calls fail once `stream` breaks.
async fn http<S>(
    name: &HostPort,
    stream: S,
    traffic: Traffic,
) -> Result<tonic::transport::Channel, ConnectError>
where
    S: AsyncRead + AsyncWrite + Send + Unpin + 'static,
{
    let mut once = Some(TokioIo::new(stream));
    let broken = || std::io::Error::from(std::io::ErrorKind::NotConnected);
    let connector = service_fn(move |_: Uri| std::future::ready(once.take().ok_or_else(broken)));

    let endpoint = Endpoint::from_shared(format!("http://{}", name.as_str())).map_err(ConnectError::Http)?;
    let endpoint = match traffic {
        Traffic::Messages => endpoint
            .http2_keep_alive_interval(KEEP_ALIVE.0)
            .keep_alive_timeout(KEEP_ALIVE.1)
            .keep_alive_while_idle(true),
        Traffic::Transfer => endpoint
            .initial_stream_window_size(TRANSFER_WINDOW_BYTES)
            .initial_connection_window_size(TRANSFER_WINDOW_BYTES)
            .max_frame_size(TRANSFER_FRAME_BYTES),
    };

    endpoint
        .connect_with_connector(connector)
        .await
        .map_err(ConnectError::Http)
}

#[derive(Clone, Debug)]
pub struct Authorize {
    credential: Option<AsciiMetadataValue>,
    /// The probe of the output folder, if that has named the coordinator.
    run: Option<AsciiMetadataValue>,
}

impl Interceptor for Authorize {
    fn call(&mut self, mut request: Request<()>) -> Result<Request<()>, Status> {
        if let Some(credential) = &self.credential {
            request.metadata_mut().insert("authorization", credential.clone());
        }
        if let Some(run) = &self.run {
            request.metadata_mut().insert(RUN_HEADER, run.clone());
        }
        Ok(request)
    }
}

// Resolves the coordinator's name, and remembers the answer, so that a run outlasts its name server.

/// How long a name that was looked up before waits for a newer answer. Well below the time in which a daemon must
/// reconnect.
const REFRESH_TIMEOUT: Duration = Duration::from_millis(500);

/// Clones share what they remember.
#[derive(Clone, Debug, Default)]
struct Resolver {
    /// The last addresses of each name; none if all its look-ups have failed.
    known: Arc<Mutex<BTreeMap<String, Vec<SocketAddr>>>>,
}

impl Resolver {
    /// Returns the addresses of `host:port`.
    async fn resolve(&self, name: &str) -> io::Result<Vec<SocketAddr>> {
        let owned = name.to_owned();
        let lookup = async { Ok(tokio::net::lookup_host(owned).await?.collect()) };
        self.resolve_by(name, lookup).await
    }

    async fn resolve_by(
        &self,
        name: &str,
        lookup: impl Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    ) -> io::Result<Vec<SocketAddr>> {
        let before = self.known.lock().get(name).cloned();

        // A task, so that a late answer still serves the next connection.
        let known = Arc::clone(&self.known);
        let name = name.to_owned();
        let task = tokio::spawn(async move {
            let found = lookup.await;
            let mut known = known.lock();
            let addresses = known.entry(name).or_default();
            if let Ok(found) = &found {
                addresses.clone_from(found);
            }
            found
        });

        let Some(before) = before else {
            return task.await?;
        };
        let found = match tokio::time::timeout(REFRESH_TIMEOUT, task).await {
            Ok(joined) => joined?,
            Err(_) => Err(io::Error::other("the DNS server does not answer")),
        };
        match found {
            Err(_) if !before.is_empty() => Ok(before),
            found => found,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::{pending, ready};

    use super::*;

    #[tokio::test]
    async fn the_last_answer_serves_while_the_name_server_is_silent_or_fails() {
        let resolver = Resolver::default();
        let at = |host: u8| vec![SocketAddr::from(([10, 0, 0, host], 7117))];
        let failure = || ready(Err(io::Error::other("no such name")));

        assert!(resolver.resolve_by("a:7117", failure()).await.is_err());
        for host in [1, 2] {
            let found = resolver.resolve_by("a:7117", ready(Ok(at(host)))).await;
            assert_eq!(found.unwrap(), at(host));
        }
        assert_eq!(resolver.resolve_by("a:7117", failure()).await.unwrap(), at(2));
        assert_eq!(resolver.resolve_by("a:7117", pending()).await.unwrap(), at(2));
    }
}

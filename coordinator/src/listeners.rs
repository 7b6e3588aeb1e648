//! Sockets of the coordinator: gRPC for daemons and operators, HTTP for the page and `/metrics`.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context;
use m2t_common::{UsageError, usage};
use tokio::net::TcpListener;

use crate::args::{Args, PageAddress};

/// Port of the coordinator, which `m2t` uses by default.
const USUAL_PORT: u16 = 7117;

#[derive(Debug)]
pub struct Listeners {
    pub grpc: TcpListener,
    /// `None` if the page is switched off, or no port is free for it.
    pub page: Option<TcpListener>,
}

impl Listeners {
    /// Binds the requested sockets. Fails with [`UsageError`] if an address is not available.
    pub async fn bind(args: &Args) -> anyhow::Result<Self> {
        let grpc = match args.listen {
            Some(address) => bind("--listen", address).await?,
            None if args.all_interfaces => on_some_port(Ipv4Addr::UNSPECIFIED, USUAL_PORT).await?,
            // Without access control, only somebody who asks for it opens the run to the network.
            None if args.insecure || args.loopback => on_some_port(Ipv4Addr::LOCALHOST, USUAL_PORT).await?,
            None => on_some_port(Ipv4Addr::UNSPECIFIED, USUAL_PORT).await?,
        };

        let address = grpc
            .local_addr()
            .context("could not read the listening address")?;
        let page = match args.http {
            Some(PageAddress::Off) => None,
            Some(PageAddress::At(address)) => Some(bind("--http", address).await?),
            None => page_listener(address).await,
        };

        Ok(Self { grpc, page })
    }
}

/// Takes a free port if another program has the preferred one.
async fn on_some_port(ip: Ipv4Addr, preferred: u16) -> Result<TcpListener, UsageError> {
    let address = SocketAddr::from((ip, preferred));
    match TcpListener::bind(address).await {
        Ok(listener) => return Ok(listener),
        Err(error) => tracing::debug!("could not listen on {address}: {error}; choosing a free port"),
    }
    bind("--listen", (ip, 0).into()).await
}

async fn bind(flag: &str, address: SocketAddr) -> Result<TcpListener, UsageError> {
    let bound = TcpListener::bind(address).await;
    bound.map_err(|e| usage!("could not listen on {address}: {e}; choose another address with {flag}"))
}

/// Listens on loopback, preferably on the port after gRPC's. Only logs a failure, as the page is optional.
async fn page_listener(grpc: SocketAddr) -> Option<TcpListener> {
    let listener = on_some_port(Ipv4Addr::LOCALHOST, grpc.port().wrapping_add(1)).await;
    let listener = listener.inspect_err(|error| tracing::debug!("{error}")).ok();
    if listener.is_none() {
        tracing::warn!(
            "the page is not served: no port of 127.0.0.1 is free; choose another address with m2t-coordinator --http"
        );
    }
    listener
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_address_and_off_are_read_and_nothing_else() {
        assert_eq!("off".parse(), Ok(PageAddress::Off));
        for good in ["127.0.0.1:7118", "[::1]:80"] {
            assert_eq!(good.parse(), Ok(PageAddress::At(good.parse().unwrap())));
        }
        let refusal = "here".parse::<PageAddress>().unwrap_err();
        assert!(refusal.contains("or `off`"), "{refusal}");
    }

    #[tokio::test]
    async fn the_page_lies_beside_grpc_and_gives_way_where_that_port_is_taken() {
        let grpc = TcpListener::bind("127.0.0.1:0")
            .await
            .unwrap()
            .local_addr()
            .unwrap();
        let taken = page_listener(grpc).await.unwrap();
        let other = page_listener(grpc).await.unwrap();
        assert!(taken.local_addr().unwrap().ip().is_loopback());
        assert_ne!(taken.local_addr().unwrap(), other.local_addr().unwrap());
    }
}

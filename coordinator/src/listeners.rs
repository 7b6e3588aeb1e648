//! Sockets of the coordinator: gRPC for daemons and operators, HTTP for the page and `/metrics`.

use std::net::{Ipv4Addr, SocketAddr};

use anyhow::Context;
use m2t_common::{UsageError, usage};
use m2t_system::{address_of_route, host_name, interface_addresses, listen_on_both_families};
use tokio::net::TcpListener;

use crate::args::{Args, PageAddress};

/// Port of the coordinator, which `m2t` uses by default.
const USUAL_PORT: u16 = 7117;
/// Addresses that are published besides that of the default route. Each that drops packets delays a worker by a second.
const MAX_OTHER_ADDRESSES: usize = 8;

#[derive(Debug)]
pub struct Listeners {
    pub grpc: TcpListener,
    /// The address of `grpc` as it is printed. Unlike that of the socket, it is 0.0.0.0 for both families.
    pub address: SocketAddr,
    /// `None` if the page is switched off, or no port is free for it.
    pub page: Option<TcpListener>,
}

impl Listeners {
    /// Binds the requested sockets. Fails with [`UsageError`] if an address is not available.
    pub async fn bind(args: &Args) -> anyhow::Result<Self> {
        // Without access control, only somebody who asks for it opens the run to the network.
        let is_private = (args.insecure || args.loopback) && !args.all_interfaces;
        let usual = if is_private {
            Ipv4Addr::LOCALHOST
        } else {
            Ipv4Addr::UNSPECIFIED
        };
        let mut address = args.listen.unwrap_or((usual, USUAL_PORT).into());

        let grpc = match args.listen {
            Some(address) => bind_given("--listen", address, args).await?,
            None if let Some(listener) = on_both_families(args, address) => listener,
            None if let Some(listener) = on_both_families(args, (usual, 0).into()) => listener,
            None => on_some_port(usual, USUAL_PORT).await?,
        };
        let bound = grpc
            .local_addr()
            .context("could not read the listening address")?;
        address.set_port(bound.port());

        let page = match args.http {
            Some(PageAddress::Off) => None,
            Some(PageAddress::At(address)) => Some(bind_given("--http", address, args).await?),
            None => page_listener(address).await,
        };

        Ok(Self { grpc, address, page })
    }

    /// Returns the coordinator's addresses as `host:port`, in the order in which others should try them.
    pub(crate) fn addresses(&self) -> Vec<String> {
        if !self.address.ip().is_unspecified() {
            return vec![self.address.to_string()];
        }

        let has_ipv6 = self.grpc.local_addr().is_ok_and(|bound| bound.is_ipv6());
        let route = address_of_route();
        let mut others = interface_addresses();
        others.retain(|own| own.is_running && !own.address.is_loopback() && Some(own.address) != route);
        others.retain(|own| own.address.is_ipv4() || has_ipv6);

        // Names of cloned machines may resolve to the machine that asks, so the route's address comes first.
        let with_port = |ip| SocketAddr::new(ip, self.address.port()).to_string();
        let mut addresses = Vec::from_iter(route.map(with_port));
        addresses.push(reachable(self.address));
        addresses.extend(
            others
                .iter()
                .take(MAX_OTHER_ADDRESSES)
                .map(|own| with_port(own.address)),
        );
        addresses
    }
}

/// Returns the address as other machines can use it: this host's name replaces an unspecified address.
pub(crate) fn reachable(address: SocketAddr) -> String {
    if !address.ip().is_unspecified() {
        return address.to_string();
    }
    format!("{}:{}", host_name(), address.port())
}

/// Listens where an option asks. On a machine without IPv4, 0.0.0.0 stands for all addresses of IPv6 too.
async fn bind_given(flag: &str, address: SocketAddr, args: &Args) -> Result<TcpListener, UsageError> {
    let mut own = interface_addresses();
    own.retain(|own| own.is_running && !own.address.is_loopback());
    let has_only_ipv6 = !own.is_empty() && own.iter().all(|own| own.address.is_ipv6());

    if has_only_ipv6 && let Some(listener) = on_both_families(args, address) {
        return Ok(listener);
    }
    bind(flag, address).await
}

/// Listens on IPv6 as well, if `address` is 0.0.0.0. Never does without access control, because a firewall may only guard IPv4.
fn on_both_families(args: &Args, address: SocketAddr) -> Option<TcpListener> {
    if args.insecure || address.ip() != Ipv4Addr::UNSPECIFIED {
        return None;
    }

    let listener = listen_on_both_families(address.port());
    listener.and_then(TcpListener::from_std).ok()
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

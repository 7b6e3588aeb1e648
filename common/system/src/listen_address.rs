//! Addresses of this machine: to listen on, as users type them, and for other machines.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, ToSocketAddrs, UdpSocket};
use std::sync::Once;

use rustix::net::{AddressFamily, SocketFlags, SocketType, sockopt};

/// Connections that may wait to be accepted. The kernel lowers it to its own limit.
const BACKLOG: i32 = 4096;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InterfaceAddress {
    pub interface: String,
    pub address: IpAddr,
    /// Whether the interface has a carrier. A bridge without containers has none.
    pub is_running: bool,
}

/// Parses HOST:PORT, where HOST is an address or a name of this machine. IPv4 addresses of a name come first,
/// because clients use them by default. If other machines [cannot reach](means_loopback_here) what the name means
/// here, it stands for all addresses.
pub fn listen_address(typed: &str) -> Result<SocketAddr, String> {
    let refuse = |cause: &str| format!("{cause}; write HOST:PORT, for example 10.0.0.1:7117 or node-1:7117");
    let found = typed.to_socket_addrs().map_err(|e| refuse(&e.to_string()))?;
    let first = found.min_by_key(SocketAddr::is_ipv6);
    let mut address = first.ok_or_else(|| refuse("the name has no address"))?;

    let host = typed.rsplit_once(':').map_or(typed, |(host, _)| host);
    if means_loopback_here(host, address.ip()) {
        address.set_ip(unspecified(address));
    }
    Ok(address)
}

/// Whether `host`, which resolves to `found`, is this machine's name in the network. Many systems map it to
/// 127.0.1.1, which means another machine elsewhere.
pub fn means_loopback_here(host: &str, found: IpAddr) -> bool {
    found.is_loopback() && is_name_of(host, &host_name())
}

/// Whether `host` names the machine `own`. Either may be fully qualified.
fn is_name_of(host: &str, own: &str) -> bool {
    let first = |name: &str| name.split('.').next().unwrap_or_default().to_ascii_lowercase();
    first(host) == first(own) && first(host) != "localhost"
}

/// Returns the addresses of this machine, IPv4 first. Leaves out the link-local ones of IPv6, which mean nothing without
/// their interface.
pub fn interface_addresses() -> Vec<InterfaceAddress> {
    static WARNING: Once = Once::new();
    let interfaces = if_addrs::get_if_addrs().unwrap_or_else(|error| {
        WARNING.call_once(|| {
            tracing::warn!(
                "cannot list the network interfaces: {error}; a service needs AF_NETLINK for that"
            );
        });
        Vec::new()
    });

    let mut all = Vec::new();
    for interface in interfaces {
        let address = interface.ip();
        if !matches!(address, IpAddr::V6(address) if address.is_unicast_link_local()) {
            all.push(InterfaceAddress {
                is_running: interface.is_oper_up(),
                interface: interface.name,
                address,
            });
        }
    }

    all.sort_by_key(|own| own.address.is_ipv6());
    all
}

/// Returns a non-blocking listener on all addresses of IPv4, and of IPv6 if the kernel has that.
pub fn listen_on_both_families(port: u16) -> io::Result<TcpListener> {
    let flags = SocketFlags::CLOEXEC | SocketFlags::NONBLOCK;
    let Ok(socket) = rustix::net::socket_with(AddressFamily::INET6, SocketType::STREAM, flags, None) else {
        let listener = TcpListener::bind((Ipv4Addr::UNSPECIFIED, port))?;
        listener.set_nonblocking(true)?;
        return Ok(listener);
    };

    sockopt::set_ipv6_v6only(&socket, false)?;
    sockopt::set_socket_reuseaddr(&socket, true)?;
    rustix::net::bind(&socket, &SocketAddr::from((Ipv6Addr::UNSPECIFIED, port)))?;
    rustix::net::listen(&socket, BACKLOG)?;
    Ok(socket.into())
}

/// Returns this machine's address on its default route.
pub fn address_of_route() -> Option<IpAddr> {
    // An address for documentation, which no network uses.
    local_address_to(([192, 0, 2, 1], 9).into()).ok()
}

/// Returns the local address from which `address` is reached. Connecting a UDP socket sends nothing; the kernel
/// only chooses the route.
pub fn local_address_to(address: SocketAddr) -> io::Result<IpAddr> {
    let socket = UdpSocket::bind((unspecified(address), 0))?;
    socket.connect(address)?;
    Ok(socket.local_addr()?.ip())
}

/// Returns the address that stands for all of the same family.
fn unspecified(address: SocketAddr) -> IpAddr {
    match address {
        SocketAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        SocketAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

pub fn host_name() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_and_names_are_accepted_with_their_port() {
        for (typed, expected) in [("127.0.0.1:7117", 7117), ("[::1]:80", 80), ("localhost:0", 0)] {
            let address = listen_address(typed).unwrap();
            assert!(
                address.port() == expected && address.ip().is_loopback(),
                "{typed}"
            );
        }
        for typed in ["", "here", "localhost", "127.0.0.1:70000"] {
            assert!(
                listen_address(typed).unwrap_err().contains("write HOST:PORT"),
                "{typed}"
            );
        }
    }

    #[test]
    fn only_a_machines_own_name_is_more_than_loopback() {
        for (host, own, expected) in [
            ("node-1", "node-1", true),
            ("Node-1.cluster", "node-1", true),
            ("node-1", "node-1.cluster", true),
            ("node-2", "node-1", false),
            ("localhost", "localhost", false),
            ("ip6-loopback", "node-1", false),
            ("127.1", "node-1", false),
        ] {
            assert_eq!(is_name_of(host, own), expected, "{host} on {own}");
        }
    }
}

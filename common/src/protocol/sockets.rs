//! The ports on which a machine listens for its peers, and the ways in which a connection fails.

use std::io::ErrorKind;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// TCP ports from `first` to `last`. Without a range, the system chooses a port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{first}-{last}")]
pub struct PortRange {
    first: u16,
    last: u16,
}

/// Why a connection to another machine failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, derive_more::Display)]
pub enum ConnectionFailure {
    #[display("the connection is refused, so nothing listens there, or a firewall rejects the port")]
    Refused,
    #[display("there is no answer, so a firewall drops the port, or the network is down")]
    Silent,
    #[display("there is no route, so the address is on another network, or a firewall rejects the port")]
    NoRoute,
    #[display("the connection opens but carries no large packets, so the MTU of an interface is too high")]
    Stalled,
    #[display("another machine answers, so two machines have this address")]
    OtherMachine,
    #[display("the connection fails")]
    Unknown,
}

impl PortRange {
    /// Returns the ports in ascending order.
    pub fn ports(self) -> impl DoubleEndedIterator<Item = u16> + ExactSizeIterator + Clone {
        self.first..=self.last
    }
}

impl FromStr for PortRange {
    type Err = String;

    fn from_str(typed: &str) -> Result<Self, String> {
        let (first, last) = typed.split_once('-').unwrap_or((typed, typed));
        match (first.parse(), last.parse()) {
            (Ok(first @ 1..), Ok(last)) if first <= last => Ok(Self { first, last }),
            _ => Err("write FIRST-LAST, with ports from 1 to 65535, for example 7117-7199".to_owned()),
        }
    }
}

impl ConnectionFailure {
    /// Classifies an error of connect(2).
    pub fn of(error: ErrorKind) -> Self {
        match error {
            ErrorKind::ConnectionRefused | ErrorKind::ConnectionReset => Self::Refused,
            ErrorKind::TimedOut => Self::Silent,
            ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable | ErrorKind::PermissionDenied => {
                Self::NoRoute
            }
            _ => Self::Unknown,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_range_includes_both_ends() {
        let range: PortRange = "65533-65535".parse().unwrap();
        assert_eq!(Vec::from_iter(range.ports()), [65533, 65534, 65535]);
        assert_eq!(range.to_string(), "65533-65535");

        for bad in ["", "-", "0-9", "9-8", "1-65536", "1:9", "a-b", "1-2-3"] {
            assert!(bad.parse::<PortRange>().is_err(), "{bad}");
        }
    }
}

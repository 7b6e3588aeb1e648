//! A cable between two machines, past the switch. The kernel carries its packets, so it is fast, and it can count and limit them.

use std::process::Command;

use anyhow::{Context, Result, ensure};

use super::{Machine, ip};

const INTERFACE: &str = "wire";

/// It lasts as long as its machines.
pub struct Wire {
    namespaces: [String; 2],
}

impl Wire {
    pub(super) fn between(ends: [&Machine; 2]) -> Result<Self> {
        let namespaces = ends.map(|end| end.namespace.clone());
        let [one, other] = &namespaces;
        let pair = format!("-n {one} link add {INTERFACE} type veth peer name {INTERFACE} netns {other}");
        ip(&Vec::from_iter(pair.split(' ')))?;

        for (own, peer) in [(ends[0], ends[1]), (ends[1], ends[0])] {
            ip(&["-n", &own.namespace, "link", "set", INTERFACE, "up"])?;
            let route = format!("-n {} route add {} dev {INTERFACE}", own.namespace, peer.address);
            ip(&Vec::from_iter(route.split(' ')))?;
        }
        Ok(Self { namespaces })
    }

    /// Limits each direction.
    pub fn limit(&self, megabits: u32) -> Result<()> {
        for namespace in &self.namespaces {
            let words = format!(
                "netns exec {namespace} tc qdisc replace dev {INTERFACE} root tbf rate {megabits}mbit burst 256kb latency 100ms"
            );
            ip(&Vec::from_iter(words.split(' ')))?;
        }
        Ok(())
    }

    /// Returns what each machine has sent, with one header for up to 64 kB.
    pub fn bytes_sent(&self) -> Result<[u64; 2]> {
        let [one, other] = &self.namespaces;
        Ok([sent_by(one)?, sent_by(other)?])
    }
}

fn sent_by(namespace: &str) -> Result<u64> {
    let shown = Command::new("ip")
        .args(["-n", namespace, "-json", "-stats", "link", "show", INTERFACE])
        .output()?;
    ensure!(shown.status.success(), "`ip` cannot show the wire of {namespace}");

    let links: serde_json::Value = serde_json::from_slice(&shown.stdout)?;
    links[0]["stats64"]["tx"]["bytes"]
        .as_u64()
        .context("`ip` shows no counter")
}

//! Machines made of network namespaces. Tests can cut, slow down and restore their network.
//!
//! Many kernels lack `tc netem`. Therefore each namespace has one TUN device, and a thread of the test reads
//! its other end ([`switch`]) and drops, delays or delivers the packets. The namespaces have no other
//! connection, so parallel tests can use the same addresses.

mod switch;
mod wire;

use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::process::Command;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use rustix::process::{Pid, Signal, kill_process, test_kill_process};
use rustix::thread::{LinkNameSpaceType, move_into_link_name_space};
use tun_rs::DeviceBuilder;

use super::PATIENCE;
use switch::{Cut, Switch};
pub use wire::Wire;

/// First bytes of all addresses. The last byte is 1 for the coordinator, and 2 or more for the machines.
const SUBNET: [u8; 3] = [10, 77, 0];
/// Prefix of all namespaces. The process id of the test follows, so that leftovers can be recognized.
const PREFIX: &str = "m2t-test-";
const LOOK_EVERY: Duration = Duration::from_millis(5);
/// The coordinator's port of the switch. Machine `i` has port `i + 1`.
const COORDINATOR: usize = 0;

/// Machines on a network. Dropping it kills all processes on them.
pub struct Network {
    // Must be dropped before the machines, because it owns the TUN devices in their namespaces.
    switch: Switch,
    coordinator: Machine,
    machines: Vec<Machine>,
}

pub struct Machine {
    name: String,
    namespace: String,
    interface: String,
    address: IpAddr,
}

impl Network {
    /// Creates the machines `m0`, `m1`, … and one for the coordinator. If namespaces cannot be created, the
    /// test is skipped.
    pub fn new(n: usize) -> Option<Self> {
        match Self::make(n) {
            Ok(network) => Some(network),
            Err(error) => {
                crate::skip(format_args!("cannot create network namespaces: {error:#}"));
                None
            }
        }
    }

    fn make(n: usize) -> anyhow::Result<Self> {
        static NETWORKS: AtomicU32 = AtomicU32::new(0);
        remove_leftovers()?;
        let network = NETWORKS.fetch_add(1, Ordering::Relaxed);
        let names = std::iter::once("c".to_owned()).chain((0..n).map(|i| format!("m{i}")));
        let mut machines = Vec::new();
        let mut devices = Vec::new();
        for (port, name) in names.enumerate() {
            let numbers = format!("{}-{network}", std::process::id());
            let machine = Machine {
                namespace: format!("{PREFIX}{numbers}-{name}"),
                interface: format!("t{}n{network}p{port}", std::process::id()),
                address: address_of(port),
                name,
            };
            ip(&["netns", "add", &machine.namespace])?;
            // Created here and then moved, so that the test keeps its other end.
            devices.push(
                DeviceBuilder::new()
                    .name(&machine.interface)
                    .inherit_enable_state()
                    .build_sync()
                    .context("cannot create a TUN device")?,
            );
            machine.plug_in()?;
            machines.push(machine);
        }
        let coordinator = machines.remove(COORDINATOR);
        Ok(Self {
            switch: Switch::new(devices)?,
            coordinator,
            machines,
        })
    }

    pub fn coordinator(&self) -> &Machine {
        &self.coordinator
    }

    pub fn machine(&self, i: usize) -> &Machine {
        &self.machines[i]
    }

    pub fn machine_called(&self, name: &str) -> Option<&Machine> {
        self.machines.iter().find(|machine| machine.name == name)
    }

    /// Connects two machines directly. No cut, delay or loss applies between them from now on.
    pub fn wire(&self, machines: [usize; 2]) -> anyhow::Result<Wire> {
        Wire::between(machines.map(|i| self.machine(i)))
    }

    /// Drops all packets from and to machine `i`, without closing any connection.
    pub fn cut(&self, i: usize) {
        self.switch.cut(i + 1, Cut::Both);
    }

    /// Drops all packets from machine `i`, but delivers those sent to it.
    pub fn cut_one_way(&self, i: usize) {
        self.switch.cut(i + 1, Cut::Outgoing);
    }

    /// Drops all packets between machine `i` and the others. It keeps its connection to the coordinator.
    pub fn cut_from_peers(&self, i: usize) {
        self.switch.cut(i + 1, Cut::Peers);
    }

    /// Restores the connection of machine `i`.
    pub fn heal(&self, i: usize) {
        self.switch.cut(i + 1, Cut::Open);
    }

    pub fn delay(&self, one_way: Duration) {
        self.switch.delay(one_way);
    }

    pub fn loss(&self, percent: f64) {
        self.switch.loss(percent / 100.0);
    }

    /// Drops all packets above this size without a message, like a link whose MTU nobody knows.
    pub fn largest_packet(&self, n_bytes: usize) {
        self.switch.largest_packet(n_bytes);
    }

    /// Kills all processes of machine `i` without closing any connection. Afterwards, [`Network::heal`]
    /// reconnects the empty machine.
    pub fn kill_all(&self, i: usize) {
        // Cut first, because the kernel closes the connections of a killed process.
        self.cut(i);
        self.machines[i].kill_all();
    }
}

impl Machine {
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Names the interface that has its address.
    pub fn interface(&self) -> &str {
        &self.interface
    }

    pub fn address(&self) -> IpAddr {
        self.address
    }

    /// Returns a command that runs `command` on this machine. `ip` replaces itself with the program, so
    /// signals reach the program directly.
    pub fn wrap(&self, command: &Command) -> Command {
        let mut wrapped = Command::new("ip");
        wrapped
            .args(["netns", "exec", &self.namespace])
            .arg(command.get_program())
            .args(command.get_args());
        for (key, value) in command.get_envs() {
            match value {
                Some(value) => wrapped.env(key, value),
                None => wrapped.env_remove(key),
            };
        }
        if let Some(folder) = command.get_current_dir() {
            wrapped.current_dir(folder);
        }
        wrapped
    }

    /// Does `work` on a thread in this machine's network. A socket that it opens stays there.
    pub fn inside<T: Send>(&self, work: impl FnOnce() -> T + Send) -> T {
        let namespace =
            std::fs::File::open(format!("/run/netns/{}", self.namespace)).expect("the namespace exists");
        let enter = || {
            let network = Some(LinkNameSpaceType::Network);
            move_into_link_name_space(namespace.as_fd(), network)
                .expect("whoever made a namespace may enter it");
            work()
        };
        std::thread::scope(|scope| scope.spawn(enter).join().expect("the work does not panic"))
    }

    fn plug_in(&self) -> anyhow::Result<()> {
        let device = self.interface();
        let address = format!("{}/24", self.address);
        let inside = ["-n", &self.namespace];
        ip(&["link", "set", "dev", device, "netns", &self.namespace])?;
        ip(&[&inside[..], &["addr", "add", &address, "dev", device]].concat())?;
        let mtu = switch::MTU.to_string();
        ip(&[&inside[..], &["link", "set", "dev", device, "mtu", &mtu, "up"]].concat())?;
        ip(&[&inside[..], &["link", "set", "dev", "lo", "up"]].concat())
    }

    fn kill_all(&self) {
        kill_all_in(&self.namespace);
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        remove(&self.namespace);
    }
}

fn address_of(port: usize) -> IpAddr {
    let [a, b, c] = SUBNET;
    let last = u8::try_from(port + 1).expect("a test has fewer than 255 machines");
    Ipv4Addr::new(a, b, c, last).into()
}

fn kill_all_in(namespace: &str) {
    let deadline = Instant::now() + PATIENCE;
    loop {
        let pids = pids_in(namespace);
        if pids.is_empty() {
            return;
        }
        for pid in pids {
            let _ = kill_process(pid, Signal::KILL);
        }
        if Instant::now() >= deadline {
            eprintln!("the processes in the namespace {namespace} did not exit");
            return;
        }
        std::thread::sleep(LOOK_EVERY);
    }
}

fn pids_in(namespace: &str) -> Vec<Pid> {
    let output = Command::new("ip").args(["netns", "pids", namespace]).output();
    let said = output.map(|output| output.stdout).unwrap_or_default();
    String::from_utf8_lossy(&said)
        .split_whitespace()
        .filter_map(|pid| Pid::from_raw(pid.parse().ok()?))
        .collect()
}

fn remove(namespace: &str) {
    kill_all_in(namespace);
    // The namespace may be gone already. If removing it fails, the next test removes it.
    let _ = ip(&["netns", "del", namespace]);
}

fn remove_leftovers() -> anyhow::Result<()> {
    let output = Command::new("ip")
        .args(["netns", "list"])
        .output()
        .context("cannot run `ip`; install iproute2")?;
    for line in String::from_utf8_lossy(&output.stdout).lines() {
        let namespace = line.split_whitespace().next().unwrap_or_default();
        let owner = namespace
            .strip_prefix(PREFIX)
            .and_then(|rest| rest.split('-').next()?.parse().ok())
            .and_then(Pid::from_raw);
        if owner.is_some_and(|owner| test_kill_process(owner).is_err()) {
            remove(namespace);
        }
    }
    Ok(())
}

fn ip(arguments: &[&str]) -> anyhow::Result<()> {
    let output = Command::new("ip")
        .args(arguments)
        .output()
        .context("cannot run `ip`; install iproute2")?;
    ensure!(
        output.status.success(),
        "`ip {}` failed: {}",
        arguments.join(" "),
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(())
}

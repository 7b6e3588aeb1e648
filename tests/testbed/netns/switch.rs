//! The switch between the machines: one thread that reads every packet and drops, delays or delivers it.
//!
//! Losses come from a fixed seed, but are not repeatable, because the order of packets varies.

use std::collections::BTreeMap;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use tun_rs::SyncDevice;

use super::COORDINATOR;

/// Large, so that a gradient needs few packets.
pub(super) const MTU: u16 = 9000;
/// Position of the last byte of the destination address in an IPv4 packet.
const LAST_OF_RECEIVER: usize = 19;

/// What the switch does with a machine's packets.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Cut {
    Open,
    /// Drops the packets that the machine sends, and delivers those sent to it.
    Outgoing,
    /// Drops the packets between the machine and the others, but not those of the coordinator.
    Peers,
    Both,
}

struct Rules {
    cuts: Vec<Cut>,
    delay: Duration,
    /// Share of packets to drop, 0 to 1.
    loss: f64,
    /// Size in bytes above which packets vanish.
    largest: usize,
}

/// The running switch. Port `i` belongs to the machine whose address ends with `i + 1`.
pub(super) struct Switch {
    rules: Arc<Mutex<Rules>>,
    stop: UnixStream,
    thread: Option<JoinHandle<()>>,
}

impl Switch {
    pub(super) fn new(devices: Vec<SyncDevice>) -> std::io::Result<Self> {
        for device in &devices {
            device.set_nonblocking(true)?;
        }
        let rules = Arc::new(Mutex::new(Rules {
            cuts: vec![Cut::Open; devices.len()],
            delay: Duration::ZERO,
            loss: 0.0,
            largest: usize::from(MTU),
        }));
        let (stop, stopped) = UnixStream::pair()?;
        let wires = Wires {
            devices,
            rules: Arc::clone(&rules),
            under_way: BTreeMap::new(),
            n_packets: 0,
            chance: blake3::Hasher::new().finalize_xof(),
        };
        let thread = std::thread::spawn(move || wires.run(&stopped));
        Ok(Self {
            rules,
            stop,
            thread: Some(thread),
        })
    }

    pub(super) fn cut(&self, port: usize, cut: Cut) {
        self.rules().cuts[port] = cut;
    }

    pub(super) fn delay(&self, one_way: Duration) {
        self.rules().delay = one_way;
    }

    pub(super) fn loss(&self, share: f64) {
        self.rules().loss = share;
    }

    pub(super) fn largest_packet(&self, n_bytes: usize) {
        self.rules().largest = n_bytes;
    }

    fn rules(&self) -> MutexGuard<'_, Rules> {
        self.rules.lock().expect("the switch does not panic")
    }
}

impl Drop for Switch {
    fn drop(&mut self) {
        // The thread sees the closed socket, ends and drops the devices.
        let _ = self.stop.shutdown(Shutdown::Both);
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

/// Time of delivery, and the packet's number, which keeps the order of packets due at the same time.
type Due = (Instant, u64);

struct Wires {
    devices: Vec<SyncDevice>,
    rules: Arc<Mutex<Rules>>,
    under_way: BTreeMap<Due, (usize, Vec<u8>)>,
    n_packets: u64,
    chance: blake3::OutputReader,
}

impl Wires {
    fn run(mut self, stopped: &UnixStream) {
        let mut buffer = vec![0; usize::from(u16::MAX)];
        loop {
            let wait = self
                .under_way
                .first_key_value()
                .map(|(due, _)| due.0.saturating_duration_since(Instant::now()));
            let timeout =
                wait.map(|wait| Timespec::try_from(wait).expect("a delay of a test is far below 2^63 s"));
            let mut polled = vec![PollFd::new(stopped, PollFlags::IN)];
            let readable = self
                .devices
                .iter()
                .map(|device| PollFd::new(device, PollFlags::IN));
            polled.extend(readable);
            // An interrupted poll has nothing to read.
            let _ = poll(&mut polled, timeout.as_ref());
            if !polled[0].revents().is_empty() {
                return;
            }
            let ready: Vec<usize> = (0..self.devices.len())
                .filter(|port| polled[port + 1].revents().contains(PollFlags::IN))
                .collect();
            for port in ready {
                self.read(port, &mut buffer);
            }
            self.deliver();
        }
    }

    fn read(&mut self, from: usize, buffer: &mut [u8]) {
        while let Ok(length) = self.devices[from].recv(buffer) {
            let packet = &buffer[..length];
            let Some(to) = self.receiver(packet) else { continue };
            let lot = self.draw();
            let rules = self.rules.lock().expect("the test does not panic with the rules");
            let due = Instant::now() + rules.delay;
            let is_between_machines = from != COORDINATOR && to != COORDINATOR;
            let is_cut = match (rules.cuts[from], rules.cuts[to]) {
                (Cut::Outgoing | Cut::Both, _) => true,
                (Cut::Peers, _) | (_, Cut::Peers) => is_between_machines,
                (Cut::Open, _) => false,
            };
            let is_lost = is_cut || lot < rules.loss || length > rules.largest;
            drop(rules);
            if !is_lost {
                self.n_packets += 1;
                self.under_way
                    .insert((due, self.n_packets), (to, packet.to_vec()));
            }
        }
    }

    /// Returns the destination port; `None` for other protocols, broadcasts and unknown addresses.
    fn receiver(&self, packet: &[u8]) -> Option<usize> {
        let is_ipv4 = packet.first()? >> 4 == 4;
        let port = usize::from(*packet.get(LAST_OF_RECEIVER)?).checked_sub(1)?;
        (is_ipv4 && port < self.devices.len()).then_some(port)
    }

    fn deliver(&mut self) {
        while let Some(first) = self.under_way.first_entry() {
            if first.key().0 > Instant::now() {
                return;
            }
            let (to, packet) = first.remove();
            let cut = self
                .rules
                .lock()
                .expect("the test does not panic with the rules")
                .cuts[to];
            if cut != Cut::Both {
                // A full or removed device loses the packet, as on any network.
                let _ = self.devices[to].send(&packet);
            }
        }
    }

    /// Returns a random number in [0, 1).
    fn draw(&mut self) -> f64 {
        let mut bytes = [0; 4];
        self.chance.fill(&mut bytes);
        f64::from(u32::from_le_bytes(bytes)) / (f64::from(u32::MAX) + 1.0)
    }
}

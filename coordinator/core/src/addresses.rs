//! What the coordinator's connections show about the addresses of machines.
//!
//! A daemon announces the address from which it connects. On the coordinator's own machine that is loopback or a guess,
//! so such a daemon is sent the address at which most other machines arrive. A daemon that arrives from another address
//! than it announces is behind NAT.

use std::collections::BTreeMap;
use std::net::IpAddr;

use m2t_common::MachineName;
use m2t_common::protocol::machine::{Hello, ToMachine};

use crate::input::{StreamEnds, StreamId};
use crate::machine::Machine;
use crate::{Core, Effect};

#[derive(Debug, Default)]
pub(crate) struct Addresses {
    ends: BTreeMap<StreamId, StreamEnds>,
}

impl StreamEnds {
    /// Whether the daemon runs on the coordinator's machine.
    fn is_local(self) -> bool {
        self.machine.is_loopback() || self.machine == self.coordinator
    }
}

impl Addresses {
    pub(crate) fn add(&mut self, stream: StreamId, ends: StreamEnds) {
        self.ends.insert(stream, ends);
    }

    pub(crate) fn remove(&mut self, stream: StreamId) {
        self.ends.remove(&stream);
    }

    /// Returns the address from which the machine arrives, if it does not know that address.
    pub(crate) fn translated(&self, machine: &Machine) -> Option<IpAddr> {
        let ends = self.of(machine)?;
        let Hello {
            address,
            is_address_chosen,
            ..
        } = machine.hello;
        (!is_address_chosen && !ends.is_local() && ends.machine != address).then_some(ends.machine)
    }

    fn of(&self, machine: &Machine) -> Option<StreamEnds> {
        self.ends.get(&machine.stream()?).copied()
    }

    /// Returns the coordinator's address at which most other machines arrive.
    fn most_used(&self) -> Option<IpAddr> {
        let mut n_streams: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for ends in self.ends.values().filter(|ends| !ends.is_local()) {
            *n_streams.entry(ends.coordinator).or_default() += 1;
        }
        let most = n_streams.into_iter().max_by_key(|(_, n)| *n);
        most.map(|(address, _)| address)
    }
}

impl Core {
    /// Corrects the daemons on the coordinator's machine. Their streams carry this before any assignment that includes
    /// the machine that has just arrived.
    pub(crate) fn share_address(&mut self) {
        let Some(address) = self.addresses.most_used() else {
            return;
        };

        for (&stream, _) in self.addresses.ends.iter().filter(|(_, ends)| ends.is_local()) {
            let machine = self
                .members
                .of_stream(stream)
                .and_then(|name| self.members.get(name));
            let is_wrong = |hello: &Hello| !hello.is_address_chosen && hello.address != address;
            if machine.is_some_and(|machine| is_wrong(&machine.hello)) {
                let message = ToMachine::ReachedAt { address };
                self.out.push(Effect::Send { stream, message });
            }
        }
    }

    pub(crate) fn machine_moved(&mut self, name: &MachineName, address: IpAddr) {
        self.members
            .update(name, |machine| machine.hello.address = address);
    }
}

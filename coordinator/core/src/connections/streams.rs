//! What is known of each open stream: its addresses, and the placement that its daemon has.
//!
//! A daemon announces the address from which it connects. On the coordinator's own machine that is loopback or a guess,
//! so such a daemon is sent the address at which most other machines arrive. A daemon that arrives from another address
//! than it announces is behind NAT.

use std::collections::BTreeMap;
use std::net::IpAddr;

use m2t_common::Generation;
use m2t_common::protocol::machine::Hello;

use crate::{StreamEnds, StreamId};

#[derive(Debug, Default)]
pub(crate) struct Streams {
    ends: BTreeMap<StreamId, StreamEnds>,
    /// The generation of the last placement on each stream whose daemon keeps it.
    placements: BTreeMap<StreamId, Option<Generation>>,
}

impl StreamEnds {
    /// Whether the daemon runs on the coordinator's machine.
    fn is_local(self) -> bool {
        self.machine.is_loopback() || self.machine == self.coordinator
    }
}

impl Streams {
    pub(crate) fn open(&mut self, stream: StreamId, ends: StreamEnds) {
        self.ends.insert(stream, ends);
    }

    pub(crate) fn keep_placements(&mut self, stream: StreamId) {
        self.placements.insert(stream, None);
    }

    pub(super) fn forget(&mut self, stream: StreamId) {
        self.ends.remove(&stream);
        self.placements.remove(&stream);
    }

    /// Returns whether the daemon lacks the placement of `generation`, which the caller then sends.
    pub(crate) fn needs_placement(&mut self, stream: StreamId, generation: Generation) -> bool {
        let kept = self.placements.get_mut(&stream);
        kept.and_then(|kept| kept.replace(generation)) != Some(generation)
    }

    /// Returns the address from which a daemon arrives, if it does not know that address.
    pub(crate) fn translated(&self, stream: StreamId, hello: &Hello) -> Option<IpAddr> {
        let ends = self.ends.get(&stream)?;
        (!hello.is_address_chosen && !ends.is_local() && ends.machine != hello.address)
            .then_some(ends.machine)
    }

    pub(crate) fn is_local(&self, stream: StreamId) -> bool {
        self.ends.get(&stream).is_some_and(|ends| ends.is_local())
    }

    /// Returns the coordinator's address at which most other machines arrive.
    pub(crate) fn most_used(&self) -> Option<IpAddr> {
        let mut n_streams: BTreeMap<IpAddr, usize> = BTreeMap::new();
        for ends in self.ends.values().filter(|ends| !ends.is_local()) {
            *n_streams.entry(ends.coordinator).or_default() += 1;
        }
        let most = n_streams.into_iter().max_by_key(|(_, n)| *n);
        most.map(|(address, _)| address)
    }
}

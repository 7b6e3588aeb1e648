//! Streams, admission and heartbeats, with the same rules for the survey and for the run. This part knows no recipe.
//!
//! Each machine has one running daemon. Another daemon process of the same name is admitted only after the
//! stream of the first has ended. The trainers of the first are gone by then, too.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::Duration;

use m2t_common::protocol::machine::Hello;
use m2t_common::{Generation, MachineName, Timestamp};

use crate::tally::Tally;
use crate::{JoinRefusal, LossCause, StreamEnds, StreamId};

#[derive(Debug, Default)]
pub(crate) struct Connections {
    /// Daemons of any other version are refused.
    version: String,
    /// The silence after which a machine is lost, and the time that it has to reconnect.
    timeout: Duration,
    pub(crate) streams: Streams,
    contacts: BTreeMap<MachineName, Contact>,
    by_stream: BTreeMap<StreamId, MachineName>,
    /// When each machine counts as lost.
    losses: Tally<Timestamp>,
}

/// The link to an admitted daemon.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Contact {
    instance: u64,
    /// `None` while it is expected to reconnect.
    pub(crate) stream: Option<StreamId>,
    pub(crate) last_heard: Timestamp,
    /// When it counts as lost, if nothing more is heard of it.
    pub(crate) lost_at: Timestamp,
}

impl Connections {
    pub(crate) fn new(version: String, timeout: Duration) -> Self {
        Self {
            version,
            timeout,
            ..Self::default()
        }
    }

    /// Checks whether a daemon may take part, as far as its `Hello` shows. Returns its contact if it was admitted before.
    pub(crate) fn check(&self, stream: StreamId, hello: &Hello) -> Result<Option<Contact>, JoinRefusal> {
        let name = &hello.machine;
        JoinRefusal::check(hello, &self.version)?;

        if let Some(owner) = self.by_stream.get(&stream).filter(|owner| *owner != name) {
            return Err(JoinRefusal::StreamTaken { name: owner.clone() });
        }
        match self.contact(name) {
            Some(known) if known.instance == hello.instance => Ok(Some(known)),
            Some(other) if other.stream.is_some() => Err(JoinRefusal::NameTaken { name: name.clone() }),
            _ => Ok(None),
        }
    }

    /// Admits a daemon that has passed the check.
    pub(crate) fn admit(&mut self, stream: StreamId, hello: &Hello, now: Timestamp) {
        self.remove(&hello.machine);

        let contact = Contact {
            instance: hello.instance,
            stream: Some(stream),
            last_heard: now,
            lost_at: now.after(self.timeout),
        };
        self.losses.add(contact.lost_at);
        self.by_stream.insert(stream, hello.machine.clone());
        self.contacts.insert(hello.machine.clone(), contact);
    }

    /// Records that a message came on a stream, and returns its machine.
    pub(crate) fn hear(&mut self, stream: StreamId, now: Timestamp) -> Option<MachineName> {
        let name = self.by_stream.get(&stream)?.clone();
        self.postpone_loss(&name, now)?.last_heard = now;
        Some(name)
    }

    /// Records that a stream has ended, and returns its machine.
    pub(crate) fn end(&mut self, stream: StreamId, now: Timestamp) -> Option<MachineName> {
        self.streams.forget(stream);
        let name = self.by_stream.remove(&stream)?;
        self.postpone_loss(&name, now)?.stream = None;
        Some(name)
    }

    pub(crate) fn remove(&mut self, name: &MachineName) -> Option<Contact> {
        let contact = self.contacts.remove(name)?;
        self.losses.remove(contact.lost_at);
        if let Some(stream) = contact.stream {
            self.by_stream.remove(&stream);
        }
        Some(contact)
    }

    pub(crate) fn contact(&self, name: &MachineName) -> Option<Contact> {
        self.contacts.get(name).copied()
    }

    /// Returns when the next machine counts as lost if nothing more is heard of it.
    pub(crate) fn next_loss(&self) -> Option<Timestamp> {
        self.losses.least()
    }

    /// Returns the machines that count as lost now, ordered by name.
    pub(crate) fn overdue(&self, now: Timestamp) -> Vec<(MachineName, LossCause)> {
        if self.next_loss().is_none_or(|at| at > now) {
            return Vec::new();
        }

        let overdue = self.contacts.iter().filter(|(_, contact)| contact.lost_at <= now);
        Vec::from_iter(overdue.map(|(name, contact)| match contact.stream {
            Some(_) => (name.clone(), LossCause::Silence(self.timeout)),
            None => (name.clone(), LossCause::Disconnection(self.timeout)),
        }))
    }

    fn postpone_loss(&mut self, name: &MachineName, now: Timestamp) -> Option<&mut Contact> {
        let contact = self.contacts.get_mut(name)?;
        let lost_at = now.after(self.timeout);
        self.losses.replace(contact.lost_at, lost_at);
        contact.lost_at = lost_at;
        Some(contact)
    }
}

// What is known of each open stream: its addresses, and the placement that its daemon has.
//
// A daemon announces the address from which it connects. On the coordinator's own machine that is loopback or a guess,
// so such a daemon is sent the address at which most other machines arrive. A daemon that arrives from another address
// than it announces is behind NAT.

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

    fn forget(&mut self, stream: StreamId) {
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

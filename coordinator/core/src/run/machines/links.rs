//! Which machines reach each other over the network of the trainers.
//!
//! A machine can lose that network and keep its connection to the coordinator. Collectives then hang everywhere,
//! and no trainer can tell who is cut off. Machines of a group that hangs therefore probe each other, and the
//! failures of both ends name the machine.
//!
//! ```text
//!  group hangs, or cannot connect ──► probes ──► all answered, or the time is over ──► next generation
//!                                       ▲                          │ without the machines that are cut off
//!                                       └───── later and later ────┘
//! ```
//! A machine that is cut off keeps its trainers on standby. It takes part again once it reaches the others.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use m2t_common::protocol::machine::{Peer, Probe, ToMachine, UnreachablePeer};
use m2t_common::{Backoff, MachineName, Timestamp};

use crate::reason::{FailedLink, LinkCause};
use crate::run::machine::Machine;
use crate::{Core, Effect, Notice};

/// Machines that each machine probes. Probing all would take too long in a large run.
const N_PROBED: usize = 8;
/// Time for all answers. Daemons give up earlier.
pub(crate) const PROBE_TIME: Duration = Duration::from_secs(6);
/// Time until a machine that is cut off is probed again.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(5), Duration::from_secs(60));

#[derive(Debug, Default)]
pub(crate) struct Links {
    /// `None` while no machine probes others.
    round: Option<ProbeRound>,
    n_rounds: u64,
    /// When the last probes for a group that hangs began.
    pub(crate) probed_at: Timestamp,
    cut_off: BTreeMap<MachineName, CutOff>,
}

/// Why machines probe each other.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ProbeReason {
    /// A group makes no progress, or could not connect. The next generation waits for the result.
    Hang,
    /// A machine that is cut off may be back.
    Return,
}

#[derive(Debug)]
struct ProbeRound {
    why: ProbeReason,
    until: Timestamp,
    awaited: BTreeSet<MachineName>,
    failed: Vec<FailedLink>,
}

#[derive(Debug)]
struct CutOff {
    link: FailedLink,
    backoff: Backoff,
    retry: Timestamp,
}

/// What the failed links say about one machine.
#[derive(Default)]
struct Suspicion {
    n_failed: usize,
    has_bad_address: bool,
    is_unreached: bool,
}

impl FailedLink {
    fn is_of(&self, machine: &MachineName) -> bool {
        self.from == *machine || self.to.machine == *machine
    }
}

impl Links {
    /// Whether the next generation must wait for answers.
    pub(crate) fn are_unclear(&self) -> bool {
        matches!(&self.round, Some(round) if round.why == ProbeReason::Hang)
    }

    /// Returns when the time for answers is over, or the next probes begin.
    pub(crate) fn next_deadline(&self) -> Option<Timestamp> {
        let retry = || self.cut_off.values().map(|cut| cut.retry).min();
        self.round.as_ref().map_or_else(retry, |round| Some(round.until))
    }

    /// Returns a connection that fails, if the machine is cut off.
    pub(crate) fn failed_link(&self, machine: &MachineName) -> Option<&FailedLink> {
        self.cut_off.get(machine).map(|cut| &cut.link)
    }
}

/// Returns as few machines as possible, so that no failed connection is left among the others. Prefers to keep
/// machines with a usable address, then those with more devices, then those that the others reach.
fn find_cut_off(
    mut failed: Vec<FailedLink>,
    n_devices: impl Fn(&MachineName) -> usize,
) -> BTreeMap<MachineName, FailedLink> {
    let mut found = BTreeMap::new();
    loop {
        let mut suspects: BTreeMap<&MachineName, Suspicion> = BTreeMap::new();
        for link in &failed {
            suspects.entry(&link.from).or_default().n_failed += 1;
            let target = suspects.entry(&link.to.machine).or_default();
            target.n_failed += 1;
            target.is_unreached = true;
            target.has_bad_address |= !matches!(link.cause, LinkCause::Connection(_));
        }

        let worst = suspects.into_iter().max_by_key(|(end, it)| {
            (
                it.n_failed,
                it.has_bad_address,
                Reverse(n_devices(end)),
                it.is_unreached,
                *end,
            )
        });
        let Some(worst) = worst.map(|(end, _)| end.clone()) else {
            return found;
        };

        let own: Vec<_> = failed.extract_if(.., |link| link.is_of(&worst)).collect();
        // A link to the machine names its own address.
        let telling = own.into_iter().min_by_key(|link| link.to.machine != worst);
        found.extend(telling.map(|link| (worst, link)));
    }
}

impl Core {
    /// Whether neither probes nor failed groups keep a machine out.
    pub(crate) fn reaches_others(&self, machine: &MachineName) -> bool {
        self.links.failed_link(machine).is_none() && !self.regroup.isolation.leaves_out(machine)
    }

    /// Asks all machines to probe each other.
    pub(crate) fn probe_links(&mut self, why: ProbeReason) {
        let machines = self.members.with_data();
        let ready =
            Vec::from_iter(machines.filter_map(|machine| Some((machine, self.stream_of(machine.name())?))));
        let n_probed = N_PROBED.min(ready.len().saturating_sub(1));

        self.links.n_rounds += 1;
        for (i, &(_, stream)) in ready.iter().enumerate() {
            let peers = ready.iter().cycle().skip(i + 1).take(n_probed);
            let message = ToMachine::Probe(Probe {
                number: self.links.n_rounds,
                peers: peers.map(|(peer, _)| peer.hello.as_peer()).collect(),
            });
            self.out.push(Effect::Send { stream, message });
        }

        let now = self.out.now;
        if why == ProbeReason::Hang {
            self.links.probed_at = now;
        }
        self.links.round = Some(ProbeRound {
            why,
            until: now.after(PROBE_TIME),
            awaited: ready.iter().map(|(machine, _)| machine.name().clone()).collect(),
            failed: Vec::new(),
        });
    }

    /// Records which of its peers a machine cannot reach.
    pub(crate) fn links_probed(
        &mut self,
        from: &MachineName,
        number: u64,
        unreachable: Vec<UnreachablePeer>,
    ) {
        let failed = Vec::from_iter(unreachable.into_iter().map(|peer| FailedLink {
            from: from.clone(),
            cause: self.likely_cause(&peer),
            to: Peer {
                machine: peer.machine,
                address: peer.address,
            },
        }));

        let number_now = self.links.n_rounds;
        if let Some(round) = self.links.round.as_mut().filter(|_| number == number_now)
            && round.awaited.remove(from)
        {
            round.failed.extend(failed);
        }
    }

    fn likely_cause(&self, peer: &UnreachablePeer) -> LinkCause {
        let machine = self.members.get(&peer.machine);
        match machine.and_then(|machine| {
            self.connections
                .streams
                .translated(self.stream_of(machine.name())?, &machine.hello)
        }) {
            Some(seen) => LinkCause::Translated { seen },
            None if peer.address.ip().is_loopback() => LinkCause::Loopback,
            None => LinkCause::Connection(peer.failure),
        }
    }

    /// Draws the conclusion once all connected machines have answered, and begins the next probes in time. Returns
    /// whether it did something.
    pub(crate) fn settle_links(&mut self) -> bool {
        let now = self.out.now;
        let is_connected = |name: &MachineName| self.members.is_connected(name);
        if self.phase.outcome().is_some() {
            return false;
        }

        match &self.links.round {
            Some(round) if round.until > now && round.awaited.iter().any(is_connected) => return false,
            Some(_) => self.judge_links(),
            None if self.links.next_deadline().is_some_and(|retry| retry <= now) => {
                self.probe_links(ProbeReason::Return);
            }
            None => return false,
        }
        true
    }

    fn judge_links(&mut self) {
        let Some(ProbeRound { why, mut failed, .. }) = self.links.round.take() else {
            return;
        };

        failed.retain(|link| self.does_failure_count(link, why));
        let n_devices = |machine: &MachineName| self.members.get(machine).map_or(0, Machine::n_devices);
        let found = find_cut_off(failed, n_devices);

        let now = self.out.now;
        let mut before = std::mem::take(&mut self.links.cut_off);
        for (machine, link) in found {
            let mut backoff = match before.remove(&machine) {
                Some(cut) => cut.backoff,
                None => {
                    self.notify(Notice::CutOff {
                        machine: machine.clone(),
                        link: link.clone(),
                    });
                    BACKOFF
                }
            };
            let retry = now.after(backoff.next_pause());
            self.links
                .cut_off
                .insert(machine, CutOff { link, backoff, retry });
        }

        for machine in before.into_keys() {
            self.notify(Notice::BackInReach { machine });
        }
    }

    /// Whether both ends of a failed link are still attached, and nothing refutes the failure.
    fn does_failure_count(&self, link: &FailedLink, why: ProbeReason) -> bool {
        let ends = [&link.from, &link.to.machine];
        // Machines that train together reach each other, whatever a probe says.
        let trains = |machine: &&MachineName| self.phase.has_machine(machine);
        let is_refuted = why == ProbeReason::Return && ends.iter().all(trains);
        ends.iter().all(|machine| self.members.get(machine).is_some()) && !is_refuted
    }
}

//! Which machines are attached, and which of them may train.

pub(crate) mod arithmetic;
pub(crate) mod assignments;
pub(crate) mod connect_failures;
pub(crate) mod dataset;
pub(crate) mod handshake;
pub(crate) mod isolation;
pub(crate) mod links;
pub(crate) mod members;
pub(crate) mod membership;
pub(crate) mod roster;
pub(crate) mod standby;
pub(crate) mod unequal_gpus;

use std::cell::RefCell;

use m2t_common::protocol::machine::{DatasetInfo, ObjectVersions};
use m2t_common::{Generation, MachineName};

use crate::run::machine::MachineState;
use crate::{Core, JournalRecord};

// What most devices have: data set, instruction set and build of libtorch.
//
// Every machine is compared with these, and each takes a pass over all machines. They are therefore kept until a
// machine or the journal changes.

#[derive(Debug, Default)]
pub(crate) struct Majority {
    /// The first machine that has the data set.
    pub(crate) data: Kept<MachineName>,
    pub(crate) instruction_set: Kept<String>,
    pub(crate) libtorch: Kept<String>,
}

#[derive(Debug)]
pub(crate) struct Kept<T>(RefCell<Option<(Basis, Option<T>)>>);

/// Changes whenever a majority may.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Basis {
    n_changes: u64,
    n_records: u64,
    is_bound: bool,
}

impl<T: Clone> Kept<T> {
    pub(crate) fn get(&self, basis: Basis, find: impl FnOnce() -> Option<T>) -> Option<T> {
        match &mut *self.0.borrow_mut() {
            Some((then, kept)) if *then == basis => kept.clone(),
            outdated => outdated.insert((basis, find())).1.clone(),
        }
    }
}

impl<T> Default for Kept<T> {
    fn default() -> Self {
        Self(RefCell::new(None))
    }
}

impl Core {
    pub(crate) fn basis(&self) -> Basis {
        Basis {
            n_changes: self.members.n_changes(),
            n_records: self.journal.durability.n_records(),
            is_bound: self.bound().is_some(),
        }
    }
}

// The versions of the objects that a run reads from buckets.
//
// A fingerprint covers names and sizes, so it misses an object that was replaced by another of its size. The first
// machine that reads a set of objects binds the run to their versions, and a machine that lists others cannot train.
// Machines may read copies in different buckets, so each set is bound by itself. Once no machine has the earlier
// versions, they may still change before the first generation, or together with the data set.

impl Core {
    /// Journals the versions that a machine has listed. Fails with the reason if the run has others.
    pub(crate) fn bind_versions(&mut self, name: &MachineName, info: &DatasetInfo) -> Result<(), String> {
        let machine = self.members.get(name);
        let listed = machine.map_or_else(Vec::new, |machine| machine.versions.clone());

        // A generation may have written a checkpoint of which the coordinator has not heard.
        let has_begun = self.journal.generation > Generation(0) && self.journal.data.as_ref() == Some(info);
        // All sets are checked first, so that a machine that is refused binds none of them.
        for own in &listed {
            let known = self.journal.versions.get(&own.objects);
            if known.is_some_and(|known| known.contradicts(own) && (has_begun || self.is_listed(known))) {
                return Err(own.refusal());
            }
        }

        for own in listed {
            let known = self.journal.versions.get(&own.objects);
            if known.is_none_or(|known| known.contradicts(&own)) {
                self.persist(JournalRecord::Versions(own.clone()));
                self.ask_refused_again(&own);
            }
        }
        Ok(())
    }

    /// Welcomes the machines again that were refused for the versions which the run has now.
    fn ask_refused_again(&mut self, versions: &ObjectVersions) {
        let refused = MachineState::Unable {
            reason: versions.refusal(),
        };
        for name in self.members.names() {
            let machine = self.members.get(&name);
            if machine.is_some_and(|machine| machine.state == refused) {
                self.members.set_state(&name, MachineState::Checking);
                self.welcome(&name, self.bound().cloned());
            }
        }
    }

    /// Whether a machine that is ready has these versions.
    fn is_listed(&self, versions: &ObjectVersions) -> bool {
        let machines = self.members.machines();
        let ready = machines.filter(|machine| matches!(machine.state, MachineState::Ready(_)));
        let mut held = ready.flat_map(|machine| &machine.versions);
        held.any(|held| held.objects == versions.objects && held.etags == versions.etags)
    }
}

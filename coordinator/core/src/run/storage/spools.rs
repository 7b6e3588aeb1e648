//! Machines that do not share the output folder. Their checkpoints travel between a spool and the shell.
//!
//! A delivered checkpoint is in the output folder before the machine reports it, so it counts like any other. The
//! core only says which are worth storing. When a generation starts from a checkpoint, no device learns the rendezvous
//! before all machines have fetched it: connecting has a short timeout, and fetching may take minutes.

use std::collections::BTreeSet;

use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::{Generation, MachineName, Step};

use crate::Core;
use crate::run::group::LiveGroup;
use crate::run::machine::Machine;

impl Core {
    /// Whether the run can use a checkpoint of `step` that `generation` wrote. A delivery may be long delayed, so its
    /// step may have been undone since, or its device found faulty.
    pub fn wants_checkpoint(&self, generation: Generation, step: Step) -> bool {
        let journal = &self.journal;
        let is_new =
            step > journal.start_step() && !self.checkpoints.verifying.contains(&CheckpointName::new(step));
        let is_of_run = if generation == journal.generation {
            Some(step) <= self.progress.last_step()
        } else {
            let mut spans = journal.ledger.spans.iter();
            spans.any(|span| span.generation == generation && span.from < step && step <= span.upto)
        };
        is_new && is_of_run && generation > journal.last_differed && self.phase.outcome().is_none()
    }

    /// Returns the checkpoints that count, or are being verified.
    pub fn known_checkpoints(&self) -> BTreeSet<CheckpointName> {
        let registered = self.journal.checkpoints.keys();
        registered.chain(&self.checkpoints.verifying).cloned().collect()
    }

    pub(crate) fn machine_spools(&mut self, name: &MachineName, fetched: Generation) {
        let Some(machine) = self.members.get(name) else {
            return;
        };

        let before = machine.fetched.unwrap_or_default();
        self.members
            .update(name, |machine| machine.fetched = Some(before.max(fetched)));

        if before < fetched && fetched == self.journal.generation {
            self.postpone_deadline();
            // The others' work changes only with the last fetch.
            let group = self.phase.group();
            if group.is_some_and(|group| self.fetching(group).next().is_some()) {
                return self.assign(name);
            }
            self.assign_all();
        }
    }

    pub(crate) fn has_spool(&self, name: &MachineName) -> bool {
        self.members
            .get(name)
            .is_some_and(|machine| machine.fetched.is_some())
    }

    /// Returns the machines of `group` that have yet to fetch its checkpoint, or to verify the run's frozen network.
    pub(crate) fn fetching<'a>(&'a self, group: &'a LiveGroup) -> impl Iterator<Item = &'a MachineName> {
        let training = &self.settings.recipe.training;
        let has_network = training.distill.is_some() || training.linear.is_some();
        let may_be_any = (has_network || matches!(group.start_from, StateSource::Checkpoint(_)))
            && self.members.has_any_behind(group.generation);
        let machines = self.members.machines().take_while(move |_| may_be_any);
        machines
            .filter(|machine| machine.fetched.is_some_and(|fetched| fetched < group.generation))
            .map(Machine::name)
            .filter(|name| group.has_machine(name))
    }
}

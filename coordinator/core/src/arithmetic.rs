//! Which machines compute the same bits. The instruction set of a processor changes the last bits of a result, so the
//! steps of a run are computed with one set: with that of its checkpoints, or else with that of most devices. GPUs
//! keep to one model in the same way if the run is deterministic. `reduction = "float"` promises no equal bits.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::recipe::{MixedArithmetic, Reduction};
use m2t_common::{Placement, Step};

use crate::machine::Machine;
use crate::{Core, JoinRefusal, JournalRecord, Notice};

impl Core {
    /// Returns the instruction set of the run; `None` if it does not matter, or is not known yet.
    pub(crate) fn instruction_set(&self) -> Option<String> {
        let recipe = &self.settings.recipe;
        let is_free = recipe.run.mixed_arithmetic == MixedArithmetic::Allow
            || recipe.training.reduction == Reduction::Float;
        if is_free {
            return None;
        }
        let before = self.journal.instruction_set.as_deref();
        if before.is_some() && self.journal.start_step() > Step(0) {
            return before.map(str::to_owned);
        }
        let mut n_devices: BTreeMap<String, usize> = BTreeMap::new();
        for machine in self.members.with_data() {
            if let Some(set) = self.of_machine(machine) {
                *n_devices.entry(set).or_default() += machine.n_devices();
            }
        }
        // Without a checkpoint and without such a machine, the run begins anew.
        let before = before.filter(|set| n_devices.contains_key(*set));
        let most = n_devices.iter().max_by_key(|(_, n)| **n);
        before.or(most.map(|(set, _)| set.as_str())).map(str::to_owned)
    }

    fn of_machine(&self, machine: &Machine) -> Option<String> {
        let recipe = &self.settings.recipe;
        let repeats_bits = recipe.run.deterministic || !machine.hello.has_gpus();
        repeats_bits.then(|| machine.hello.arithmetic(recipe.training.dtype))
    }

    /// Records what a new generation computes with.
    pub(crate) fn record_arithmetic(&mut self, placement: &Placement) {
        if let Some(name) = self.instruction_set()
            && self.journal.instruction_set.as_ref() != Some(&name)
        {
            self.persist(JournalRecord::InstructionSet { name });
        }
        let devices = placement.devices.iter();
        let machines = devices.filter_map(|placed| self.members.get(&placed.device.machine));
        let kinds = machines.map(|machine| machine.hello.arithmetic(self.settings.recipe.training.dtype));
        let kinds: BTreeSet<String> = kinds.chain(self.journal.instruction_set.clone()).collect();
        if kinds.len() > 1 {
            let kinds = Vec::from_iter(kinds).join(", ");
            self.notify(Notice::MixedArithmetic { kinds });
        }
    }

    /// Refuses the machines that joined before it was clear what the run computes with.
    pub(crate) fn refuse_other_arithmetic(&mut self) {
        for name in self.members.names() {
            let ready = self.members.get(&name).filter(|machine| machine.data().is_some());
            if let Some(refusal) = ready.and_then(|machine| self.other_arithmetic(machine)) {
                self.refuse(&name, refusal);
            }
        }
    }

    /// Returns why a machine's results would differ from those of the run.
    pub(crate) fn other_arithmetic(&self, machine: &Machine) -> Option<JoinRefusal> {
        let (theirs, ours) = (self.of_machine(machine)?, self.instruction_set()?);
        (theirs != ours).then_some(JoinRefusal::MixedArithmetic { theirs, ours })
    }
}

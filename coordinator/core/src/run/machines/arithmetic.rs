//! Which machines compute the same bits. The instruction set of a processor changes the last bits of a result, so the
//! steps of a run are computed with one set: with that of its checkpoints, or else with that of most devices. GPUs
//! keep to one model in the same way if the run is deterministic. `reduction = "float"` promises no equal bits.
//!
//! The build of libtorch changes the last bits, too, so the machines of a generation have one build. Unlike a
//! processor, a build is replaced by an upgrade: once no machine has the run's build, the run takes another and says so.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::recipe::{MixedArithmetic, Reduction};
use m2t_common::{Placement, Step};

use crate::run::machine::Machine;
use crate::{Core, JoinRefusal, JournalRecord, Notice};

/// The release of torch with which all runs began whose journal names no build.
const UNRECORDED_RELEASE: &str = "2.11";

impl Core {
    /// Returns the instruction set of the run; `None` if it does not matter, or is not known yet.
    pub(crate) fn instruction_set(&self) -> Option<String> {
        self.majority
            .instruction_set
            .get(self.basis(), || self.find_instruction_set())
    }

    fn find_instruction_set(&self) -> Option<String> {
        if self.may_mix() {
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

    fn may_mix(&self) -> bool {
        let recipe = &self.settings.recipe;
        recipe.run.mixed_arithmetic == MixedArithmetic::Allow || recipe.training.reduction == Reduction::Float
    }

    fn repeats_bits(&self, machine: &Machine) -> bool {
        self.settings.recipe.run.repeats_bits(machine.hello.has_gpus())
    }

    fn of_machine(&self, machine: &Machine) -> Option<String> {
        self.repeats_bits(machine)
            .then(|| machine.hello.arithmetic(self.settings.recipe.training.dtype))
    }

    /// Returns the build of libtorch that most devices of `machines` have, unless any has that of the run so far.
    fn libtorch_among<'a>(&self, machines: impl Iterator<Item = &'a Machine>) -> Option<&'a str> {
        let mut n_devices: BTreeMap<&str, usize> = BTreeMap::new();
        for machine in machines.filter(|machine| !machine.hello.libtorch.is_empty()) {
            *n_devices.entry(&machine.hello.libtorch).or_default() += machine.n_devices();
        }

        let before = self.journal.libtorch.as_deref();
        let chosen = n_devices
            .into_iter()
            .max_by_key(|(build, n)| (Some(*build) == before, *n));
        chosen.map(|(build, _)| build)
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

        self.record_libtorch(placement);
    }

    fn record_libtorch(&mut self, placement: &Placement) {
        let devices = placement.devices.iter();
        let machines = devices.filter_map(|placed| self.members.get(&placed.device.machine));
        let Some(now) = self.libtorch_among(machines.clone()).map(str::to_owned) else {
            return;
        };

        let builds = machines.map(|machine| machine.hello.libtorch.as_str());
        let builds: BTreeSet<&str> = builds.filter(|build| !build.is_empty()).collect();
        if builds.len() > 1 {
            let kinds = format!("libtorch {}", Vec::from_iter(builds).join(", "));
            self.notify(Notice::MixedArithmetic { kinds });
        }

        let before = match self.journal.libtorch.clone() {
            Some(before) if before == now => return,
            None if !now.starts_with(&format!("{UNRECORDED_RELEASE}.")) => {
                Some(UNRECORDED_RELEASE.to_owned())
            }
            before => before,
        };

        self.persist(JournalRecord::Libtorch { build: now.clone() });
        if let Some(before) = before.filter(|_| self.journal.ledger.end() > Step(0)) {
            self.notify(Notice::OtherLibtorch { before, now });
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
        self.other_instructions(machine)
            .or_else(|| self.other_libtorch(machine))
    }

    fn other_instructions(&self, machine: &Machine) -> Option<JoinRefusal> {
        let theirs = self.of_machine(machine)?;
        let ours = self.instruction_set()?;
        (theirs != ours).then_some(JoinRefusal::MixedArithmetic { theirs, ours })
    }

    fn other_libtorch(&self, machine: &Machine) -> Option<JoinRefusal> {
        let theirs = machine.hello.libtorch.as_str();
        let is_usual = self.journal.libtorch.as_deref() == Some(theirs);
        if theirs.is_empty() || is_usual || self.may_mix() || !self.repeats_bits(machine) {
            return None;
        }

        let kept = &self.majority.libtorch;
        let ours = kept.get(self.basis(), || self.find_libtorch())?;
        (theirs != ours).then(|| JoinRefusal::MixedArithmetic {
            theirs: format!("libtorch {theirs}"),
            ours: format!("libtorch {ours}"),
        })
    }

    fn find_libtorch(&self) -> Option<String> {
        // Machines that cannot train must not keep the others out.
        let set = self.instruction_set();
        let able = self.members.with_data().filter(|other| {
            let is_set_aside = self.journal.set_aside.contains_key(other.name());
            !is_set_aside && other.data() == self.data() && self.of_machine(other) == set
        });
        self.libtorch_among(able).map(str::to_owned)
    }
}

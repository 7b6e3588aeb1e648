//! Rulings on what the devices find when they compare themselves (see `m2t_common::protocol::verification`).
//!
//! | they differ in | ruling |
//! | --- | --- |
//! | their arithmetic | those without the run's are left out, unless the run may mix them |
//! | their inputs | a warning names file and machine; a step that was misread is computed again |
//! | their results | the culprits go into quarantine, or the run pauses; the steps since the last check are in doubt |
//!
//! A ruling undoes nothing by itself: `rollback` settles the steps that are in doubt.

use std::collections::BTreeSet;

use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::status::VerificationStatus;
use m2t_common::protocol::verification::{
    ArithmeticDifference, InputCause, InputDifference, Mismatch, MismatchReport, PassedCheck,
};
use m2t_common::recipe::TeacherStatistics;
use m2t_common::records::journal::{FaultyDevice, Ruling, RulingKind};
use m2t_common::{DeviceId, Generation, MachineName, Step, some_of};

use crate::{Core, EndCause, JoinRefusal, JournalRecord, Notice};

impl Core {
    /// Journals a check of the newest generation. One report is enough, because all devices have the same finding.
    pub(crate) fn check_passed(&mut self, step: Step, check: PassedCheck) {
        if step > self.journal.checks.passed && Some(step) <= self.progress.last_step() {
            self.persist(JournalRecord::Verified { step, check });
        }
    }

    pub(crate) fn inputs_differed(&mut self, generation: Generation, difference: &InputDifference) {
        let kind = match difference.cause {
            InputCause::OddCopy | InputCause::UnequalCopies => RulingKind::Copies,
            InputCause::UnequalViews => RulingKind::Views,
            InputCause::Misread => RulingKind::Misread,
        };
        let cause = difference.to_string();
        self.rule(&Ruling::new(generation, kind, difference.step, cause));
    }

    /// Only that of the newest generation matters, because each generation compares its devices anew.
    pub(crate) fn arithmetic_differed(&mut self, difference: &ArithmeticDifference) {
        let last_span = self.journal.ledger.spans.last();
        let before = last_span.into_iter().flat_map(|span| &span.placement.devices);
        let Some(usual) = difference.usual(&before.map(|placed| &placed.device.machine).collect()) else {
            return;
        };

        // Doubtful devices go first. The next generation shows whether the run may mix the rest.
        let has_doubtful = difference.is_refused && difference.parties.iter().any(|party| party.is_doubtful);
        let others = difference
            .parties
            .iter()
            .filter(|party| *party != usual && (party.is_doubtful || !has_doubtful));
        let devices: BTreeSet<DeviceId> = others.flat_map(|party| party.devices.clone()).collect();

        let how = if has_doubtful {
            "by more than rounding"
        } else {
            "as with another compiler or processor"
        };
        let mut cause = format!(
            "a trial step showed that device {} computes differently from {}, {how}",
            some_of(devices.iter()),
            some_of(usual.devices.iter())
        );
        let kind = if difference.is_refused {
            cause += ", so it was left out";
            RulingKind::LeftOut { devices }
        } else {
            let alone = difference.parties.iter().filter(|party| party.devices.len() == 1);
            let unchecked: BTreeSet<DeviceId> = alone.flat_map(|party| party.devices.clone()).collect();
            if !unchecked.is_empty() {
                cause += &format!("; device {} trains unchecked", some_of(unchecked.iter()));
            }
            RulingKind::Mixed { unchecked }
        };

        let ruling = Ruling::new(self.journal.generation, kind, difference.step, cause);
        self.rule(&ruling);
    }

    /// Handles a mismatch of any generation: the only device that knows of it may have been out of reach.
    pub(crate) fn devices_mismatched(&mut self, generation: Generation, mismatch: &Mismatch) {
        let mut faulty = Vec::new();
        for device in &mismatch.culprits {
            let machine = self.members.get(&device.machine);
            faulty.push(FaultyDevice {
                device: device.clone(),
                uuid: machine.and_then(|machine| machine.uuid(device.index)),
                step: mismatch.step,
            });
        }
        let mut ruling = Ruling::of_fault(generation, mismatch, faulty);

        let reached = ruling.report.counts;
        // A check says nothing about the states that the devices made of its step.
        let newest_good = Step(reached.0.saturating_sub(mismatch.states_differ.into()));
        let cycle = self.settings.recipe.run.verify_every;
        let good = self.journal.checks.last_good(newest_good, cycle);
        let went_back_to = self.journal.earliest_start_after(generation).unwrap_or(reached);
        if good < reached.min(went_back_to) {
            ruling.doubt_steps_after(good);
        }

        self.rule(&ruling);
    }

    /// Journals a ruling unless it is known, and carries it out.
    fn rule(&mut self, ruling: &Ruling) {
        if ruling.generation > self.journal.generation || self.journal.checks.has(ruling) {
            return;
        }

        let mut ruling = ruling.clone();
        let is_local = self.settings.recipe.training.teacher_statistics == TeacherStatistics::Local;
        if is_local && ruling.ends_group() && !ruling.report.is_open {
            "the steps since the last checkpoint are repeated, because teacher_statistics is \"local\""
                .clone_into(&mut ruling.report.ruling);
        }
        self.persist(JournalRecord::Ruled(Box::new(ruling.clone())));
        self.notify(Notice::Ruled(Box::new(ruling.clone())));

        let is_fault = matches!(ruling.kind, RulingKind::Fault { .. });
        if is_fault {
            for name in self.members.names() {
                self.quarantine_faulty(&name);
            }
            let journal = &self.journal;
            self.phase.drop_survivors(|device| journal.distrusts(device));
        }

        // A later generation may still have the culprit.
        if is_fault || (ruling.ends_group() && ruling.generation == self.journal.generation) {
            let cause = EndCause::Mismatch {
                step: ruling.report.step,
            };
            self.announce_end(Some(cause.clone()));
            self.end_generation(cause);
        }

        if let RulingKind::LeftOut { devices } = &ruling.kind {
            for device in devices {
                self.leave_out(device, devices);
            }
        }
    }

    /// Stops using one of the `devices` of another arithmetic. Refuses its machine if the group has no others from there.
    fn leave_out(&mut self, device: &DeviceId, devices: &BTreeSet<DeviceId>) {
        let name = &device.machine;
        if self
            .journal
            .placement
            .of_machine(name)
            .all(|placed| devices.contains(&placed.device))
        {
            return self.refuse(name, JoinRefusal::TrialDiffers);
        }

        let reason = "it computes differently from the other devices of its machine".to_owned();
        self.members
            .update(name, |machine| machine.quarantined.insert(device.index, reason));
        self.phase.drop_survivor(device);
    }

    /// Puts the devices of a machine into quarantine that have computed wrongly, whenever that was.
    pub(crate) fn quarantine_faulty(&mut self, name: &MachineName) {
        let faulty = &self.journal.checks.faulty;
        self.members.update(name, |machine| {
            for device in &machine.hello.devices {
                if let Some(found) = faulty.iter().find(|faulty| faulty.is(name, device)) {
                    let reason = format!("it computed step {} wrongly", found.step);
                    machine.quarantined.insert(device.index, reason);
                }
            }
        });
    }

    /// Returns the faulty devices that were caught on a machine, or are there now.
    pub(crate) fn faulty_of(&self, name: &MachineName) -> Vec<DeviceId> {
        let machine = self.members.get(name);
        let attached = machine.map_or(&[][..], |machine| &machine.hello.devices);
        let is_own = |faulty: &&FaultyDevice| {
            faulty.device.machine == *name || attached.iter().any(|device| faulty.is(name, device))
        };
        let own = self.journal.checks.faulty.iter().filter(is_own);
        own.map(|faulty| faulty.device.clone()).collect()
    }

    /// Journals that the members have the generation's first state, if that ends a doubt about one of them.
    pub(crate) fn members_have_state(&mut self) {
        let journal = &self.journal;
        let is_loaded = !matches!(journal.start_from, Some(StateSource::Peer { .. }));
        let is_cleared =
            |device| journal.outdated.contains(device) || (is_loaded && journal.distrusts(device));
        if self.phase.members().any(is_cleared) {
            self.persist(JournalRecord::Renewed);
        }
    }

    /// Returns the last `n` mismatches, oldest first.
    pub(crate) fn mismatches(&self, n: usize) -> Vec<MismatchReport> {
        let rulings = &self.journal.checks.rulings;
        let last = &rulings[rulings.len().saturating_sub(n)..];
        last.iter().map(|ruling| ruling.report.clone()).collect()
    }

    pub(crate) fn verification_status(&self) -> Option<VerificationStatus> {
        let cycle = self.settings.recipe.run.verify_every;
        let checks = &self.journal.checks;
        (cycle > 0 && self.journal.placement.devices.len() > 1).then(|| VerificationStatus {
            cycle,
            passed: checks.passed,
            unchecked: checks.left_out.iter().map(ToString::to_string).collect(),
        })
    }
}

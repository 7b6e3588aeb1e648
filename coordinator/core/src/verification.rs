//! Verified steps. The devices find a mismatch and its culprit by themselves (see `m2t_common::verification`), and leave
//! their group. The core decides what is undone.
//!
//! ```text
//! Mismatch ─► the culprits go into quarantine; without a majority, the run pauses
//!   ├── no step was committed since the suspects' last check ─► the others repeat the step from memory
//!   └── otherwise ─► later checkpoints are set aside, no state in memory counts, and the run starts from the disk
//! ```
//! A device that passes a check is taken to have been sound until then. The checkpoint to go back to is kept for as long
//! as that may be needed (see `checkpoints`).

use m2t_common::journal::{FaultyDevice, Ruling};
use m2t_common::machine_protocol::StateSource;
use m2t_common::status::VerificationStatus;
use m2t_common::verification::{Mismatch, PassedCheck};
use m2t_common::{DeviceId, Generation, MachineName, Step};

use crate::{Core, EndCause, JournalRecord, Notice};

impl Core {
    /// Journals a check of the newest generation. One report is enough, because all devices have the same finding.
    pub(crate) fn check_passed(&mut self, step: Step, check: PassedCheck) {
        if step > self.journal.checks.passed && Some(step) <= self.progress.last_step() {
            self.persist(JournalRecord::Verified { step, check });
        }
    }

    /// Handles a mismatch of any generation: the only device that knows of it may have been out of reach.
    pub(crate) fn devices_mismatched(&mut self, generation: Generation, mismatch: Mismatch) {
        let checks = &self.journal.checks;
        if generation > self.journal.generation || checks.has_ruled_on(generation) {
            return;
        }
        // A mere suspicion undoes one cycle, and not all that a device did alone before a partner came.
        let before = mismatch.step.0.saturating_sub(1);
        let cycle_start = Step(before - before % self.settings.recipe.run.verify_every.max(1));
        let good_of = |device: &DeviceId| {
            let after = *checks.unchecked_after.get(device)?;
            Some(if mismatch.culprits.contains(device) {
                after
            } else {
                after.max(cycle_start)
            })
        };
        match mismatch.suspects().filter_map(good_of).min() {
            Some(good) if mismatch.is_discarded => self.rule(generation, mismatch, good),
            _ if self.progress.warned < (generation, mismatch.step) => {
                self.progress.warned = (generation, mismatch.step);
                self.notify(Notice::ResultsDiffer { mismatch });
            }
            _ => {}
        }
    }

    fn rule(&mut self, generation: Generation, mismatch: Mismatch, good: Step) {
        let step = mismatch.step;
        // A later generation does not know of the mismatch, and goes on until it is told.
        let reached = match self.progress.last_step() {
            Some(last) if generation < self.journal.generation => last,
            _ => Step(step.0.saturating_sub(1)),
        };
        let good = good.min(reached);
        // The check of a step says nothing about the state that a suspect made of it.
        let is_suspect = |writer: &DeviceId| mismatch.suspects().any(|suspect| suspect == writer);
        self.set_suspect_checkpoints_aside(|at, writer| at == good && writer.is_none_or(is_suspect));
        self.checkpoint_handler().set_aside_after(good);
        let faulty = |device: &DeviceId| FaultyDevice {
            device: device.clone(),
            uuid: self
                .members
                .get(&device.machine)
                .and_then(|machine| machine.uuid(device.index)),
            step,
        };
        let ruling = Ruling {
            generation,
            faulty: mismatch.culprits.iter().map(faulty).collect(),
            mismatch,
            good,
            reached,
        };
        self.persist(JournalRecord::Mismatched(Box::new(ruling.clone())));
        for name in self.members.names() {
            self.quarantine_faulty(&name);
        }
        let resume_from = self.journal.start_step();
        let ruling = Box::new(ruling);
        self.notify(Notice::Mismatched { ruling, resume_from });
        let journal = &self.journal;
        self.phase.drop_survivors(|device| journal.distrusts(device));
        self.announce_end(Some(EndCause::Mismatch { step }));
        self.end_generation(EndCause::Mismatch { step });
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
        let attached = self
            .members
            .get(name)
            .map_or(&[][..], |machine| &machine.hello.devices);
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

//! Model of what is stored: the checkpoints in the output folder and in spools, and the objects of the data.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::protocol::machine::ObjectVersions;
use m2t_common::protocol::manifest::{CheckpointName, Origin};
use m2t_common::protocol::report::{CheckpointCost, CheckpointReport, DeviceEvent};
use m2t_common::records::ledger::InitialWeights;
use m2t_common::{Generation, MachineName, Step};
use m2t_coordinator_core::{DiskState, FoundCheckpoint, Input};

use crate::arithmetic::{Spoilers, digest};
use crate::shell::N_SAMPLES;

/// Why a trainer fails whose checkpoint is damaged or gone in the output folder.
pub(crate) const UNLOADABLE: &str = "its checkpoint cannot be loaded";

/// The digest of a state that the other run computed.
pub(crate) const STRAY: &str = "stray";

#[derive(Debug, Default)]
pub(crate) struct Storage {
    /// Serves as the run's probe, and as the fingerprint of its data.
    pub(crate) run: &'static str,
    /// Steps of the checkpoints in the output folder, and of the damaged ones among them.
    pub(crate) disk: BTreeSet<u64>,
    damaged: BTreeSet<u64>,
    /// What was last written for each step.
    pub(crate) stored: BTreeMap<u64, CheckpointReport>,
    pub(crate) origins: BTreeMap<u64, Option<Origin>>,
    /// The checkpoints in `undone/`.
    pub(crate) undone: BTreeMap<u64, Option<Origin>>,
    /// Machines without the shared disk.
    pub(crate) spooling: BTreeSet<MachineName>,
    /// Machines that cannot write checkpoints.
    pub(crate) full: BTreeSet<MachineName>,
    /// Machines whose spool has lost what it holds now.
    pub(crate) damaged_spools: BTreeSet<MachineName>,
    /// Generation and step of the checkpoints that trainers have written, and what their trainers were told of them.
    written: BTreeSet<(Generation, u64)>,
    pub(crate) delivered: BTreeSet<(Generation, u64)>,
    pub(crate) undeliverable: BTreeSet<(Generation, u64)>,
    /// Version of the objects that a daemon lists when it starts.
    pub(crate) etags: String,
}

impl Storage {
    /// Lets a trainer write a checkpoint, unless it has. Returns its report.
    pub(crate) fn write(
        &mut self,
        machine: &MachineName,
        generation: Generation,
        step: u64,
        spoilers: &Spoilers,
    ) -> Option<DeviceEvent> {
        if self.written.contains(&(generation, step)) {
            return None;
        }
        if self.full.contains(machine) {
            return Some(failure(step));
        }
        self.written.insert((generation, step));
        self.damaged_spools.remove(machine);
        let report = CheckpointReport {
            state_digest: digest(step, spoilers),
            ..checkpoint(step)
        };
        if !self.spooling.contains(machine) {
            self.store(&report, Some(generation));
            self.delivered.insert((generation, step));
        }
        Some(DeviceEvent::Checkpointed(report))
    }

    pub(crate) fn store(&mut self, report: &CheckpointReport, generation: Option<Generation>) {
        let origin = generation.map(|generation| Origin {
            run: self.run.to_owned(),
            generation,
            data: self.run.to_owned(),
            last_step: None,
        });
        self.put(report, origin);
    }

    pub(crate) fn copy_newest_of(&mut self, other: &Self) {
        if let Some(step) = other.disk.last()
            && other.writer_of(*step).is_some()
            && Some(step) > self.disk.last()
        {
            let report = CheckpointReport {
                state_digest: STRAY.to_owned(),
                ..checkpoint(*step)
            };
            self.put(&report, other.origins[step].clone());
        }
    }

    pub(crate) fn own_steps(&self) -> BTreeSet<u64> {
        let mut steps = self.disk.clone();
        steps.retain(|step| self.stored[step].state_digest != STRAY);
        steps
    }

    pub(crate) fn undo_after(&mut self, after: Step) {
        let later = self.disk.split_off(&(after.0 + 1));
        if !later.is_empty() {
            self.undone = later
                .iter()
                .map(|step| (*step, self.origins[step].clone()))
                .collect();
        }
    }

    pub(crate) fn restore(&mut self, after: Step, checkpoints: &[CheckpointReport]) -> Result<(), String> {
        if !self.can_restore(checkpoints) {
            return Err("they were deleted".to_owned());
        }

        self.disk.retain(|step| *step <= after.0);
        for report in checkpoints {
            self.put(report, self.undone[&report.step.0].clone());
        }
        Ok(())
    }

    pub(crate) fn can_restore(&self, checkpoints: &[CheckpointReport]) -> bool {
        checkpoints
            .iter()
            .all(|report| self.undone.contains_key(&report.step.0))
    }

    /// Returns the generation of this run that wrote the checkpoint of `step`, if that is whole.
    pub(crate) fn writer_of(&self, step: u64) -> Option<Generation> {
        let origin = self.origins.get(&step)?.as_ref()?;
        (self.is_whole(step) && origin.run == self.run).then_some(origin.generation)
    }

    fn put(&mut self, report: &CheckpointReport, origin: Option<Origin>) {
        let step = report.step.0;
        self.origins.insert(step, origin);
        self.stored.insert(step, report.clone());
        self.disk.insert(step);
        self.damaged.remove(&step);
    }

    /// Damages the newest checkpoints of the output folder.
    pub(crate) fn damage(&mut self, n_checkpoints: usize) {
        self.damaged.extend(self.disk.iter().rev().take(n_checkpoints));
    }

    pub(crate) fn damage_spool(&mut self, machine: &MachineName) {
        self.damaged_spools.extend(self.spooling.get(machine).cloned());
    }

    pub(crate) fn toggle_room(&mut self, machine: &MachineName) {
        if !self.full.remove(machine) {
            self.full.insert(machine.clone());
        }
    }

    fn is_whole(&self, step: u64) -> bool {
        self.disk.contains(&step) && !self.damaged.contains(&step)
    }

    fn has(&self, step: u64, digest: Option<&String>) -> bool {
        self.is_whole(step) && digest.is_none_or(|digest| self.stored[&step].state_digest == *digest)
    }

    /// Returns why a trainer cannot load a checkpoint.
    pub(crate) fn load_failure(
        &self,
        machine: &MachineName,
        step: u64,
        digest: Option<&String>,
    ) -> Option<&'static str> {
        if !self.has(step, digest) {
            return Some(UNLOADABLE);
        }
        self.damaged_spools
            .contains(machine)
            .then_some("its spool is damaged")
    }

    pub(crate) fn verify(&self, report: CheckpointReport) -> Input {
        if self.has(report.step.0, Some(&report.state_digest)) {
            return Input::CheckpointVerified(report);
        }
        Input::CheckpointBroken {
            name: report.name,
            problem: "a bit differs".to_owned(),
        }
    }

    /// Does what a coordinator does at its start: it imports the `weights` unless a checkpoint is whole, and notices
    /// damage only down to the newest whole checkpoint.
    pub(crate) fn open(&mut self, weights: Option<InitialWeights>) -> DiskState {
        if weights.is_some() && !self.disk.iter().any(|step| self.is_whole(*step)) {
            self.store(&checkpoint(0), None);
        }
        let newest = self.disk.iter().rfind(|step| self.is_whole(**step));
        let (older, damaged): (Vec<u64>, Vec<u64>) = self.disk.iter().partition(|step| Some(*step) <= newest);
        let found = |step| FoundCheckpoint {
            report: self.stored[&step].clone(),
            n_samples: N_SAMPLES,
            origin: self.origins[&step].clone(),
        };
        let damage = |step| (checkpoint(step).name, "a bit differs".to_owned());
        DiskState {
            found: older.into_iter().map(found).collect(),
            damaged: damaged.into_iter().map(damage).collect(),
            initial_weights: weights,
            ..DiskState::default()
        }
    }

    pub(crate) fn listing(&self) -> ObjectVersions {
        ObjectVersions {
            address: "s3://lab/train".to_owned(),
            objects: "o".to_owned(),
            etags: self.etags.clone(),
        }
    }
}

pub(crate) fn checkpoint(step: u64) -> CheckpointReport {
    CheckpointReport {
        name: CheckpointName::new(Step(step)),
        step: Step(step),
        state_digest: format!("d{step}"),
        is_fallback: false,
        cost: CheckpointCost::default(),
    }
}

pub(crate) fn failure(step: u64) -> DeviceEvent {
    DeviceEvent::CheckpointFailed {
        step: Step(step),
        reason: "the spool failed".to_owned(),
    }
}

pub(crate) fn weights() -> InitialWeights {
    InitialWeights {
        source: "w.pth".to_owned(),
        blake3: "b".to_owned(),
        sets: Some(Vec::new()),
    }
}

//! The replica check. Every device has the same state, bit for bit, because all ranks share one history. The
//! devices regularly report a digest of their state. If one differs, its memory or processor is faulty.
//!
//! ```text
//! all members reported the digest of a step
//!   ├── all equal ─────────► agreement: checkpoints up to this step are good
//!   ├── a majority agrees ─► the other devices are desynced. The generation ends, and they receive the whole
//!   │                        state of the majority. They cannot be a source until all devices agree again
//!   └── no majority ───────► nobody can tell which state is right. The run pauses, and resumes from the
//!                            newest checkpoint up to the last agreement
//! ```
//! The devices of one machine are no majority against another machine, because they share its memory.
//!
//! A checkpoint may contain a wrong state if a desynced device wrote it after the last agreement. Without a
//! majority this applies to every device. Such checkpoints are set aside, and the newest good one is kept as
//! long as it is needed (see `checkpoints`).
//!
//! The majority continues without repeating steps, because all its devices computed the same result from the
//! same sums. These sums contain what the desynced device contributed since the last agreement. They are undone only
//! if a verified step catches the device before this check repairs it, as it does with the default intervals.

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::{DeviceId, Generation, Step};

use crate::run::phase::Phase;
use crate::{Core, EndCause, JournalRecord, Notice};

impl Core {
    /// Compares the digests of a step once all members have reported theirs, and drops those of older steps.
    pub(crate) fn digest_reported(&mut self, device: &DeviceId, step: Step, digest: String) {
        let group = self.phase.reporting_group_mut();
        let Some(group) = group.filter(|group| step > group.digests.compared) else {
            return;
        };

        let said = group.digests.reported.entry(step).or_default();
        said.entry(device.clone()).or_insert(digest);
        if said.len() >= group.members.len() {
            let said = std::mem::take(said);
            group.digests.reported.retain(|&other, _| other > step);
            group.digests.compared = step;
            self.compare_digests(step, &said);
        }
    }

    fn compare_digests(&mut self, step: Step, said: &BTreeMap<DeviceId, String>) {
        let mut holders: BTreeMap<&str, usize> = BTreeMap::new();
        for digest in said.values() {
            *holders.entry(digest).or_default() += 1;
        }

        match holders.into_iter().max_by_key(|(_, n)| *n) {
            Some((_, n)) if n == said.len() => self.persist(JournalRecord::StatesAgreed { step }),
            Some((right, n)) if 2 * n > said.len() && !outvotes_alone(said, right) => {
                let differ = said.iter().filter(|(_, digest)| *digest != right);
                self.devices_desynced(step, &differ.map(|(device, _)| device.clone()).collect());
            }
            _ => self.no_majority(step, said.keys().cloned().collect()),
        }
    }

    fn devices_desynced(&mut self, step: Step, devices: &BTreeSet<DeviceId>) {
        let agreed = self.journal.last_agreed;
        let named: Vec<DeviceId> = devices.iter().cloned().collect();
        self.persist(JournalRecord::StatesDiffered {
            step,
            devices: devices.clone(),
        });
        self.notify(Notice::ReplicaDiffers {
            step,
            devices: named.clone(),
            agreed,
        });

        self.set_suspect_checkpoints_aside(|writer| writer.is_none_or(|writer| devices.contains(writer)));
        self.phase.drop_survivors(|device| devices.contains(device));
        self.end_generation(EndCause::ReplicaDiffers { devices: named, step });
    }

    fn no_majority(&mut self, step: Step, devices: Vec<DeviceId>) {
        self.set_suspect_checkpoints_aside(|_| true);
        let resume_from = self.journal.start_step();
        self.persist(JournalRecord::NoMajority { step });
        self.notify(Notice::NoMajority {
            step,
            devices: devices.clone(),
            resume_from,
        });

        self.phase.drop_survivors(|_| true);
        self.end_generation(EndCause::NoMajority { devices, step });
    }

    /// Sets aside the checkpoints written since the last agreement whose writer satisfies `is_suspect`.
    fn set_suspect_checkpoints_aside(&mut self, is_suspect: impl Fn(Option<&DeviceId>) -> bool) {
        let agreed = self.journal.last_agreed;
        let group = self.phase.reporting_group();
        let of_now = group.and_then(|group| group.placement.first());
        let spans = &self.journal.ledger.spans;
        let writer = |step: Step| {
            let span = spans.iter().find(|span| span.from < step && step <= span.upto);
            span.map_or(of_now, |span| span.placement.first())
        };

        let suspect = |name: &&CheckpointName| name.step() > agreed && is_suspect(writer(name.step()));
        let registered = self.journal.checkpoints.keys();
        let names = registered.chain(&self.checkpoints.verifying).filter(suspect);
        for name in names.cloned().collect::<Vec<_>>() {
            self.checkpoint_handler().set_suspect_aside(name);
        }
    }

    /// Distrusts the state of `step` that a device keeps, if the run has computed that step again without it. With other
    /// slices or rates, or on GPUs, equal steps do not mean equal states.
    pub(crate) fn distrust_repeated(&mut self, device: &DeviceId, step: Step) {
        let has_gpus = self.members.has_gpus(&device.machine);
        if (self.journal.may_repeat_differently() || has_gpus)
            && self.journal.is_repeated_without(device, step)
            && !self.journal.outdated.contains(device)
        {
            self.persist(JournalRecord::Outdated {
                device: device.clone(),
            });
            self.phase.drop_survivor(device);
        }
    }

    /// Whether a checkpoint that was finished after its generation had ended may contain a wrong state.
    pub(crate) fn is_suspect(&self, writer: &DeviceId, generation: Generation, step: Step) -> bool {
        let undecided = self.journal.no_majority.is_some() && matches!(self.phase, Phase::Paused);
        let may_differ = undecided || self.journal.desynced.contains(writer);
        (may_differ && step > self.journal.last_agreed) || self.journal.has_undone(Some(generation), step)
    }
}

/// Whether only one of several machines has this digest.
fn outvotes_alone(said: &BTreeMap<DeviceId, String>, digest: &str) -> bool {
    let all: BTreeSet<_> = said.keys().map(|device| &device.machine).collect();
    let holders = said.iter().filter(|(_, own)| *own == digest);
    let holders: BTreeSet<_> = holders.map(|(device, _)| &device.machine).collect();

    holders.len() == 1 && all.len() > 1
}

#[cfg(test)]
mod tests {
    use m2t_common::DeviceIndex;

    use super::*;

    #[test]
    fn the_devices_of_one_machine_outvote_only_each_other() {
        for (machines, is_alone) in [
            (["a", "a", "b"], true),
            (["a", "a", "a"], false),
            (["a", "b", "b"], false),
        ] {
            let devices = (0..).zip(machines).map(|(index, machine)| DeviceId {
                machine: machine.parse().unwrap(),
                index: DeviceIndex(index),
            });
            let said = devices.zip(["x", "x", "y"].map(str::to_owned)).collect();

            assert_eq!(outvotes_alone(&said, "x"), is_alone, "{machines:?}");
        }
    }
}

//! Who is to blame if a trainer fails while it loads a checkpoint.
//!
//! A checkpoint can be damaged or deleted long after it was verified. The failure therefore counts against the device
//! only once the shell has verified the checkpoint again.
//!
//! ```text
//! Loads ── failed ──► Failed ── the checkpoint is whole ──► the failure counts
//!   │                   │
//!   │                   └────── it is dropped ────────────► forgotten
//!   └── it is dropped ──► Excused ── failed ──────────────► forgotten
//! ```

use std::collections::BTreeMap;

use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::{DeviceId, Generation};

use crate::Core;
use crate::run::group::LiveGroup;

/// Devices that were to start from a checkpoint, and have not become ready.
#[derive(Debug, Default)]
pub(crate) struct Loading(BTreeMap<DeviceId, (Generation, Load)>);

#[derive(Debug)]
enum Load {
    Loads(CheckpointName),
    Failed { name: CheckpointName, reason: String },
    Excused,
}

impl Loading {
    pub(crate) fn begin(&mut self, group: &LiveGroup) {
        if let StateSource::Checkpoint(name) = &group.start_from {
            for device in group.members.keys() {
                let load = Load::Loads(name.clone());
                self.0.insert(device.clone(), (group.generation, load));
            }
        }
    }

    pub(crate) fn end(&mut self, device: &DeviceId, generation: Generation) {
        if self.0.get(device).is_some_and(|(own, _)| *own == generation) {
            self.0.remove(device);
        }
    }

    /// Excuses the devices that were to load a checkpoint which no longer counts.
    pub(crate) fn excuse(&mut self, dropped: &CheckpointName) {
        self.0
            .retain(|_, (_, load)| !matches!(load, Load::Failed { name, .. } if name == dropped));
        for (_, load) in self.0.values_mut() {
            if matches!(load, Load::Loads(name) if name == dropped) {
                *load = Load::Excused;
            }
        }
    }
}

impl Core {
    /// Counts the failure of a trainer in `generation`, unless the checkpoint that it was to load may be the cause.
    pub(crate) fn judge_failure(&mut self, device: &DeviceId, generation: Generation, reason: &str) {
        let loading = &mut self.checkpoints.loading;
        let Some((_, load)) = loading.0.get_mut(device).filter(|(own, _)| *own == generation) else {
            return self.count_failure(device, reason);
        };

        match load {
            Load::Loads(name) if self.journal.checkpoints.contains_key(name) => {
                let name = name.clone();
                *load = Load::Failed {
                    name: name.clone(),
                    reason: reason.to_owned(),
                };
                self.checkpoint_handler().verify_again(&name);
            }
            Load::Loads(_) | Load::Excused => loading.end(device, generation),
            Load::Failed { .. } => self.count_failure(device, reason),
        }
    }

    /// Counts the failures that waited for the verification of a checkpoint, which showed no damage.
    pub(crate) fn blame_devices(&mut self, verified: &CheckpointName) {
        let waits = |load: &Load| matches!(load, Load::Failed { name, .. } if name == verified);
        let loads = &mut self.checkpoints.loading.0;
        let failed: Vec<_> = loads.extract_if(.., |_, (_, load)| waits(load)).collect();

        for (device, (generation, load)) in failed {
            if let Load::Failed { reason, .. } = load {
                self.count_failure(&device, &reason);
                self.spool_failed(&device, generation);
            }
        }
    }
}

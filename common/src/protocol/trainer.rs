//! JSON lines between a daemon and its trainers, over a Unix socket with one connection per device.
//!
//! A trainer outlives generations: it keeps the data index and, if possible, the state. The daemon may send
//! [`ToTrainer::Prepare`] first. [`ToTrainer::Start`] begins a generation, and [`ToTrainer::Join`] follows
//! when the rendezvous is known. [`ToTrainer::Quiesce`] ends the generation, and the trainer waits for the
//! next start. It drops lines of any other generation, and exits when the connection closes.
//!
//! Daemon and trainer must be of one release. The daemon names its [`VERSION`] on the command line of every trainer,
//! because an upgrade may replace the trainer's program under a running daemon.
//!
//! `m2t-trainer run FILE` reads the same `Start` from a file and trains without a daemon.

use std::net::IpAddr;
use std::path::PathBuf;

use serde::{Deserialize, Serialize};

use crate::ids::{DeviceId, Generation, Step};
use crate::protocol::machine::{DatasetInfo, ObjectVersions, StateSource, StopRequest};
use crate::protocol::manifest::Origin;
use crate::protocol::placement::Placement;
use crate::protocol::report::{DeviceEvent, Rendezvous};
use crate::protocol::sockets::PortRange;
use crate::recipe::schedule::Stretch;
use crate::recipe::{PlanError, Recipe, TrainingPlan};

/// Longest line in bytes. A recipe with a placement of 1,024 devices is much shorter.
pub const MAX_LINE: usize = 4 << 20;

/// Version of the programs that are built from these sources.
pub const VERSION: &str = env!("CARGO_PKG_VERSION");

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "m2t-trainer is version {trainer} and its worker is version {daemon}; install both from one release, and start m2t-worker again"
)]
pub struct VersionMismatch {
    daemon: String,
    trainer: String,
}

/// Fails unless a daemon and a trainer of these versions can work together.
pub fn check_versions(daemon: &str, trainer: &str) -> Result<(), VersionMismatch> {
    if daemon == trainer {
        return Ok(());
    }
    Err(VersionMismatch {
        daemon: daemon.to_owned(),
        trainer: trainer.to_owned(),
    })
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "do", rename_all = "snake_case")]
pub enum ToTrainer {
    /// Load everything that takes time, then report [`DeviceEvent::Standby`] and wait.
    Prepare(Box<Prepare>),
    /// Train in this generation. In a peer recovery, the trainer uses the state that it keeps, if any.
    Start(Box<GenerationConfig>),
    /// Connect to the group. A group of one device does not need this.
    Join {
        generation: Generation,
        rendezvous: Rendezvous,
    },
    /// Sets what the whole group does at its next step boundary.
    #[serde(rename = "boundary")]
    RequestStop {
        generation: Generation,
        /// Never weaker than an earlier request.
        #[serde(rename = "boundary")]
        stop_request: StopRequest,
    },
    /// Leave the group at once, keep the state, report [`DeviceEvent::Quiesced`] and wait.
    #[serde(rename = "hold")]
    Quiesce { generation: Generation },
    /// What became of a checkpoint that the trainer wrote to a spool.
    Delivered {
        generation: Generation,
        step: Step,
        /// Why it will never arrive. `None` if the coordinator has it, or does not need it.
        loss: Option<String>,
    },
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct FromTrainer {
    /// The trainer's current or last generation; 0 before the first.
    pub generation: Generation,
    #[serde(flatten)]
    pub event: DeviceEvent,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Prepare {
    pub recipe: Recipe,
    /// Data folder on this machine.
    pub data: PathBuf,
    /// The data set that the daemon has found. Its lists lie beside the trainer's socket.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bound: Option<DatasetInfo>,
    /// The run's output folder or this machine's spool, for the encoder of a linear evaluation.
    #[serde(default)]
    pub output: PathBuf,
    /// Whether the run has had a group before, which would have to wait for whatever the trainer leaves to its first generation.
    #[serde(default)]
    pub is_late: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct GenerationConfig {
    pub generation: Generation,
    pub device: DeviceId,
    pub placement: Placement,
    pub recipe: Recipe,
    pub data: PathBuf,
    /// See [`Prepare::bound`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bound: Option<DatasetInfo>,
    /// Number of images in the run's data set. The trainer refuses any other number.
    pub n_samples: u64,
    /// Output folder. Checkpoints go to `checkpoints/` below it.
    pub output: PathBuf,
    #[serde(default)]
    pub output_kind: OutputKind,
    /// Content of `.probe` in a shared output folder. The trainer writes there only while it finds this text.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub probe: Option<String>,
    /// The versions of objects that the daemon listed, and the coordinator accepted. The trainer refuses others.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub versions: Vec<ObjectVersions>,
    /// For the manifests of this generation's checkpoints.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    pub start_from: StateSource,
    /// The trainer refuses a checkpoint with another state, which somebody may have put there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub start_digest: Option<String>,
    /// Whether an earlier generation has evaluated the state of step 0.
    #[serde(default)]
    pub is_start_evaluated: bool,
    /// Steps of the run that failed their check. Features that were cached before the last one may be wrong.
    #[serde(default)]
    pub n_mismatches: u64,
    /// Whether placement by speed has left the group on one machine, so that it writes more checkpoints.
    #[serde(default)]
    pub is_left_alone: bool,
    /// How the schedule was fitted to deadlines, oldest first.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stretches: Vec<Stretch>,
    /// What is asked of the group already. A device that is alone might begin a step before a separate message arrives.
    #[serde(default)]
    pub stop_request: StopRequest,
    /// Address at which the other machines reach this one.
    pub address: IpAddr,
    /// Ports on which a CPU device may listen for the others.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ports: Option<PortRange>,
}

impl GenerationConfig {
    pub fn plan(&self) -> Result<TrainingPlan, PlanError> {
        Ok(self.recipe.plan(self.n_samples)?.stretched(&self.stretches))
    }
}

/// How the checkpoints in a trainer's output folder reach the coordinator.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum OutputKind {
    /// The trainer was started by hand, and there is no coordinator.
    #[default]
    Own,
    /// It is the coordinator's folder.
    Shared,
    /// The daemon sends them. A group ends only after [`ToTrainer::Delivered`].
    Spool,
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::protocol::report::StepReport;

    #[test]
    fn what_a_trainer_says_is_one_flat_line() {
        let stepped = DeviceEvent::Stepped(StepReport {
            step: Step(4),
            loss: 0.1 + 0.2,
            loss_by_rank: vec![f64::MIN_POSITIVE, 3.9],
            gradient_norm: 1e-300,
            duration: Duration::from_nanos(1_234_567_891),
            ..StepReport::default()
        });
        let held = DeviceEvent::Quiesced {
            step: Step(u64::MAX),
            broken: None,
        };
        for event in [DeviceEvent::Standby, DeviceEvent::Progress, stepped, held] {
            let said = FromTrainer {
                generation: Generation(3),
                event,
            };
            let line = serde_json::to_string(&said).unwrap();
            assert!(line.starts_with(r#"{"generation":3,"news":""#), "{line}");
            assert_eq!(serde_json::from_str::<FromTrainer>(&line).unwrap(), said);
        }
    }
}

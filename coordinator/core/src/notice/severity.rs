//! Properties of a notice for programs: its kind, its severity and the generation it is about.

use m2t_common::Generation;

use super::Notice;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Severity {
    Info,
    /// Something was lost, damaged or refused. The run continues or waits.
    Warning,
    /// The run cannot continue.
    Fatal,
}

impl Notice {
    pub fn severity(&self) -> Severity {
        match self {
            Self::Replaced { .. }
            | Self::SlowFile { .. }
            | Self::CutOff { .. }
            | Self::DataAway { .. }
            | Self::DataGivenUp { .. }
            | Self::NotFinite { .. }
            | Self::CheckpointFailed { .. }
            | Self::CheckpointAwaited { .. }
            | Self::EvaluationFailed { .. }
            | Self::Unable { .. }
            | Self::Refused { .. }
            | Self::Disconnected { .. }
            | Self::Lost { .. }
            | Self::AlsoFailed { .. }
            | Self::StandByFailed { .. }
            | Self::SetAside { .. }
            | Self::Quarantined { .. }
            | Self::MixedArithmetic { .. }
            | Self::ReplicaDiffers { .. }
            | Self::NoMajority { .. }
            | Self::Suspect { .. }
            | Self::Damaged { .. }
            | Self::Missing { .. }
            | Self::DiskFailed { .. } => Severity::Warning,
            Self::Ended { cause, .. } if !cause.is_planned() => Severity::Warning,
            Self::Failed(_) => Severity::Fatal,
            _ => Severity::Info,
        }
    }

    pub fn generation(&self) -> Option<Generation> {
        match self {
            Self::Recovering { generation }
            | Self::Formed { generation, .. }
            | Self::Recovered { generation, .. }
            | Self::Training { generation }
            | Self::Ended { generation, .. }
            | Self::AlsoFailed { generation, .. } => Some(*generation),
            _ => None,
        }
    }

    /// Returns the stable name of the notice in the event file.
    pub fn kind(&self) -> &'static str {
        match self {
            Self::Begun => "run_begun",
            Self::Continued { .. } => "run_continued",
            Self::Recovering { .. } => "recovering",
            Self::StandByFailed { .. } => "trainer_failed",
            Self::SetAside { .. } => "machine_set_aside",
            Self::Quarantined { .. } => "gpu_quarantined",
            Self::MixedArithmetic { .. } => "mixed_arithmetic",
            Self::DataBound { .. } => "data_bound",
            Self::CommandAccepted { .. } => "ordered",
            Self::Paused { .. } => "paused",
            Self::Replaced { .. } => "file_replaced",
            Self::SlowFile { .. } => "file_slow",
            Self::CutOff { .. } => "machine_cut_off",
            Self::BackInReach { .. } => "machine_back_in_reach",
            Self::DataAway { .. } | Self::DataGivenUp { .. } => "data_unreadable",
            Self::NotFinite { .. } => "not_finite",
            Self::DataBack { .. } => "data_readable",
            Self::CheckpointFailed { .. } | Self::CheckpointAwaited { .. } => "checkpoint_failed",
            Self::Evaluated { .. } => "evaluated",
            Self::EvaluationFailed { .. } => "evaluation_failed",
            Self::Attached { .. } => "machine_attached",
            Self::Reconnected { .. } => "machine_reconnected",
            Self::Ready { .. } => "machine_ready",
            Self::Unable { .. } => "machine_unable",
            Self::Refused { .. } => "machine_refused",
            Self::Disconnected { .. } => "machine_disconnected",
            Self::Lost { .. } => "machine_lost",
            Self::Leaving { .. } => "machine_leaving",
            Self::Left { .. } => "machine_left",
            Self::Formed { .. } => "generation_formed",
            Self::Recovered { .. } => "recovered",
            Self::Training { .. } => "generation_training",
            Self::Ended { .. } => "generation_ended",
            Self::AlsoFailed { .. } => "device_failed_too",
            Self::Draining { .. } => "draining",
            Self::Checkpoint { .. } => "checkpoint_complete",
            Self::Damaged { .. } => "checkpoint_damaged",
            Self::Missing { .. } => "checkpoint_missing",
            Self::ReplicaDiffers { .. } => "replica_differs",
            Self::NoMajority { .. } => "replicas_without_majority",
            Self::Suspect { .. } => "checkpoint_suspect",
            Self::DiskFailed { .. } => "disk_failed",
            Self::DiskRecovered { .. } => "disk_recovered",
            Self::Finished { .. } => "run_finished",
            Self::Stopped { .. } => "run_stopped",
            Self::Failed(_) => "run_failed",
        }
    }
}

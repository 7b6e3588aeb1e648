//! Properties of a notice for programs: its kind, its severity and the generation it is about.

use m2t_common::Generation;
use m2t_common::quality::verdict::VerdictKind;
use m2t_common::records::journal::RulingKind;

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
        self.kind_and_severity().1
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
        self.kind_and_severity().0
    }

    fn kind_and_severity(&self) -> (&'static str, Severity) {
        use Severity::{Fatal, Info, Warning};
        match self {
            Self::Begun => ("run_begun", Info),
            Self::Continued { .. } => ("run_continued", Info),
            Self::Recovering { .. } => ("recovering", Info),
            Self::StandByFailed { .. } => ("trainer_failed", Warning),
            Self::SetAside { .. } => ("machine_set_aside", Warning),
            Self::Quarantined { .. } => ("gpu_quarantined", Warning),
            Self::MixedArithmetic { .. } => ("mixed_arithmetic", Warning),
            Self::OtherLibtorch { .. } => ("other_libtorch", Warning),
            Self::DataBound { .. } => ("data_bound", Info),
            Self::CommandAccepted { .. } => ("ordered", Info),
            Self::Paused { .. } => ("paused", Info),
            Self::Replaced { .. } => ("file_replaced", Warning),
            Self::SlowFile { .. } => ("file_slow", Warning),
            Self::SlowDevice { .. } => ("device_slow", Warning),
            Self::KeepsUp { .. } => ("device_keeps_up", Info),
            Self::CutOff { .. } => ("machine_cut_off", Warning),
            Self::TrainersRestart => ("trainers_restarted", Warning),
            Self::TryingWithout { .. } => ("machines_suspected", Warning),
            Self::Isolated { .. } => ("machine_left_out", Warning),
            Self::BackInReach { .. } | Self::TrainsAgain { .. } => ("machine_back_in_reach", Info),
            Self::DataAway { .. } | Self::DataGivenUp { .. } => ("data_unreadable", Warning),
            Self::NotFinite { .. } => ("not_finite", Warning),
            Self::LastHealthy { .. } => ("healthy_checkpoint", Warning),
            Self::Unsaved { .. } => ("steps_lost", Warning),
            Self::DataBack { .. } => ("data_readable", Info),
            Self::CheckpointFailed { .. } | Self::CheckpointAwaited { .. } => ("checkpoint_failed", Warning),
            Self::Evaluated { .. } => ("evaluated", Info),
            Self::Judged { verdict } => match verdict.kind {
                VerdictKind::Collapsed => ("collapsed", Warning),
                VerdictKind::BelowStart => ("below_start", Warning),
            },
            Self::TeacherCompared { outset } if outset.is_teacher_ahead() => ("teacher_ahead", Info),
            Self::TeacherCompared { .. } => ("teacher_not_ahead", Warning),
            Self::EvaluationFailed { .. } => ("evaluation_failed", Warning),
            Self::NoOnlineProbe { .. } => ("no_online_probe", Warning),
            Self::Attached { .. } => ("machine_attached", Info),
            Self::LocalData { .. } => ("local_data", Info),
            Self::Rebalanced { .. } => ("rebalanced", Info),
            Self::Timed { .. } => ("deadline", Info),
            Self::PastDeadline | Self::DeadlineRefused { .. } => ("deadline", Warning),
            Self::Retimed { late_by, .. } if late_by.is_zero() => ("retimed", Info),
            Self::Retimed { .. } => ("retimed", Warning),
            Self::UnequalGpus => ("gpus_unequal", Warning),
            Self::SlowNetwork { .. } => ("network_slow", Warning),
            Self::CouldBeFaster { .. } => ("could_be_faster", Info),
            Self::Reconnected { .. } => ("machine_reconnected", Info),
            Self::Ready { .. } => ("machine_ready", Info),
            Self::Unable { .. } => ("machine_unable", Warning),
            Self::Refused { .. } => ("machine_refused", Warning),
            Self::Disconnected { .. } => ("machine_disconnected", Warning),
            Self::Lost { .. } => ("machine_lost", Warning),
            Self::Leaving { .. } => ("machine_leaving", Info),
            Self::Left { .. } => ("machine_left", Info),
            Self::Formed { .. } => ("generation_formed", Info),
            Self::Recovered { .. } => ("recovered", Info),
            Self::Training { .. } => ("generation_training", Info),
            Self::Ended { cause, .. } if !cause.is_planned() => ("generation_ended", Warning),
            Self::Ended { .. } => ("generation_ended", Info),
            Self::AlsoFailed { .. } => ("device_failed_too", Warning),
            Self::Draining { .. } => ("draining", Info),
            Self::Checkpoint { .. } => ("checkpoint_complete", Info),
            Self::Damaged { .. } => ("checkpoint_damaged", Warning),
            Self::Missing { .. } | Self::ImportingAgain { .. } => ("checkpoint_missing", Warning),
            Self::ReplicaDiffers { .. } => ("replica_differs", Warning),
            Self::NoMajority { .. } => ("replicas_without_majority", Warning),
            Self::Ruled(ruling) => match &ruling.kind {
                RulingKind::Copies | RulingKind::Misread => ("data_differs", Warning),
                RulingKind::Views => ("results_differ", Warning),
                RulingKind::Mixed { .. } => ("mixed_arithmetic", Warning),
                RulingKind::LeftOut { .. } => ("arithmetic_differs", Warning),
                RulingKind::Fault { faulty, .. } if faulty.is_empty() => {
                    ("results_without_majority", Warning)
                }
                RulingKind::Fault { .. } => ("device_faulty", Warning),
            },
            Self::WentBack { .. } => ("steps_undone", Warning),
            Self::Accepted { .. } => ("steps_accepted", Info),
            Self::StepNeeded { .. } => ("step_needed", Warning),
            Self::Suspect { .. } | Self::UndoneCheckpoint { .. } => ("checkpoint_suspect", Warning),
            Self::Unlogged(_) => ("metrics_lost", Warning),
            Self::DiskFailed { .. } | Self::FolderAwaited { .. } => ("disk_failed", Warning),
            Self::FolderGivenUp { .. } => ("output_lost", Fatal),
            Self::DiskRecovered { .. } => ("disk_recovered", Info),
            Self::Finished { .. } => ("run_finished", Info),
            Self::Stopped { .. } => ("run_stopped", Info),
            Self::Failed(_) => ("run_failed", Fatal),
        }
    }
}

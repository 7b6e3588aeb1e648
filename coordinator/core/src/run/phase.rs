//! Phases of a run and the transitions between them. Each phase carries the data that is meaningful in it, and
//! nothing else. Other files may change data within a phase, but only this file assigns a phase.

use std::time::Duration;

use m2t_common::protocol::machine::{RunOutcome, StopRequest};
use m2t_common::protocol::status::PhaseName;
use m2t_common::{DeviceId, Generation, MachineName, Step, Timestamp};

use crate::reason::{DrainReason, EndCause, RunFailure};
use crate::run::group::{LiveGroup, MemberStage};
use crate::run::survivors::SurvivorSteps;

#[derive(Debug)]
pub(crate) enum Phase {
    Gathering {
        n_available: usize,
        /// When `n_available` last changed.
        since: Timestamp,
    },
    /// A generation is active, or has just ended.
    Generation(Box<LiveGroup>, GroupPhase),
    /// Machines stay connected, but no generation forms.
    Paused,
    Finished {
        step: Step,
    },
    Stopped {
        resume_from: Step,
    },
    Failed(RunFailure),
}

/// Phases of one generation. They stand beside the group, so that a transition leaves the group in place.
#[derive(Debug)]
pub(crate) enum GroupPhase {
    /// The coordinator was restarted, and the generation of the journal may still be training.
    Recovering {
        /// When members that have not reported count as gone.
        until: Timestamp,
    },
    /// Ranks are placed. Trainers load the state and connect to each other.
    Forming { until: Timestamp },
    Training {
        /// Time of the last committed step or evaluation round; at first, the start of training.
        progressed: Timestamp,
        /// Since when the group could grow but waits for machines that are still joining.
        spare_since: Option<Timestamp>,
    },
    /// All devices stop at the next step boundary.
    Draining {
        why: DrainReason,
        stop_request: StopRequest,
        until: Timestamp,
    },
    /// The generation ended. The next one starts from the newest state among the survivors.
    Regrouping(Survivors),
}

/// What is left of a generation that ended.
#[derive(Debug)]
pub(crate) struct Survivors {
    pub(crate) steps: SurvivorSteps,
    /// When the wait for replacements ends.
    pub(crate) replace_until: Timestamp,
    /// How long a trainer may take to quiesce.
    pub(crate) within: Duration,
    /// When the regroup continues without devices that have not answered.
    pub(crate) until: Timestamp,
    /// Why the generation ended, until that is announced. Only the survivors' answers tell who is gone
    /// after a collective failed.
    pub(crate) unannounced: Option<EndCause>,
}

/// Transitions.
impl Phase {
    pub(crate) fn gathering(since: Timestamp) -> Self {
        Self::Gathering {
            n_available: 0,
            since,
        }
    }

    pub(crate) fn gather(&mut self, since: Timestamp) {
        *self = Self::gathering(since);
    }

    pub(crate) fn pause(&mut self) {
        *self = Self::Paused;
    }

    pub(crate) fn recover(&mut self, group: LiveGroup, until: Timestamp) {
        *self = Self::Generation(Box::new(group), GroupPhase::Recovering { until });
    }

    pub(crate) fn form(&mut self, group: LiveGroup, until: Timestamp) {
        *self = Self::Generation(Box::new(group), GroupPhase::Forming { until });
    }

    /// Gives a generation that was forming when the coordinator was restarted the time to do so.
    pub(crate) fn form_on(&mut self, until: Timestamp) {
        if let Self::Generation(_, phase @ GroupPhase::Recovering { .. }) = self {
            *phase = GroupPhase::Forming { until };
        }
    }

    /// Begins to train once every member is ready. Returns the generation if it began just now.
    pub(crate) fn train_when_ready(&mut self, now: Timestamp) -> Option<Generation> {
        match self {
            Self::Generation(group, phase @ (GroupPhase::Forming { .. } | GroupPhase::Recovering { .. }))
                if group.have_all_reached(MemberStage::Running) =>
            {
                *phase = GroupPhase::Training {
                    progressed: now,
                    spare_since: None,
                };
                Some(group.generation)
            }
            _ => None,
        }
    }

    /// Begins a drain if the group forms or trains. Returns whether it does.
    pub(crate) fn drain(&mut self, why: DrainReason, stop_request: StopRequest, until: Timestamp) -> bool {
        let Self::Generation(_, phase @ (GroupPhase::Forming { .. } | GroupPhase::Training { .. })) = self
        else {
            return false;
        };
        *phase = GroupPhase::Draining {
            why,
            stop_request,
            until,
        };
        true
    }

    pub(crate) fn regroup(&mut self, survivors: Survivors) {
        if let Self::Generation(_, phase) = self {
            *phase = GroupPhase::Regrouping(survivors);
        }
    }

    pub(crate) fn finish(&mut self, step: Step) {
        *self = Self::Finished { step };
    }

    pub(crate) fn stop(&mut self, resume_from: Step) {
        *self = Self::Stopped { resume_from };
    }

    pub(crate) fn fail(&mut self, failure: RunFailure) {
        *self = Self::Failed(failure);
    }
}

impl Phase {
    /// Returns the group of the current generation; `None` if no generation is active.
    pub(crate) fn group(&self) -> Option<&LiveGroup> {
        match self {
            Self::Generation(_, GroupPhase::Regrouping(_)) => None,
            other => other.reporting_group(),
        }
    }

    /// Returns the group whose events count: the active one or, during a regroup, the one that just ended.
    pub(crate) fn reporting_group(&self) -> Option<&LiveGroup> {
        match self {
            Self::Generation(group, _) => Some(group),
            _ => None,
        }
    }

    pub(crate) fn reporting_group_mut(&mut self) -> Option<&mut LiveGroup> {
        match self {
            Self::Generation(group, _) => Some(group),
            _ => None,
        }
    }

    /// Returns the devices whose events count.
    pub(crate) fn members(&self) -> impl Iterator<Item = &DeviceId> {
        let group = self.reporting_group();
        group.into_iter().flat_map(|group| group.members.keys())
    }

    pub(crate) fn has_member(&self, device: &DeviceId) -> bool {
        self.reporting_group()
            .is_some_and(|group| group.members.contains_key(device))
    }

    /// Whether a machine belongs to the active generation.
    pub(crate) fn has_machine(&self, machine: &MachineName) -> bool {
        self.group().is_some_and(|group| group.has_machine(machine))
    }

    /// Whether a machine hosts a device that has not left the active generation yet.
    pub(crate) fn needs_machine(&self, machine: &MachineName) -> bool {
        let mut members = self
            .group()
            .into_iter()
            .flat_map(|group| group.members_of(machine));
        members.any(|member| member.stage() < MemberStage::Quiesced)
    }

    pub(crate) fn drains_for(&self, reason: DrainReason) -> bool {
        matches!(self, Self::Generation(_, GroupPhase::Draining { why, .. }) if *why == reason)
    }

    /// Returns the members that may have a state during a regroup; `None` at any other time.
    pub(crate) fn survivors(&self) -> Option<&SurvivorSteps> {
        match self {
            Self::Generation(_, GroupPhase::Regrouping(survivors)) => Some(&survivors.steps),
            _ => None,
        }
    }

    /// Removes devices that have no state or can no longer be reached.
    pub(crate) fn drop_survivors(&mut self, is_gone: impl Fn(&DeviceId) -> bool) {
        if let Self::Generation(_, GroupPhase::Regrouping(survivors)) = self {
            survivors.steps.retain(|device, _| !is_gone(device));
        }
    }

    pub(crate) fn end_replace_wait(&mut self) {
        if let Self::Generation(_, GroupPhase::Regrouping(survivors)) = self {
            survivors.replace_until = Timestamp(0);
        }
    }

    pub(crate) fn drop_survivor(&mut self, device: &DeviceId) {
        if let Self::Generation(_, GroupPhase::Regrouping(survivors)) = self {
            survivors.steps.remove(device);
        }
    }

    /// Waits for the answers of members that have returned, at least until `until`.
    pub(crate) fn await_survivors(&mut self, until: Timestamp, is_back: impl Fn(&DeviceId) -> bool) {
        if let Self::Generation(group, GroupPhase::Regrouping(survivors)) = self {
            for device in group.members.keys().filter(|device| is_back(device)) {
                survivors.steps.expect(device);
                survivors.until = survivors.until.max(until);
            }
        }
    }

    pub(crate) fn outcome(&self) -> Option<RunOutcome> {
        match self {
            Self::Finished { .. } => Some(RunOutcome::Finished),
            Self::Stopped { .. } => Some(RunOutcome::Stopped),
            Self::Failed(failure) => Some(failure.outcome()),
            Self::Gathering { .. } | Self::Generation(..) | Self::Paused => None,
        }
    }

    pub(crate) fn name(&self) -> PhaseName {
        match self {
            Self::Gathering { .. } => PhaseName::Gathering,
            Self::Generation(_, phase) => match phase {
                GroupPhase::Forming { .. } => PhaseName::Forming,
                GroupPhase::Recovering { .. } => PhaseName::Recovering,
                GroupPhase::Regrouping(_) => PhaseName::Regrouping,
                GroupPhase::Training { .. } => PhaseName::Training,
                GroupPhase::Draining { .. } => PhaseName::Draining,
            },
            Self::Paused => PhaseName::Paused,
            Self::Finished { .. } => PhaseName::Finished,
            Self::Stopped { .. } => PhaseName::Stopped,
            Self::Failed(_) => PhaseName::Failed,
        }
    }
}

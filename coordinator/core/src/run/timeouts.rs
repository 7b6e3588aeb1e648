//! Timeouts: what the core does when nothing else happens.

use std::time::Duration;

use m2t_common::Timestamp;

use crate::run::group::MemberStage;
use crate::run::machines::links::{PROBE_TIME, ProbeReason};
use crate::run::phase::{GroupPhase, Phase, Survivors};
use crate::{Core, EndCause};

impl Core {
    /// Returns when the shell must pass an [`Input::Tick`](crate::Input::Tick) at the latest; `None` if no
    /// timeout is running.
    pub fn next_deadline(&self) -> Option<Timestamp> {
        let is_ahead = |at: &Timestamp| *at > self.out.now;
        let phase = match &self.phase {
            Phase::Gathering { .. } if self.journal.is_unsettled() => None,
            Phase::Gathering { n_available, since } => {
                let has_devices = *n_available >= self.n_needed() || self.is_test_due();
                let enough = has_devices && self.checkpoints.verifying.is_empty();
                let is_decided = (enough && !self.must_wait()) || self.all_set_aside().is_some();
                let wait = if self.is_anyone_joining() || self.awaited_spool().is_some() {
                    self.settings.patience()
                } else {
                    self.settings.grace()
                };
                let with_fewer = self
                    .may_begin_with_fewer()
                    .then(|| since.after(self.settings.patience()));
                is_decided.then(|| since.after(wait)).or(with_fewer)
            }
            Phase::Generation(_, phase) => match phase {
                GroupPhase::Recovering { until }
                | GroupPhase::Forming { until }
                | GroupPhase::Draining { until, .. } => Some(*until),
                GroupPhase::Regrouping(Survivors {
                    replace_until, until, ..
                }) => [*until, *replace_until].into_iter().filter(is_ahead).min(),
                GroupPhase::Training { progressed, .. } => {
                    let stalled = progressed.after(self.step_deadline());
                    let others = [
                        self.growth_deadline(),
                        self.data_deadline(),
                        self.probe_deadline(),
                    ];
                    others.into_iter().flatten().chain([stalled]).min()
                }
            },
            Phase::Paused | Phase::Finished { .. } | Phase::Stopped { .. } | Phase::Failed(_) => None,
        };

        let loss = self.connections.next_loss();
        let pause = Some(self.regroup.not_before).filter(is_ahead);
        let goes_on = self.phase.outcome().is_none();
        let probes = self.links.next_deadline().filter(|_| goes_on);
        let awaited = self.awaited().map(|(_, until)| until);
        let roll_call = self.roll_call.map(|call| call.until);
        let better_data = self.unsuitable.as_ref().map(|data| data.until);
        let better_data = better_data.filter(|until| goes_on && is_ahead(until));
        let halt = self.pause_deadline().or(self.waiting_deadline());

        let all = [loss, phase, pause, probes, awaited, roll_call, better_data, halt];
        Some(self.out.wall_time(all.into_iter().flatten().min()?))
    }

    pub(crate) fn tick(&mut self) {
        let now = self.out.now;
        for (name, by) in self.connections.overdue(now) {
            self.lose_machine(&name, by);
        }

        let Phase::Generation(group, phase) = &self.phase else {
            return;
        };
        let after = self.settings.patience();
        match *phase {
            GroupPhase::Recovering { until } if until <= now => {
                self.recovering_timed_out(group.members_before(MemberStage::Running));
            }
            GroupPhase::Forming { until } if until <= now => {
                let devices = group.members_before(MemberStage::Running);
                self.end_generation(EndCause::NotReady { devices, after });
            }
            GroupPhase::Draining { until, .. } if until <= now => {
                let devices = group.members_before(MemberStage::Quiesced);
                self.end_generation(EndCause::NotDrained { devices, after });
            }
            // In a collective every device waits for all others, so the coordinator cannot tell which one hangs. It
            // asks all trainers to quiesce, and the daemon of the hung one kills it.
            GroupPhase::Training { progressed, .. } if progressed.after(self.step_deadline()) <= now => {
                let step = self.progress.committed.next();
                let after = self.step_deadline();
                self.end_generation(EndCause::Stalled { step, after });
            }
            _ if self.probe_deadline().is_some_and(|at| at <= now) => self.probe_links(ProbeReason::Hang),
            _ => {}
        }
    }

    /// Returns how long a step may take before the group counts as hung. After a few measured steps, this is
    /// ten times the longest recent one. It is at least ten heartbeat timeouts, because a checkpoint on a
    /// slow disk delays a step.
    pub(crate) fn step_deadline(&self) -> Duration {
        let floor = self.settings.timeouts().step();
        match self.pacing.history().longest_of_enough() {
            Some(longest) => (longest * 10).max(floor),
            None => self.settings.patience(),
        }
    }

    /// Returns when the machines of a group that makes no progress probe each other, so that the result is there
    /// when the group counts as hung. `None` once they have done so.
    pub(crate) fn probe_deadline(&self) -> Option<Timestamp> {
        let Phase::Generation(_, GroupPhase::Training { progressed, .. }) = self.phase else {
            return None;
        };
        let wait = self.step_deadline().saturating_sub(PROBE_TIME);
        (self.links.probed_at <= progressed).then(|| progressed.after(wait))
    }

    /// Counts the deadline of the phase from now, because a device of the group made progress.
    pub(crate) fn postpone_deadline(&mut self) {
        let now = self.out.now;
        let patience = now.after(self.settings.patience());
        let reconnect = self.settings.heartbeat_timeout();
        let Phase::Generation(_, phase) = &mut self.phase else {
            return;
        };

        match phase {
            GroupPhase::Training { progressed, .. } => *progressed = now,
            GroupPhase::Forming { until } | GroupPhase::Draining { until, .. } => {
                *until = (*until).max(patience);
            }
            GroupPhase::Regrouping(Survivors { within, until, .. }) => {
                *until = (*until).max(now.after(*within + reconnect));
            }
            GroupPhase::Recovering { .. } => {}
        }
    }
}

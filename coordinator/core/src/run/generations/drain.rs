//! Drains, and the ways in which a run ends. In a drain all devices stop after the same step, with a
//! checkpoint or with their state in memory.
//!
//! A group also grows, or splits its batch again, by a drain (see `placing`). All members stop at the next step boundary with
//! their state in memory, and the next generation has the better placement.

use m2t_common::protocol::machine::{RunOutcome, StopRequest, ToMachine};
use m2t_common::records::journal::RosterChange;
use m2t_common::{DeviceId, MachineName, Step, Timestamp};

use crate::run::group::MemberStage;
use crate::run::phase::{GroupPhase, Phase};
use crate::{Core, DrainReason, Effect, EndCause, JournalRecord, Notice, RunFailure};

impl Core {
    /// Stops the run. A group that trains drains first, and a state that exists only in memory is saved
    /// first. A generation that is forming from the disk has nothing to lose.
    pub(crate) fn stop(&mut self) {
        match &mut self.phase {
            Phase::Generation(group, phase) => match phase {
                GroupPhase::Forming { .. } if !group.starts_from_memory() => self.stopped(),
                GroupPhase::Forming { .. } | GroupPhase::Training { .. } => {
                    self.begin_drain(DrainReason::Stop);
                }
                GroupPhase::Draining {
                    why, stop_request, ..
                } if !matches!(why, DrainReason::LastStep | DrainReason::Stop) => {
                    *why = DrainReason::Stop;
                    *stop_request = StopRequest::Stop;
                    self.assign_all();
                }
                GroupPhase::Draining { .. } => self.checkpoint_handler().explain_delay(),
                GroupPhase::Recovering { .. } | GroupPhase::Regrouping(_) => self.regroup.stopping = true,
            },
            // A device may keep a state that is not on disk.
            Phase::Gathering { .. } | Phase::Paused => {
                self.regroup.stopping = true;
                self.phase.gather(self.out.now);
            }
            Phase::Finished { .. } | Phase::Stopped { .. } | Phase::Failed(_) => {}
        }
    }

    /// Asks a group that forms or trains to stop at the next step boundary, with a time limit.
    pub(crate) fn begin_drain(&mut self, why: DrainReason) {
        let until = self.out.now.after(self.settings.patience());
        let stop_request = self.stop_request_for(why);
        if self.phase.drain(why, stop_request, until) {
            self.notify(Notice::Draining { why });
            self.assign_all();
        }
    }

    /// Returns whether the group writes a checkpoint or keeps its state in memory. It needs a checkpoint if
    /// the run stops, or if too few devices remain to continue, or none that is trusted.
    fn stop_request_for(&self, why: DrainReason) -> StopRequest {
        match why {
            DrainReason::LastStep => StopRequest::Continue,
            DrainReason::Stop
            | DrainReason::Pause
            | DrainReason::Rollback
            | DrainReason::Restart
            | DrainReason::TooDamaged => StopRequest::Stop,
            DrainReason::Test if self.keeps_state_in_memory() => StopRequest::Quiesce,
            _ if self.can_go_on_from_memory() => StopRequest::Quiesce,
            _ => StopRequest::Stop,
        }
    }

    /// Whether enough members stay for another generation, and one of them can hand its state over.
    fn can_go_on_from_memory(&self) -> bool {
        if !self.keeps_state_in_memory() {
            return false;
        }

        let stays = |device: &&DeviceId| {
            let machine = self.members.get(&device.machine);
            machine.is_some_and(|machine| self.may_join(machine))
        };
        let staying: Vec<&DeviceId> = self.phase.members().filter(stays).collect();
        let has_source = staying.iter().any(|device| !self.journal.distrusts(device));
        has_source && staying.len() >= self.n_needed()
    }

    /// Starts a drain if the run is to stop or pause, if a machine of the group leaves, or if the run needs another length.
    /// Otherwise lets the group grow.
    pub(crate) fn settle_training(&mut self) {
        let is_off_schedule = self.follow_proposals();

        let leaving = self.members.leaving();
        let going = leaving.iter().chain(self.journal.set_aside.keys());
        let is_needed =
            |name: &&MachineName| self.members.get(name).is_some() && self.phase.needs_machine(name);
        let last = self.progress.last_step();

        let why = if last.is_some_and(|last| self.progress.committed >= last) {
            DrainReason::LastStep
        } else if self.regroup.stopping {
            DrainReason::Stop
        } else if self.too_damaged().is_some() {
            DrainReason::TooDamaged
        } else if self.journal.paused {
            DrainReason::Pause
        } else if self.journal.is_unsettled() {
            DrainReason::Rollback
        } else if let Some(first) = going.filter(is_needed).min() {
            if leaving.contains(first) {
                DrainReason::Leaving
            } else {
                DrainReason::SetAside
            }
        } else if is_off_schedule {
            DrainReason::Retime
        } else {
            return self.settle_growth();
        };
        self.begin_drain(why);
    }

    /// Starts a drain if there is a better placement. First waits for machines that are still joining, so that several
    /// newcomers cost only one drain.
    fn settle_growth(&mut self) {
        let why = self.better_placement();
        let now = self.out.now;
        let deadline = self.growth_deadline();
        let is_alone = why.is_some() && !self.is_anyone_joining();
        let Phase::Generation(_, GroupPhase::Training { spare_since, .. }) = &mut self.phase else {
            return;
        };

        match (why, *spare_since) {
            (None, _) => *spare_since = None,
            (Some(_), None) if !is_alone => *spare_since = Some(now),
            (Some(_), Some(_)) if !is_alone && deadline.is_none_or(|deadline| now < deadline) => {}
            (Some(why), _) => self.begin_drain(why),
        }
    }

    /// Returns when the wait for joining machines ends.
    pub(crate) fn growth_deadline(&self) -> Option<Timestamp> {
        match &self.phase {
            Phase::Generation(_, GroupPhase::Training { spare_since, .. }) => {
                spare_since.map(|since| since.after(self.settings.grace()))
            }
            _ => None,
        }
    }

    /// Ends a drain once every device has stopped and the checkpoint is verified.
    pub(crate) fn settle_drain(&mut self) {
        let Phase::Generation(group, GroupPhase::Draining { why, .. }) = &self.phase else {
            return;
        };
        if !group.have_all_reached(MemberStage::Quiesced) {
            return;
        }
        let all_stopped = group.have_all_reached(MemberStage::Stopped);
        if all_stopped && !self.checkpoints.verifying.is_empty() {
            return;
        }

        // Without a whole checkpoint of the last step, the run has no result.
        let is_saved = self.checkpoints.damaged != Some(self.progress.committed);
        let finished = is_saved && group.have_all_reached(MemberStage::Finished);
        let step = self.progress.committed;
        match (finished, group.final_digest.clone(), *why) {
            _ if self.journal.is_unsettled() => self.end_generation(EndCause::Drained { step }),
            (true, Some(digest), _) => self.finish(step, digest),
            (_, _, DrainReason::Stop) if all_stopped && !self.is_only_in_memory(step) => self.stopped(),
            _ => self.end_generation(EndCause::Drained { step }),
        }
    }

    pub(crate) fn finish(&mut self, step: Step, state_digest: String) {
        // A device that has finished wrote the last checkpoint, even if the report of it was lost.
        self.journal.count_steps_up_to(step, &mut self.out);
        if self.journal.finished.is_none() {
            self.give_up_reports(step);
            if self.fail_if_collapsed() {
                return;
            }
        }
        self.persist(JournalRecord::Finished {
            step,
            state_digest: state_digest.clone(),
        });

        self.phase.finish(step);
        self.end(Notice::Finished { step, state_digest });
    }

    /// Ends the run for this coordinator. The next one does not look for the generation, whose trainers exit.
    pub(crate) fn stopped(&mut self) {
        if !self.journal.is_ended() {
            self.persist(JournalRecord::Ended);
        }
        if let Some(refusal) = self.regroup.refusal.take() {
            return self.fail(refusal);
        }

        let resume_from = self.journal.start_step();
        self.give_up_reports(resume_from);
        self.report_unsaved_steps(resume_from);
        if let Some(failure) = self.conclude_halt() {
            return self.fail(failure);
        }

        self.phase.stop(resume_from);
        self.end(Notice::Stopped {
            resume_from,
            is_paused: self.journal.paused,
        });
    }

    /// Warns if the run continues from `kept` although it has committed later steps.
    pub(crate) fn report_unsaved_steps(&mut self, kept: Step) {
        let reached = self.progress.committed;
        if kept < reached {
            self.notify(Notice::Unsaved { reached, kept });
        }
    }

    pub(crate) fn fail(&mut self, failure: RunFailure) {
        self.phase.fail(failure.clone());
        self.end(Notice::Failed(failure));
    }

    /// Announces the end of the run and dismisses every machine.
    fn end(&mut self, notice: Notice) {
        let committed = self.progress.committed;
        self.samples.close(committed, &self.progress, &mut self.out);

        let outcome = self.outcome().unwrap_or(RunOutcome::Stopped);
        self.notify(notice);
        if outcome == RunOutcome::Interrupted {
            self.release_drained();
        } else if self.journal.roster.has_any_to_release() {
            self.change_roster(RosterChange::Released);
        }

        self.roll_call = None;
        for name in std::mem::take(&mut self.members).names() {
            if let Some(stream) = self.connections.remove(&name).and_then(|contact| contact.stream) {
                self.out.send_final(stream, ToMachine::Dismiss(outcome));
            }
        }
        self.out.push(Effect::Exit(outcome));
    }
}

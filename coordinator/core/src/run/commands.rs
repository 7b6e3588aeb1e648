//! Operator commands: begin, pause, resume and stop the run, and set its deadline; drain, readmit and dismiss a machine.
//!
//! A pause is journalled, and not only a phase, because it must outlast whatever happens next. A paused run
//! stays paused when its coordinator restarts. A run that is regrouping pauses as soon as its state is saved.

use m2t_common::protocol::machine::RunOutcome;
use m2t_common::protocol::operator_command::{
    CommandAccepted, CommandRefused, CommandReply, OperatorCommand,
};
use m2t_common::protocol::status::PhaseName;
use m2t_common::records::journal::RosterChange;
use m2t_common::{MachineName, Timestamp};

use crate::input::RequestId;
use crate::pacing::Change;
use crate::run::idle::Idle;
use crate::run::phase::{GroupPhase, Phase};
use crate::{Core, DrainReason, Effect, EndCause, JournalRecord, Notice};

impl Core {
    /// Journals a command, answers the operator, then carries the command out. The answer comes first because
    /// the command may end the run. If the command must outlast a restart, the answer waits for its record.
    pub(crate) fn handle_command(&mut self, request: RequestId, command: OperatorCommand) {
        let reply = match self.validate_command(command.clone()) {
            Ok(accepted) => CommandReply::Accepted(accepted),
            Err(refused) => {
                let reply = CommandReply::Refused(refused);
                return self.out.push(Effect::Reply { request, reply });
            }
        };

        let reply = Effect::Reply { request, reply };
        match command.clone() {
            // An operator's pause has no limit.
            OperatorCommand::Pause if !self.journal.paused || self.is_pause_limited() => {
                self.reply_after(JournalRecord::Paused, reply);
            }
            OperatorCommand::Elastic if !self.journal.is_elastic => {
                self.reply_after(JournalRecord::Elastic, reply);
            }
            OperatorCommand::Deadline(within) => {
                let deadline = Some(self.deadline_in(within));
                self.reply_after(JournalRecord::Deadline { deadline }, reply);
            }
            OperatorCommand::RemoveDeadline => self.reply_after(JournalRecord::DeadlineRemoved, reply),
            OperatorCommand::Resume => self.reply_after(JournalRecord::Resumed, reply),
            OperatorCommand::ResumeFrom(step) => self.reply_after(JournalRecord::ResumedFrom { step }, reply),
            OperatorCommand::Readmit(machine) => {
                for device in self.faulty_of(&machine) {
                    self.persist(JournalRecord::Acquitted { device });
                }
                self.reply_after(JournalRecord::Readmitted { machine }, reply);
            }
            OperatorCommand::Drain(machine) => {
                self.change_roster(RosterChange::Removed { machine });
                self.out.push(reply);
            }
            OperatorCommand::Dismiss(machine) => {
                self.reply_after(JournalRecord::Roster(RosterChange::Removed { machine }), reply);
            }
            _ => self.out.push(reply),
        }

        self.notify(Notice::CommandAccepted {
            command: command.clone(),
        });
        match command {
            OperatorCommand::Pause => self.pause(),
            OperatorCommand::Resume | OperatorCommand::ResumeFrom(_) => self.resume(),
            OperatorCommand::Stop => self.request_stop(RunOutcome::Stopped),
            OperatorCommand::Drain(machine) => self.leaving(&machine),
            OperatorCommand::Readmit(machine) => self.readmit(&machine),
            OperatorCommand::Dismiss(machine) => self.stop_awaiting(&machine),
            OperatorCommand::Begin => self.stop_waiting(),
            OperatorCommand::Deadline(_) | OperatorCommand::RemoveDeadline => {
                self.pacing.note(Change::DeadlineSet);
            }
            OperatorCommand::Elastic => {}
        }
    }

    fn validate_command(&self, command: OperatorCommand) -> Result<CommandAccepted, CommandRefused> {
        if command == OperatorCommand::Stop && self.is_folder_gone() {
            return Ok(CommandAccepted::WillStop);
        }

        // The last checkpoint may need the disk of a machine that is set aside.
        let is_readmission = matches!(command, OperatorCommand::Readmit(_));
        let is_ending = self.phase.drains_for(DrainReason::LastStep) && !is_readmission;
        if self.phase.outcome().is_some() || is_ending {
            return Err(CommandRefused::Over);
        }

        let trains = self.phase.reporting_group().is_some();
        let at = self.journal.start_step();
        let attached = self.members.names();
        let set_aside = Vec::from_iter(self.journal.set_aside.keys().cloned());
        let is_out = |machine: &_| {
            set_aside.contains(machine)
                || self.members.has_quarantined(machine)
                || self.regroup.isolation.leaves_out(machine)
                || !self.faulty_of(machine).is_empty()
        };

        match command {
            OperatorCommand::Pause if trains => Ok(CommandAccepted::WillPause),
            OperatorCommand::Pause => Ok(CommandAccepted::Paused { at }),
            OperatorCommand::Resume if self.journal.paused => self.validate_resume(),
            OperatorCommand::ResumeFrom(step) => self.validate_resume_from(step),
            OperatorCommand::Resume => Err(CommandRefused::NotPaused),
            OperatorCommand::Stop => Ok(CommandAccepted::WillStop),
            OperatorCommand::Drain(machine) if attached.contains(&machine) => {
                Ok(CommandAccepted::WillDrain { machine })
            }
            OperatorCommand::Drain(machine) => Err(CommandRefused::NoSuchMachine { machine, attached }),
            OperatorCommand::Readmit(machine) if is_out(&machine) => {
                Ok(CommandAccepted::Readmitted { machine })
            }
            OperatorCommand::Readmit(machine) => Err(CommandRefused::NotSetAside { machine, set_aside }),
            OperatorCommand::Dismiss(machine) if self.journal.roster.lost.contains_key(&machine) => {
                Ok(CommandAccepted::Dismissed { machine })
            }
            OperatorCommand::Dismiss(machine) => {
                let lost = self.journal.roster.lost.keys().cloned().collect();
                Err(CommandRefused::NotLost { machine, lost })
            }
            OperatorCommand::Begin => self.validate_begin(),
            OperatorCommand::Deadline(within) => self.validate_deadline(within),
            OperatorCommand::RemoveDeadline => Ok(CommandAccepted::DeadlineRemoved),
            OperatorCommand::Elastic => match self.settings.recipe.needs_whole_ranks() {
                None => Ok(CommandAccepted::Elastic),
                Some(cause) => Err(CommandRefused::CannotBeElastic(cause)),
            },
        }
    }

    fn validate_begin(&self) -> Result<CommandAccepted, CommandRefused> {
        if !matches!(self.phase.name(), PhaseName::Gathering | PhaseName::Regrouping) {
            return Err(CommandRefused::NotWaiting);
        }

        match self.n_available().min(self.settings.n_wanted()) as u64 {
            0 => Err(CommandRefused::NoDevices),
            n_devices => Ok(CommandAccepted::WillBegin { n_devices }),
        }
    }

    /// Lowers both limits to the devices that are ready. The next coordinator takes its own options again.
    fn stop_waiting(&mut self) {
        let n_devices = u32::try_from(self.n_available()).unwrap_or(u32::MAX);
        self.settings.start_devices = self.settings.start_devices.min(n_devices);
        self.settings.min_devices = self.settings.min_devices.min(n_devices);
        self.phase.end_replace_wait();
    }

    fn stop_awaiting(&mut self, machine: &MachineName) {
        self.regroup.lost.remove(machine);
        if self.journal.roster.lost.is_empty() {
            self.phase.end_replace_wait();
        }
    }

    fn pause(&mut self) {
        match &self.phase {
            // The group has started from a checkpoint and done no step, so nothing is lost.
            Phase::Generation(group, GroupPhase::Forming { .. }) if !group.starts_from_memory() => {
                self.end_generation(EndCause::Paused);
            }
            _ => self.begin_drain(DrainReason::Pause),
        }
    }

    fn resume(&mut self) {
        // The run gets the whole time again, also for its data.
        self.regroup.idle = Idle::default();
        self.leave_pause();
    }

    pub(crate) fn leave_pause(&mut self) {
        self.members.outages.clear();
        self.unattended.paused_at = None;
        if matches!(self.phase, Phase::Paused) {
            self.phase.gather(Timestamp(0));
            self.assign_all();
        }
    }

    /// Replaces `Gathering` with `Paused` for as long as the run is to be paused.
    pub(crate) fn settle_pause(&mut self) {
        if self.journal.paused && matches!(self.phase, Phase::Gathering { .. }) {
            self.phase.pause();
            // The pause does not count as part of a regroup.
            self.regroup.timer = None;
            if self.journal.paused_by.is_some() {
                self.unattended.paused_at.get_or_insert(self.out.now);
            }

            let step = self.journal.start_step();
            let ways = self.ways_to_resume() + &self.end_of_pause();
            self.notify(Notice::Paused { step, ways });
            self.assign_all();
            self.check_data_again();
        }
    }
}

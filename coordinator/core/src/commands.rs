//! Operator commands: pause, resume and stop the run; drain and readmit a machine.
//!
//! A pause is journalled, and not only a phase, because it must outlast whatever happens next. A paused run
//! stays paused when its coordinator restarts. A run that is regrouping pauses as soon as its state is saved.

use m2t_common::Timestamp;
use m2t_common::operator_command::{CommandAccepted, CommandRefused, CommandReply, OperatorCommand};

use crate::drain::starts_from_memory;
use crate::input::RequestId;
use crate::phase::{GroupPhase, Phase};
use crate::{Core, DrainReason, Effect, EndCause, JournalRecord, Notice};

impl Core {
    /// Journals a command, answers the operator, then carries the command out. The answer comes first because
    /// the command may end the run. If the command must outlast a restart, the answer waits for its record.
    pub(crate) fn handle_command(&mut self, request: RequestId, command: OperatorCommand) {
        let answer = self.validate_command(&command);
        let accepted = matches!(answer, CommandReply::Accepted(_));
        let record = match &command {
            OperatorCommand::Pause if !self.journal.paused => Some(JournalRecord::Paused),
            OperatorCommand::Resume => Some(JournalRecord::Resumed),
            OperatorCommand::Readmit(machine) => Some(JournalRecord::Readmitted {
                machine: machine.clone(),
            }),
            _ => None,
        };
        let reply = Effect::Reply {
            request,
            reply: answer,
        };
        match record.filter(|_| accepted) {
            Some(record) => {
                self.persist(record);
                self.reply_when_durable(reply);
            }
            None => self.out.push(reply),
        }
        if accepted {
            self.notify(Notice::CommandAccepted {
                command: command.clone(),
            });
            match command {
                OperatorCommand::Pause => self.pause(),
                OperatorCommand::Resume => self.resume(),
                OperatorCommand::Stop => self.stop(),
                OperatorCommand::Drain(machine) => self.leaving(&machine),
                OperatorCommand::Readmit(machine) => self.readmit(&machine),
            }
        }
    }

    fn validate_command(&self, command: &OperatorCommand) -> CommandReply {
        let finishing = matches!(
            self.phase,
            Phase::Generation(
                _,
                GroupPhase::Draining {
                    why: DrainReason::LastStep,
                    ..
                }
            )
        );
        if self.phase.outcome().is_some() || finishing {
            return CommandReply::Refused(CommandRefused::Over);
        }
        let trains = self.phase.reporting_group().is_some();
        match command {
            OperatorCommand::Pause if trains => CommandReply::Accepted(CommandAccepted::WillPause),
            OperatorCommand::Pause => CommandReply::Accepted(CommandAccepted::Paused {
                at: self.journal.start_step(),
            }),
            OperatorCommand::Resume if self.journal.paused => {
                CommandReply::Accepted(CommandAccepted::Resumed)
            }
            OperatorCommand::Resume => CommandReply::Refused(CommandRefused::NotPaused),
            OperatorCommand::Stop => CommandReply::Accepted(CommandAccepted::WillStop),
            OperatorCommand::Drain(machine) if self.members.get(machine).is_some() => {
                CommandReply::Accepted(CommandAccepted::WillDrain {
                    machine: machine.clone(),
                })
            }
            OperatorCommand::Readmit(machine)
                if self.journal.set_aside.contains_key(machine) || self.members.has_quarantined(machine) =>
            {
                CommandReply::Accepted(CommandAccepted::Readmitted {
                    machine: machine.clone(),
                })
            }
            OperatorCommand::Readmit(machine) => CommandReply::Refused(CommandRefused::NotSetAside {
                machine: machine.clone(),
                set_aside: self.journal.set_aside.keys().cloned().collect(),
            }),
            OperatorCommand::Drain(machine) => CommandReply::Refused(CommandRefused::NoSuchMachine {
                machine: machine.clone(),
                attached: self.members.names(),
            }),
        }
    }

    fn pause(&mut self) {
        match &self.phase {
            Phase::Generation(_, GroupPhase::Training { .. }) => self.begin_drain(DrainReason::Pause),
            Phase::Generation(group, GroupPhase::Forming { .. }) if starts_from_memory(group) => {
                self.begin_drain(DrainReason::Pause);
            }
            // The group has started from a checkpoint and done no step, so nothing is lost.
            Phase::Generation(_, GroupPhase::Forming { .. }) => self.end_generation(EndCause::Paused),
            _ => {}
        }
    }

    fn resume(&mut self) {
        self.members.forget_outages();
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
            let step = self.journal.start_step();
            self.notify(Notice::Paused { step });
            self.assign_all();
        }
    }
}

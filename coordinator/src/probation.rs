//! Decides until when a start can be refused and taken back (see `savepoint`).
//!
//! A start is accepted with its first step, or once a new deadline has passed its check. So a refusal discards only the few
//! steps that measured the speed. Work from before the start, and an operator's command, are never taken back.

use m2t_common::protocol::machine::{RunOutcome, StateSource};
use m2t_common::protocol::operator_command::CommandReply;
use m2t_coordinator_core::{Core, Effect, JournalRecord};

#[derive(Debug, Default)]
pub(crate) struct Probation {
    /// Whether this coordinator has formed a generation from the disk. Until then, any step is that of an earlier one.
    has_formed: bool,
}

impl Probation {
    /// Whether the start is accepted with this effect of `core`.
    pub(crate) fn ends_with(&mut self, effect: &Effect, core: &Core) -> bool {
        match effect {
            Effect::Persist(JournalRecord::Generation { start_from, .. }) => {
                self.has_formed |= !matches!(start_from, StateSource::Peer { .. });
                !self.has_formed
            }
            Effect::WriteMetrics(_) => !self.has_formed || !core.may_refuse_deadline(),
            Effect::Reply { reply, .. } => matches!(reply, CommandReply::Accepted(_)),
            Effect::Persist(JournalRecord::Ruled(_))
            | Effect::UndoAfter { .. }
            | Effect::Restore { .. }
            | Effect::GiveUp(_) => true,
            Effect::Exit(RunOutcome::Refused) => false,
            // `m2t train` and `m2t launch` stop their coordinator if a worker is refused.
            Effect::Exit(RunOutcome::Stopped) => {
                self.has_formed || std::env::var_os(m2t_system::PARENT_ENV_VAR).is_none()
            }
            Effect::Exit(_) => true,
            _ => false,
        }
    }
}

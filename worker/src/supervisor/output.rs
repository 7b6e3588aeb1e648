//! The time of an input, and the effects that it leads to.

use m2t_common::Timestamp;
use m2t_common::protocol::machine::FromMachine;

use super::{Effect, Level};

#[derive(Debug, Default)]
pub(super) struct Output {
    pub(super) now: Timestamp,
    /// When the coordinator was last sent a message.
    pub(super) last_sent: Timestamp,
    pub(super) effects: Vec<Effect>,
}

impl Output {
    pub(super) fn is_due(&self, deadline: Option<Timestamp>) -> bool {
        deadline.is_some_and(|deadline| deadline <= self.now)
    }

    pub(super) fn push(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(super) fn send(&mut self, message: FromMachine) {
        self.last_sent = self.now;
        self.push(Effect::Send(message));
    }

    pub(super) fn log(&mut self, level: Level, text: impl Into<String>) {
        self.push(Effect::Log(level, text.into()));
    }
}

//! What an input leads to: effects in their order, and the events that the status shows.

use std::collections::VecDeque;
use std::time::Duration;

use m2t_common::protocol::machine::ToMachine;
use m2t_common::protocol::status::{RunEvent, least_missed};
use m2t_common::{MachineName, Timestamp};

use crate::{Effect, JoinRefusal, Marks, Notice, StreamId};

/// Number of recent events in the status.
const EVENTS_SHOWN: usize = 50;

#[derive(Debug, Default)]
pub(crate) struct Output {
    /// The time for timeouts: it stops while this coordinator stands still.
    pub(crate) now: Timestamp,
    stood_still: Duration,
    /// Milliseconds by which the time of day is ahead of the shell's clock.
    pub(crate) clock_lag: i64,
    pub(crate) marks: Marks,
    /// The recent events, oldest first.
    pub(crate) events: VecDeque<RunEvent>,
    /// In the order in which they must be carried out.
    pub(crate) effects: Vec<Effect>,
}

impl Output {
    /// Sets the time of what follows. If `wall_time` is older than the newest time seen, the newest one counts.
    pub(crate) fn advance_to(&mut self, wall_time: Timestamp) {
        let stood_still = Timestamp(0).after(self.stood_still);
        self.now = self.now.max(Timestamp(0).after(wall_time.since(stood_still)));
    }

    pub(crate) fn stand_still(&mut self, duration: Duration) {
        self.stood_still += duration;
    }

    /// Returns the time on the shell's clock for a time of the core.
    pub(crate) fn wall_time(&self, at: Timestamp) -> Timestamp {
        at.after(self.stood_still)
    }

    pub(crate) fn time_of_day(&self, at: Timestamp) -> Timestamp {
        Timestamp(self.wall_time(at).0.saturating_add_signed(self.clock_lag))
    }

    pub(crate) fn push(&mut self, effect: Effect) {
        self.effects.push(effect);
    }

    pub(crate) fn notify(&mut self, notice: Notice) {
        if self.events.len() == EVENTS_SHOWN {
            let kinds = self.events.iter().map(|event| event.kind.as_str());
            self.events.remove(least_missed(kinds));
        }

        let at = self.time_of_day(self.now);
        self.events.push_back(RunEvent {
            at,
            kind: notice.kind().to_owned(),
            text: notice.to_string(),
        });
        self.push(Effect::Notify { at, notice });
    }

    /// Tells people and the machine why it cannot take part.
    pub(crate) fn turn_away(&mut self, machine: MachineName, stream: Option<StreamId>, refusal: JoinRefusal) {
        let reason = refusal.to_string();
        self.notify(Notice::Refused { machine, refusal });
        if let Some(stream) = stream {
            self.send_final(stream, ToMachine::Refuse { reason });
        }
    }

    /// Sends a last message and closes the stream.
    pub(crate) fn send_final(&mut self, stream: StreamId, message: ToMachine) {
        self.push(Effect::Send { stream, message });
        self.push(Effect::Close { stream });
    }
}

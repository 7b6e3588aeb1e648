//! Which machines the run misses. A machine that goes without an operator's command stays in the status until it returns or
//! is dismissed, because whoever looks at the run later must not take the remaining machines for all of them.
//!
//! ```text
//!  unknown ── attaches ──► attached ── fails, leaves, or stays away after a restart ──► lost
//!     ▲                      │  ▲                                                      │  │
//!     ├── drained, run ends ─┘  └────────────────────── attaches ──────────────────────┘  │
//!     └─────────────────────────────────── dismissed ─────────────────────────────────────┘
//! ```

use m2t_common::protocol::status::LostMachine;
use m2t_common::records::journal::RosterChange;
use m2t_common::{MachineName, Timestamp};

use crate::{Core, JournalRecord, LossCause, Notice};

/// The wait of a restarted coordinator for the machines of its predecessor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RollCall {
    since: Timestamp,
    pub(crate) until: Timestamp,
}

/// How a machine has gone.
#[derive(Debug)]
pub(crate) enum Absence {
    Failed(String),
    /// At a step boundary.
    Left,
}

impl Core {
    pub(crate) fn enrol(&mut self, machine: &MachineName, n_devices: usize) {
        let n_devices = u32::try_from(n_devices).unwrap_or(u32::MAX);
        if self.journal.roster.attached.get(machine) != Some(&n_devices) {
            self.forget_speeds(machine);
            let machine = machine.clone();
            self.change_roster(RosterChange::Attached { machine, n_devices });
        }
    }

    /// Records a machine as lost, unless an operator has drained it.
    pub(crate) fn miss(&mut self, name: &MachineName, since: Timestamp, absence: Absence) {
        let Some(&n_devices) = self.journal.roster.attached.get(name) else {
            return;
        };

        let has_left = matches!(absence, Absence::Left);
        let cause = match absence {
            Absence::Failed(cause) => cause,
            Absence::Left => "a signal stopped its worker".to_owned(),
        };
        self.change_roster(RosterChange::Lost(LostMachine {
            name: name.clone(),
            at: self.out.time_of_day(since),
            cause,
            n_devices,
            has_left,
        }));
    }

    pub(crate) fn change_roster(&mut self, change: RosterChange) {
        self.persist(JournalRecord::Roster(change));
    }

    pub(crate) fn begin_roll_call(&mut self) {
        if !self.journal.roster.attached.is_empty() {
            let since = self.out.now;
            let until = since.after(self.settings.recovery());
            self.roll_call = Some(RollCall { since, until });
        }
    }

    /// Records the machines that have not reconnected in time as lost.
    pub(crate) fn settle_roll_call(&mut self) {
        let Some(RollCall { since, until }) = self.roll_call else {
            return;
        };
        if self.out.now < until {
            return;
        }
        self.roll_call = None;

        // Machines that have finished the run without a coordinator have exited by themselves.
        if self.last_on_disk(self.progress.last_step()).is_some() {
            return;
        }

        let expected = self.journal.roster.attached.keys();
        let absent = Vec::from_iter(expected.filter(|name| self.members.get(name).is_none()).cloned());
        for machine in absent {
            let by = LossCause::NotReconnected;
            self.miss(&machine, since, Absence::Failed(by.to_string()));
            self.notify(Notice::Lost { machine, by });
        }
    }
}

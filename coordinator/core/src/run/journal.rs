//! The core's journal: it writes a record and applies it in one.

use std::ops::Deref;

use m2t_common::Step;
use m2t_common::records::journal::{JournalRecord, JournalState};
use m2t_common::records::ledger::MetricsGap;

use crate::output::Output;
use crate::run::durability::Durability;
use crate::{Effect, Notice};

/// What the run has journalled. It can be read as a [`JournalState`], and only records change it.
#[derive(Debug, Default)]
pub(crate) struct Journal {
    state: JournalState,
    pub(crate) durability: Durability,
    /// The last step whose line of the metrics the coordinator found at its start, or a manifest vouches for. It outlasts
    /// a lost journal, and lost checkpoints.
    pub(crate) logged_on_disk: Step,
}

impl Journal {
    pub(crate) fn replay(records: impl IntoIterator<Item = JournalRecord>) -> Self {
        let mut state = JournalState::default();
        records.into_iter().for_each(|record| state.apply(&record));
        Self {
            state,
            ..Self::default()
        }
    }

    /// Writes a record and applies it with the code that also replays the journal after a restart.
    pub(crate) fn persist(&mut self, record: JournalRecord, out: &mut Output) {
        self.state.apply(&record);
        self.durability.add(&record);
        out.push(Effect::Persist(record));
    }

    /// Records that the steps up to `upto` count. They will not be repeated.
    pub(crate) fn count_steps_up_to(&mut self, upto: Step, out: &mut Output) {
        if upto > self.ledger.end() {
            self.persist(JournalRecord::Committed { upto }, out);
        }
    }

    /// Records that the steps after `logged`, up to `upto`, will get no line in the metrics. Lines that were once written
    /// are not excused, so that an audit still finds their removal.
    pub(crate) fn record_gap(&mut self, logged: Step, upto: Step, out: &mut Output) {
        let chained = self.heads.keys().next_back().copied().unwrap_or_default();
        let written = chained.max(self.logged_on_disk);
        let logged = logged.max(written).max(self.ledger.imported());
        let after = self.unlogged.end_after(logged);

        if after < upto {
            let gap = MetricsGap { after, upto };
            self.persist(JournalRecord::Unlogged(gap), out);
            out.notify(Notice::Unlogged(gap));
        }
    }
}

impl Deref for Journal {
    type Target = JournalState;

    fn deref(&self) -> &JournalState {
        &self.state
    }
}

//! Which records are durable, and what waits for them. The shell writes records in the background, because a slow
//! disk must hold up neither the messages of machines nor the clock.
//!
//! A machine learns of a generation once its record is durable: a coordinator that restarts would not know the
//! generation otherwise, and would use its number again. Until then the machines keep their states, and the
//! deadlines of the generation do not run. An operator gets the reply to a command once the command is durable.

use crate::{Backlog, Core, Effect, JournalRecord, Notice};

/// Counts the records since this coordinator started. Earlier ones are durable.
#[derive(Debug, Default)]
pub(crate) struct Durability {
    n_records: u64,
    n_durable: u64,
    /// Number of the newest generation's record; 0 if that is an earlier one.
    generation: u64,
    /// The same for the newest record of a writer that failed.
    failed_writer: u64,
    /// Replies, each with the number of the record that it waits for.
    replies: Vec<(u64, Effect)>,
}

impl Durability {
    pub(crate) fn add(&mut self, record: &JournalRecord) {
        self.n_records += 1;
        match record {
            JournalRecord::Generation { .. } => self.generation = self.n_records,
            JournalRecord::WriterFailed { .. } => self.failed_writer = self.n_records,
            _ => {}
        }
    }

    pub(crate) fn n_records(&self) -> u64 {
        self.n_records
    }

    /// Whether the journal has taken the record of a writer that failed, and so would take that of a generation.
    pub(crate) fn has_failed_writer(&self) -> bool {
        self.failed_writer <= self.n_durable
    }

    /// Whether machines may learn of the newest generation.
    pub(crate) fn has_generation(&self) -> bool {
        self.generation <= self.n_durable
    }
}

impl Core {
    /// Writes a record, and sends a reply once it is durable.
    pub(crate) fn reply_after(&mut self, record: JournalRecord, reply: Effect) {
        self.persist(record);
        let durability = &mut self.journal.durability;
        durability.replies.push((durability.n_records, reply));
    }

    /// Handles the report that the first `n_records` records of this coordinator are durable.
    pub(crate) fn records_durable(&mut self, n_records: u64) {
        let durability = &mut self.journal.durability;
        let had_generation = durability.has_generation();
        durability.n_durable = durability.n_durable.max(n_records);
        let is_begun = !had_generation && durability.has_generation();

        self.release_replies();
        if is_begun {
            self.begin_generation();
        }
    }

    /// Tells the machines of the newest generation, which may have ended meanwhile.
    fn begin_generation(&mut self) {
        for device in self.phase.group().iter().flat_map(|group| group.members.keys()) {
            self.members
                .update(&device.machine, |machine| machine.idle.remove(&device.index));
        }
        self.assign_all();
    }

    /// Handles a change in what waits for the disk.
    pub(crate) fn backlog_changed(&mut self, backlog: Option<Backlog>) {
        let now = self.out.now;
        match (self.backlog.take(), backlog) {
            (None, Some(backlog)) => {
                let reason = backlog.reason.clone();
                self.backlog = Some((now, backlog));
                self.notify(Notice::DiskFailed { reason });
                self.release_replies();
            }
            (Some((since, _)), Some(backlog)) => self.backlog = Some((since, backlog)),
            (Some((since, last)), None) => self.notify(Notice::DiskRecovered {
                after: now.since(since),
                n_lost: last.n_lost,
            }),
            (None, None) => {}
        }
    }

    /// Sends the replies whose records are durable. If the disk fails, sends all: operators need not wait for it,
    /// because the status says that records are missing.
    fn release_replies(&mut self) {
        let is_failing = self.backlog.is_some();
        let durability = &mut self.journal.durability;
        let n_durable = durability.n_durable;
        let is_due = |(record, _): &mut (u64, Effect)| is_failing || *record <= n_durable;
        for (_, reply) in durability.replies.extract_if(.., is_due) {
            self.out.push(reply);
        }
    }
}

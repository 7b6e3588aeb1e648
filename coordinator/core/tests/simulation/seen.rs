//! Counts that show how far the histories get.

use m2t_coordinator_core::{Marks, Rare};

#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Seen {
    pub(crate) steps: u64,
    pub(crate) generations: u64,
    pub(crate) from_checkpoint: u64,
    pub(crate) from_memory: u64,
    /// Steps that all devices of a group did, with repetitions.
    pub(crate) done: u64,
    /// Restarted coordinators whose generation was still training.
    pub(crate) went_on: u64,
    pub(crate) crashes: u64,
    pub(crate) set_aside: u64,
    /// Machines that were left out because others could not reach them.
    pub(crate) cut_off: u64,
    /// Restarts of all trainers, attempts without some machines, and machines that failed their trial.
    pub(crate) restarted: u64,
    pub(crate) searched: u64,
    pub(crate) left_out: u64,
    /// Reports of an abort that waits for a neighbour.
    pub(crate) slow_aborts: u64,
    /// Checkpoints that travelled, or that the core did not want.
    pub(crate) delivered: u64,
    pub(crate) fetched: u64,
    pub(crate) unwanted: u64,
    /// Checkpoints that counted although their daemon had gone.
    pub(crate) rescued: u64,
    /// Checkpoints that were set aside.
    pub(crate) damaged: u64,
    /// Initial weights that a running coordinator imported again.
    pub(crate) imported: u64,
    /// Generations that ended because their first machine could not write.
    pub(crate) other_writer: u64,
    /// Machines that were refused for the versions of their objects.
    pub(crate) other_versions: u64,
    /// Mismatches that undid steps, or only their own; and those without a majority.
    pub(crate) went_back: u64,
    pub(crate) discarded: u64,
    pub(crate) undecided: u64,
    /// Rollbacks that an operator took back.
    pub(crate) restored: u64,
    /// Generations with elastic slices, and measurements that changed a placement.
    pub(crate) sliced: u64,
    pub(crate) rebalanced: u64,
    /// Generations whose last step a deadline changed.
    pub(crate) retimed: u64,
    /// Runs that ended themselves, and messages with the command that continues from a healthy checkpoint.
    pub(crate) pauses_ended: u64,
    pub(crate) collapses_ended: u64,
    pub(crate) idle_ended: u64,
    pub(crate) healthy_named: u64,
    /// Checkpoints with measures that the metrics lacked.
    pub(crate) measures_rescued: u64,
    /// Last evaluations that were lost with a worker, and that a generation of their own repeated.
    pub(crate) evaluated_again: u64,
    /// Histories that took each rare branch.
    pub(crate) rare: [u64; Rare::ALL.len()],
}

impl Seen {
    pub(crate) fn add(&mut self, more: Self) {
        self.steps += more.steps;
        self.generations += more.generations;
        self.done += more.done;
        self.from_checkpoint += more.from_checkpoint;
        self.from_memory += more.from_memory;
        self.went_on += more.went_on;
        self.crashes += more.crashes;
        self.set_aside += more.set_aside;
        self.cut_off += more.cut_off;
        self.restarted += more.restarted;
        self.searched += more.searched;
        self.left_out += more.left_out;
        self.slow_aborts += more.slow_aborts;
        self.delivered += more.delivered;
        self.fetched += more.fetched;
        self.unwanted += more.unwanted;
        self.rescued += more.rescued;
        self.damaged += more.damaged;
        self.imported += more.imported;
        self.other_writer += more.other_writer;
        self.other_versions += more.other_versions;
        self.went_back += more.went_back;
        self.discarded += more.discarded;
        self.undecided += more.undecided;
        self.restored += more.restored;
        self.sliced += more.sliced;
        self.rebalanced += more.rebalanced;
        self.retimed += more.retimed;
        self.pauses_ended += more.pauses_ended;
        self.collapses_ended += more.collapses_ended;
        self.idle_ended += more.idle_ended;
        self.healthy_named += more.healthy_named;
        self.measures_rescued += more.measures_rescued;
        self.evaluated_again += more.evaluated_again;
        for (all, more) in self.rare.iter_mut().zip(more.rare) {
            *all += more;
        }
    }

    pub(crate) fn mark(&mut self, marks: &Marks) {
        for branch in Rare::ALL {
            self.rare[branch as usize] |= u64::from(marks.has(branch));
        }
    }
}

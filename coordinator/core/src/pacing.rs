//! Times the steps, and proposes what follows from their speed.
//!
//! ```text
//!                                  ┌─► lag ──────► notices of slow devices
//!  committed steps ──► history ────┼─► balance ──► other shares of the batch ─┬─► Proposal
//!                                  ├─► deadline ─► another last step ─────────┘
//!                                  └─► goodput, traffic ──► the status
//! ```
//! This part sees the run only through a [`RunView`], so it changes neither the journal nor a phase.

mod balance;
mod deadline;
mod estimate;
mod exchanges;
mod forecast;
mod goodput;
mod history;
mod lag;
mod speeds;
mod stalls;
#[cfg(test)]
mod tests;
mod traffic;
mod view;

use std::time::Duration;

use m2t_common::protocol::pace::{Goodput, Traffic};
use m2t_common::protocol::placement::Slowdowns;
use m2t_common::protocol::report::StepReport;
use m2t_common::records::ledger::Deadline;
use m2t_common::{MachineName, Placement, Step};

use crate::Notice;
use balance::Balance;
use deadline::DeadlineControl;
pub(crate) use deadline::NewLength;
use goodput::GoodputCounter;
pub(crate) use history::{StepContext, StepHistory};
pub(crate) use view::{Cluster, RunView};

#[derive(Debug, Default)]
pub(crate) struct Pacing {
    history: StepHistory,
    balance: Balance,
    deadline: DeadlineControl,
    goodput: GoodputCounter,
}

/// What the run should do.
#[derive(Debug, PartialEq)]
pub(crate) enum Proposal {
    Keep,
    /// Place the devices by these speeds from now on.
    Rebalance {
        slowdowns: Slowdowns,
        notice: Option<Box<Notice>>,
    },
    /// Drain, so that the next generation gets another last step.
    Retime,
    /// The new deadline can be met.
    Accept,
    /// The new deadline is too near. The run needs this time from now.
    Refuse {
        needed: Duration,
    },
}

/// What happens to a run apart from its steps.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Change<'a> {
    /// The next step belongs to a new generation.
    Rewound,
    DeadlineSet,
    ClockMoved,
    /// The group has waited for its images while it was at this step.
    DataBack {
        step: Step,
        after: Duration,
    },
    /// It may have been repaired.
    MachineReturned(&'a MachineName),
}

/// The figures for the status.
#[derive(Debug)]
pub(crate) struct PaceReport<'a> {
    pub(crate) goodput: Option<Goodput>,
    pub(crate) traffic: Option<Traffic>,
    /// How long a group with a deadline still trains.
    pub(crate) timed_remaining: Option<Duration>,
    /// The newest speeds, whether or not they were worth a regroup.
    pub(crate) slowdowns: &'a Slowdowns,
}

impl Pacing {
    /// Continues with the losses and the speeds that an earlier coordinator has recorded.
    pub(crate) fn resume(lost: Goodput, run: &RunView<'_>) -> Self {
        let mut pacing = Self {
            goodput: GoodputCounter::resume(lost, run.committed),
            ..Self::default()
        };
        pacing.balance.measured.clone_from(&run.journal.slowdowns);
        pacing
    }

    /// Adds a committed step. Returns notices of devices that have become slow, or keep up again.
    pub(crate) fn record(&mut self, reports: &[StepReport], context: &StepContext<'_>) -> Vec<Notice> {
        self.history.add(reports, context)
    }

    pub(crate) fn note(&mut self, change: Change<'_>) {
        match change {
            Change::Rewound => {
                self.history.restart();
                self.deadline.begin_window(&self.history);
            }
            Change::ClockMoved => self.deadline.fit_exactly(),
            Change::DataBack { step, after } => self.history.stalls.note_outage(step, after),
            Change::DeadlineSet => self.deadline.measure_again(&self.history),
            Change::MachineReturned(machine) => self
                .balance
                .measured
                .0
                .retain(|device, _| device.machine != *machine),
        }
    }

    /// Books the steps that were committed or undone since the last call.
    pub(crate) fn account(&mut self, run: &RunView<'_>) {
        self.goodput.count(&self.history, &self.balance.measured, run);
    }

    /// Returns the next proposal for a group that trains. Ask again after carrying it out, until it is to keep.
    pub(crate) fn propose(&mut self, run: &RunView<'_>) -> Proposal {
        let proposal = self.balance.propose(&mut self.history, run);
        proposal
            .or_else(|| self.deadline.propose(&self.history, run))
            .unwrap_or(Proposal::Keep)
    }

    /// Returns the length for a generation that is about to form, if it differs from that of the steps before `start`.
    pub(crate) fn length_for(
        &mut self,
        placement: &Placement,
        start: Step,
        run: &RunView<'_>,
    ) -> Option<NewLength> {
        self.deadline.length_for(placement, start, &self.history, run)
    }

    /// Returns the time that the run should be given from now on, if it is known that it cannot meet `deadline`.
    pub(crate) fn time_needed(&self, deadline: &Deadline, run: &RunView<'_>) -> Option<Duration> {
        self.deadline.time_needed(deadline, &self.history, run)
    }

    pub(crate) fn report(&self, run: &RunView<'_>) -> PaceReport<'_> {
        PaceReport {
            goodput: self.goodput.total(&self.history, run),
            traffic: traffic::of(&self.history, run),
            timed_remaining: self.deadline.remaining(&self.history, run),
            slowdowns: &self.balance.measured,
        }
    }

    pub(crate) fn history(&self) -> &StepHistory {
        &self.history
    }
}

/// The lower one, so that one slow value of two does not set the measure.
fn lower_median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len().checked_sub(1)? / 2).copied()
}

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
mod forecast;
mod goodput;
mod history;
mod speeds;
mod stalls;
#[cfg(test)]
mod tests;
mod traffic;
mod view;

use std::time::Duration;

use m2t_common::protocol::pace::{Goodput, StepTimes, Traffic};
use m2t_common::protocol::placement::Slowdowns;
use m2t_common::protocol::report::StepReport;
use m2t_common::records::ledger::Deadline;
use m2t_common::{MachineName, Placement, Step};

use crate::Notice;
use balance::Balance;
use deadline::DeadlineControl;
use goodput::GoodputCounter;

pub(crate) use deadline::NewLength;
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
    /// The time until the run ends, with the evaluations that are to come.
    pub(crate) remaining: Option<Duration>,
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
        let timed = self.deadline.remaining(&self.history, run);
        PaceReport {
            goodput: self.goodput.total(&self.history, run),
            traffic: traffic::of(&self.history, run),
            remaining: timed.or_else(|| forecast::remaining(&self.history, run)),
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

// The size and the duration of the sums in a step.
//
// Most devices also wait for slower ones. The device that finishes its backward pass last waits only for the network, so each
// step counts with the shortest times that any device reports.

#[derive(Clone, Copy, Debug)]
struct StepExchange {
    n_bytes: u64,
    seconds: f64,
    exchange_seconds: f64,
    wait_seconds: f64,
}

impl StepExchange {
    /// Returns `None` if any report lacks the timings.
    fn of_all(reports: &[StepReport]) -> Option<Self> {
        let all: Option<Vec<_>> = reports.iter().map(Self::of).collect();
        all?.into_iter().reduce(Self::shortest)
    }

    fn of(report: &StepReport) -> Option<Self> {
        let exchange = report.exchange?;
        Some(Self {
            n_bytes: exchange.n_bytes,
            seconds: report.duration.as_secs_f64(),
            exchange_seconds: exchange.duration.as_secs_f64(),
            wait_seconds: report.peer_wait?.as_secs_f64(),
        })
    }

    fn shortest(self, other: Self) -> Self {
        Self {
            seconds: self.seconds.min(other.seconds),
            exchange_seconds: self.exchange_seconds.min(other.exchange_seconds),
            wait_seconds: self.wait_seconds.min(other.wait_seconds),
            ..self
        }
    }
}

// Finds the devices that hold their group back.
//
// A step lasts equally long on all devices, because they wait for each other. What differs is a device's *own time*:
// the step without that wait. A device *lags* in a step if its own time is well above what the step would take with
// the group's median time per image. So a device does not lag merely because it has more images than others.
//
// ```text
//  keeps up ── lagged in 24 of the last 30 steps ──► slow ── in fewer than 10 ──► keeps up
// ```
// Steps are counted and not averaged, because a checkpoint or an evaluation makes a single one very long.

const N_TO_NAME: usize = 24;
const N_TO_STAY: usize = 10;
const LAG_FACTOR: f64 = 1.3;
/// Smaller differences are the scheduler's.
const LAG_SECONDS: f64 = 0.002;

#[derive(Clone, Copy, Debug)]
struct PacedStep {
    times: StepTimes,
    /// Own time as a multiple of the expected one, if the device lagged.
    lag: Option<f64>,
}

/// Compares the devices in a step. Returns `None` unless all of them have reported and measured it.
fn compare_devices(reports: &[StepReport], context: &StepContext<'_>) -> Option<Vec<PacedStep>> {
    let devices = &context.placement.devices;
    let all = Vec::from_iter(reports.iter().filter_map(times_of));
    if all.len() != devices.len() {
        return None;
    }

    let images = devices
        .iter()
        .map(|placed| placed.n_images(context.batch_per_rank));
    let per_image = all
        .iter()
        .zip(images.clone())
        .map(|(times, n_images)| own_seconds(*times) / n_images as f64);
    let expected = (lower_median(per_image.collect())? * images.max()? as f64).max(f64::EPSILON);
    Some(all.into_iter().map(|times| judge(times, expected)).collect())
}

fn is_slow<'a>(recent: impl Iterator<Item = &'a PacedStep>, was_slow: bool) -> bool {
    let n_lags = recent.filter(|step| step.lag.is_some()).count();
    n_lags >= if was_slow { N_TO_STAY } else { N_TO_NAME }
}

/// Compares a device's own time with the `expected` one, in seconds.
fn judge(times: StepTimes, expected: f64) -> PacedStep {
    let own = own_seconds(times);
    let lags = own > expected * LAG_FACTOR && own > expected + LAG_SECONDS;
    let lag = lags.then_some(own / expected);
    PacedStep { times, lag }
}

fn times_of(report: &StepReport) -> Option<StepTimes> {
    let peers = report.peer_wait?.min(report.duration);
    let own = report.duration.saturating_sub(peers);
    let data = report.data_wait.min(own);
    let compute = own.saturating_sub(data);
    Some(StepTimes {
        compute,
        data,
        peers,
        gpu_wait: report.gpu_wait.map(|wait| wait.min(compute)),
    })
}

fn own_seconds(times: StepTimes) -> f64 {
    times.compute.as_secs_f64() + times.data.as_secs_f64()
}

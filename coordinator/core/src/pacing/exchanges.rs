//! The size and the duration of the sums in a step.
//!
//! Most devices also wait for slower ones. The device that finishes its backward pass last waits only for the network, so each
//! step counts with the shortest times that any device reports.

use m2t_common::protocol::report::StepReport;

#[derive(Clone, Copy, Debug)]
pub(super) struct StepExchange {
    pub(super) n_bytes: u64,
    pub(super) seconds: f64,
    pub(super) exchange_seconds: f64,
    pub(super) wait_seconds: f64,
}

impl StepExchange {
    /// Returns `None` if any report lacks the timings.
    pub(super) fn of_all(reports: &[StepReport]) -> Option<Self> {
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

//! The size and the duration of the sums in a group's recent steps.
//!
//! Most devices also wait for slower ones. The device that finishes its backward pass last waits only for the network, so each
//! step counts with the shortest times that any device reports.

use std::collections::VecDeque;

use m2t_common::protocol::report::StepReport;

use crate::pace::lower_median;

const WINDOW: usize = 30;

#[derive(Debug, Default)]
pub(crate) struct ExchangeWindow(VecDeque<StepExchange>);

#[derive(Clone, Copy, Debug)]
pub(crate) struct StepExchange {
    pub(crate) n_bytes: u64,
    pub(crate) seconds: f64,
    pub(crate) exchange_seconds: f64,
    pub(crate) wait_seconds: f64,
}

impl ExchangeWindow {
    /// Records a step from the reports of all devices. Skips it if any report lacks the timings.
    pub(crate) fn add(&mut self, reports: &[StepReport]) {
        let all: Option<Vec<_>> = reports.iter().map(StepExchange::of).collect();
        let Some(step) = all.into_iter().flatten().reduce(StepExchange::shortest) else {
            return;
        };

        if self.0.len() == WINDOW {
            self.0.pop_front();
        }
        self.0.push_back(step);
    }

    pub(crate) fn n_steps(&self) -> usize {
        self.0.len()
    }

    pub(crate) fn median(&self, part: fn(&StepExchange) -> f64) -> Option<f64> {
        lower_median(self.0.iter().map(part).collect())
    }
}

impl StepExchange {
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

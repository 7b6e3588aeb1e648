//! Finds the devices that hold their group back.
//!
//! A step lasts equally long on all devices, because they wait for each other. What differs is a device's *own time*:
//! the step without that wait. A device *lags* in a step if its own time is well above what the step would take with
//! the group's median time per image. So a device does not lag merely because it has more images than others.
//!
//! ```text
//!  keeps up ── lagged in 24 of the last 30 steps ──► slow ── in fewer than 10 ──► keeps up
//! ```
//! Steps are counted and not averaged, because a checkpoint or an evaluation makes a single one very long.

use std::collections::VecDeque;
use std::time::Duration;

use m2t_common::DeviceId;
use m2t_common::protocol::pace::StepTimes;

use crate::Notice;

const WINDOW: usize = 30;
const N_TO_NAME: usize = 24;
const N_TO_STAY: usize = 10;

/// The recent steps of one device.
#[derive(Debug, Default)]
pub(crate) struct Pace {
    recent: VecDeque<PacedStep>,
    is_slow: bool,
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct PacedStep {
    pub(crate) times: StepTimes,
    /// Own time as a multiple of the expected one, if the device lagged.
    pub(crate) lag: Option<f64>,
}

impl Pace {
    /// Returns the mean times; `None` before the first step.
    pub(crate) fn times(&self) -> Option<StepTimes> {
        let n_steps = u32::try_from(self.recent.len()).ok().filter(|n| *n > 0)?;
        let mean = |part: fn(&StepTimes) -> Duration| {
            let shares = self.recent.iter().map(|step| part(&step.times) / n_steps);
            shares.fold(Duration::ZERO, Duration::saturating_add)
        };
        Some(StepTimes {
            compute: mean(|times| times.compute),
            data: mean(|times| times.data),
            peers: mean(|times| times.peers),
        })
    }

    /// Returns the median lag of a slow device; `None` if it keeps up.
    pub(crate) fn slowdown(&self) -> Option<f64> {
        if !self.is_slow {
            return None;
        }
        lower_median(self.recent.iter().filter_map(|step| step.lag).collect())
    }

    /// Adds a step. Returns a notice if the device has become slow, or keeps up again.
    pub(crate) fn add(&mut self, device: &DeviceId, step: PacedStep) -> Option<Notice> {
        if self.recent.len() == WINDOW {
            self.recent.pop_front();
        }
        self.recent.push_back(step);

        let n_lags = self.recent.iter().filter(|step| step.lag.is_some()).count();
        let is_slow = n_lags >= if self.is_slow { N_TO_STAY } else { N_TO_NAME };
        if is_slow == self.is_slow {
            return None;
        }

        self.is_slow = is_slow;
        let device = device.clone();
        Some(match self.slowdown().zip(self.times()) {
            Some((slowdown, times)) => Notice::SlowDevice {
                device,
                slowdown,
                times,
            },
            None => Notice::KeepsUp { device },
        })
    }
}

/// The lower one, so that one slow device of two does not set the measure.
pub(crate) fn lower_median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    values.get(values.len().checked_sub(1)? / 2).copied()
}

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

use m2t_common::protocol::pace::StepTimes;
use m2t_common::protocol::report::StepReport;

use super::{StepContext, lower_median};

const N_TO_NAME: usize = 24;
const N_TO_STAY: usize = 10;
const LAG_FACTOR: f64 = 1.3;
/// Smaller differences are the scheduler's.
const LAG_SECONDS: f64 = 0.002;

#[derive(Clone, Copy, Debug)]
pub(super) struct PacedStep {
    pub(super) times: StepTimes,
    /// Own time as a multiple of the expected one, if the device lagged.
    pub(super) lag: Option<f64>,
}

/// Compares the devices in a step. Returns `None` unless all of them have reported and measured it.
pub(super) fn compare(reports: &[StepReport], context: &StepContext<'_>) -> Option<Vec<PacedStep>> {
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

pub(super) fn is_slow<'a>(recent: impl Iterator<Item = &'a PacedStep>, was_slow: bool) -> bool {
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
    Some(StepTimes { compute, data, peers })
}

pub(super) fn own_seconds(times: StepTimes) -> f64 {
    times.compute.as_secs_f64() + times.data.as_secs_f64()
}

//! Measures how fast the devices of a group are, relative to each other.
//!
//! A device's speed follows from the median of its own time (see `lag`) over a window of steps. Devices whose medians differ
//! by no more than noise get the same speed, so that equal devices keep equal shares, and a GPU meets few shapes.

use std::time::Duration;

use m2t_common::Placement;
use m2t_common::protocol::placement::Slowdowns;

use super::lower_median;

/// Fewest steps in a window.
const N_STEPS: usize = 30;
/// Most steps that a window keeps.
const N_KEPT: usize = 128;
/// Speeds that differ by less than this share, or by fewer standard errors, are equal.
const TOLERANCE: f64 = 0.1;
const N_ERRORS: f64 = 6.0;
/// The standard error of a median of n normal values is this times their median deviation, over √n.
const ERROR_OF_MEDIAN: f64 = 1.858;

#[derive(Debug, Default)]
pub(super) struct SpeedWindow {
    /// For each kept step, its seconds and each device's own seconds, in the order of the placement.
    steps: Vec<(f64, Vec<f64>)>,
    n_seen: u64,
    /// How often every other step was dropped.
    n_thinned: u32,
    elapsed: Duration,
}

#[derive(Debug)]
pub(super) struct MeasuredSpeeds {
    /// Lists every member.
    pub(super) slowdowns: Slowdowns,
    /// Of a typical device.
    pub(super) seconds_per_image: f64,
    pub(super) step_seconds: f64,
    /// Relative standard error of a device's speed.
    pub(super) error: f64,
}

impl SpeedWindow {
    pub(super) fn add(&mut self, duration: Duration, own_seconds: Vec<f64>) {
        if self.n_seen.trailing_zeros() >= self.n_thinned {
            self.steps.push((duration.as_secs_f64(), own_seconds));
        }
        self.n_seen += 1;
        self.elapsed = self.elapsed.saturating_add(duration);

        if self.steps.len() == N_KEPT {
            self.steps = self.steps.drain(..).step_by(2).collect();
            self.n_thinned += 1;
        }
    }

    /// Ends the window and begins the next, if it has enough steps and has lasted for `length`.
    pub(super) fn take(
        &mut self,
        length: Duration,
        placement: &Placement,
        batch_per_rank: u32,
    ) -> Option<MeasuredSpeeds> {
        if self.steps.len() < N_STEPS || self.elapsed < length {
            return None;
        }
        let steps = std::mem::take(self).steps;

        let mut per_image = Vec::new();
        let mut deviations = Vec::new();
        for (position, placed) in placement.devices.iter().enumerate() {
            let times = steps.iter().map(|(_, own)| own[position]);
            let median = lower_median(times.clone().collect()).filter(|median| *median > 0.0)?;
            per_image.push(median / placed.n_images(batch_per_rank) as f64);
            deviations.extend(times.map(|time| (time / median - 1.0).abs()));
        }

        let error = ERROR_OF_MEDIAN * lower_median(deviations)? / (steps.len() as f64).sqrt();
        let typical = lower_median(per_image.clone())?;
        let slowdowns = merge_similar(&per_image, TOLERANCE.max(N_ERRORS * error))
            .into_iter()
            .map(|time| time / typical);
        let devices = placement.devices.iter().map(|placed| placed.device.clone());
        Some(MeasuredSpeeds {
            slowdowns: Slowdowns(devices.zip(slowdowns).collect()),
            seconds_per_image: typical,
            step_seconds: lower_median(steps.iter().map(|(seconds, _)| *seconds).collect())?,
            error,
        })
    }
}

/// Replaces the times near the median by it, and does the same with the remaining ones.
fn merge_similar(times: &[f64], tolerance: f64) -> Vec<f64> {
    let mut merged = times.to_vec();
    let mut remaining = Vec::from_iter(0..times.len());
    while let Some(median) = lower_median(remaining.iter().map(|&i| times[i]).collect()) {
        for i in remaining.extract_if(.., |i| (times[*i] / median).ln().abs() <= tolerance) {
            merged[i] = median;
        }
    }
    merged
}

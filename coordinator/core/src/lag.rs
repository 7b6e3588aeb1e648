//! Compares the devices of a group in each step, to find those that lag. `pace` explains the terms, and counts the lags.

use m2t_common::protocol::pace::StepTimes;
use m2t_common::protocol::report::StepReport;
use m2t_common::{DeviceId, Step};

use crate::group::LiveGroup;
use crate::output::Output;
use crate::pace::{PacedStep, lower_median};

const LAG_FACTOR: f64 = 1.3;
/// Smaller differences are the scheduler's.
const LAG_SECONDS: f64 = 0.002;

impl LiveGroup {
    /// Compares the devices in each step up to `upto` that all of them have reported and measured.
    pub(crate) fn compare_paces(&mut self, upto: Step, out: &mut Output) {
        let of_first = self.members.values().take(1);
        let steps = of_first.flat_map(|member| member.reports.range(..=upto).map(|(step, _)| *step));
        for step in steps.collect::<Vec<_>>() {
            let all = self.paced(step).unwrap_or_default();
            if let Some((_, PacedStep { times, .. })) = all.first() {
                let own = all.iter().map(|(_, paced)| own_seconds(paced.times));
                self.speeds
                    .add(times.compute + times.data + times.peers, own.collect());
            }

            for (device, paced) in all {
                let member = self.members.get_mut(&device);
                if let Some(notice) = member.and_then(|member| member.pace.add(&device, paced)) {
                    out.notify(notice);
                }
            }
        }
    }

    /// Returns the devices in the order of the placement.
    fn paced(&self, step: Step) -> Option<Vec<(DeviceId, PacedStep)>> {
        let mut all = Vec::new();
        let mut per_image = Vec::new();
        let mut most_images = 0;
        for placed in &self.placement.devices {
            let member = self.members.get(&placed.device)?;
            let times = times_of(member.reports.get(&step)?)?;
            let n_images = member.shard.end - member.shard.start;
            most_images = most_images.max(n_images);
            per_image.push(own_seconds(times) / n_images as f64);
            all.push((placed.device.clone(), times));
        }

        let expected = (lower_median(per_image)? * most_images as f64).max(f64::EPSILON);
        let paced = all
            .into_iter()
            .map(|(device, times)| (device, judge(times, expected)));
        Some(paced.collect())
    }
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

fn own_seconds(times: StepTimes) -> f64 {
    times.compute.as_secs_f64() + times.data.as_secs_f64()
}

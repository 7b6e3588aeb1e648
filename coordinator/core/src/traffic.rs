//! What the sums of a step cost on the network between machines, and what would help if that limits the run.
//!
//! Most devices also wait for slower ones. The device that finishes its backward pass last waits only for the network, so each
//! step counts with the shortest times that any device reports.

use std::collections::{BTreeMap, VecDeque};

use m2t_common::MachineName;
use m2t_common::protocol::pace::Traffic;
use m2t_common::protocol::placement::CLEAR_GAIN;
use m2t_common::protocol::report::StepReport;
use m2t_common::recipe::{Dtype, Reduction};

use crate::Core;
use crate::group::LiveGroup;
use crate::pace::lower_median;

const WINDOW: usize = 30;
/// The first steps of a generation are slow for other reasons.
const N_BEFORE_ADVICE: usize = 5;
/// The share of a step from which the network counts as the limit.
const LIMITING_SHARE: f64 = 0.2;

/// The recent steps of a group.
#[derive(Debug, Default)]
pub(crate) struct TrafficWindow(VecDeque<StepTraffic>);

#[derive(Clone, Copy, Debug)]
struct StepTraffic {
    n_bytes: u64,
    seconds: f64,
    exchange_seconds: f64,
    wait_seconds: f64,
}

impl TrafficWindow {
    /// Adds a step by the reports of all devices, unless they have not measured it.
    pub(crate) fn add(&mut self, reports: &[StepReport]) {
        let all: Option<Vec<_>> = reports.iter().map(StepTraffic::of).collect();
        let Some(step) = all.into_iter().flatten().reduce(StepTraffic::shortest) else {
            return;
        };

        if self.0.len() == WINDOW {
            self.0.pop_front();
        }
        self.0.push_back(step);
    }

    fn median(&self, part: fn(&StepTraffic) -> f64) -> Option<f64> {
        lower_median(self.0.iter().map(part).collect())
    }
}

impl StepTraffic {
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

impl Core {
    /// Returns `None` unless several machines have done a step together.
    pub(crate) fn traffic(&self) -> Option<Traffic> {
        let group = self.phase.group()?;
        let window = &group.traffic;
        let step_seconds = window
            .median(|step| step.seconds)
            .filter(|seconds| *seconds > 0.0)?;
        let speeds = Some(speeds_by_machine(group)).filter(|speeds| speeds.len() > 1)?;

        // A ring of n members sends 2(n − 1)/n of the values over each link. Gloo has one member per machine for integers.
        let recipe = &self.settings.recipe;
        let has_gpus = self.members.machines().any(|machine| machine.hello.has_gpus());
        let reduction = if has_gpus {
            recipe.reduction_on_gpus()
        } else {
            recipe.training.reduction
        };
        let n_in_ring = if has_gpus || reduction == Reduction::Float {
            group.members.len()
        } else {
            speeds.len()
        };
        let n_bytes = window.0.back()?.n_bytes as f64 * (2.0 - 2.0 / n_in_ring as f64);

        let wait_share = (window.median(|step| step.wait_seconds)? / step_seconds).min(1.0);
        let is_limit = window.0.len() >= N_BEFORE_ADVICE && wait_share >= LIMITING_SHARE;
        // Of all smaller groups, one machine is the fastest, because each further one adds more traffic than the next.
        let fastest = speeds.into_values().fold(0.0, f64::max);
        let gain = fastest * step_seconds / recipe.global_batch() as f64;

        Some(Traffic {
            bytes_per_step: n_bytes as u64,
            bytes_per_second: (n_bytes / window.median(|step| step.exchange_seconds)?.max(1e-6)) as u64,
            wait_share,
            setting: is_limit.then(|| self.setting_for_less_traffic(reduction)),
            one_machine_gain: (is_limit && gain >= CLEAR_GAIN).then_some(gain),
        })
    }

    fn setting_for_less_traffic(&self, reduction: Reduction) -> String {
        let recipe = &self.settings.recipe;
        let may_narrow = recipe.training.dtype != Dtype::Float64;
        let fits_16_bits = recipe.training.world <= Reduction::MOST_RANKS_IN_16_BITS;

        if may_narrow && fits_16_bits && reduction != Reduction::Exact16 {
            "reduction=exact16".to_owned()
        } else if may_narrow && reduction == Reduction::Exact {
            "reduction=exact32".to_owned()
        } else {
            format!("batch={}", 2 * recipe.global_batch())
        }
    }
}

/// Returns the images per second of each machine, if it waited for no other.
fn speeds_by_machine(group: &LiveGroup) -> BTreeMap<&MachineName, f64> {
    let mut speeds = BTreeMap::new();
    for (device, member) in &group.members {
        let times = member.pace.times().unwrap_or_default();
        let seconds = times.compute.as_secs_f64() + times.data.as_secs_f64();

        let speed = speeds.entry(&device.machine).or_insert(0.0);
        if seconds > 0.0 {
            *speed += (member.shard.end - member.shard.start) as f64 / seconds;
        }
    }
    speeds
}

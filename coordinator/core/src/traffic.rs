//! What the sums of a step cost on the network between machines, and what would help if that limits the run.

use std::collections::BTreeMap;

use m2t_common::MachineName;
use m2t_common::protocol::pace::Traffic;
use m2t_common::protocol::placement::CLEAR_GAIN;
use m2t_common::recipe::{Dtype, Reduction};

use crate::Core;
use crate::group::LiveGroup;

/// The first steps of a generation are slow for other reasons.
const N_BEFORE_ADVICE: usize = 5;
/// The share of a step from which the network counts as the limit.
const LIMITING_SHARE: f64 = 0.2;

impl Core {
    /// Returns `None` unless several machines have done a step together.
    pub(crate) fn traffic(&self) -> Option<Traffic> {
        let group = self.phase.group()?;
        let window = &group.exchanges;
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
        let n_bytes = window.median(|step| step.n_bytes as f64)? * (2.0 - 2.0 / n_in_ring as f64);

        let wait_share = (window.median(|step| step.wait_seconds)? / step_seconds).min(1.0);
        let is_limit = window.n_steps() >= N_BEFORE_ADVICE && wait_share >= LIMITING_SHARE;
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

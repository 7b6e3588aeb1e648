//! What the devices can afford in the time that a user will wait. It decides image size, length and evaluations.

use super::windows::targets_per_image;
use crate::recipe::draft::Draft;
use crate::recipe::facts::Processor;

/// Returns the number of images on which the run can afford to train at this size, over all epochs.
pub(super) fn affordable_images(draft: &Draft<'_>, pixels: u32) -> Option<u64> {
    images_within(draft, pixels, usual_seconds(draft)?)
}

/// Estimates the number of images of this size on which the devices train in so many seconds.
pub(super) fn images_within(draft: &Draft<'_>, pixels: u32, seconds: f64) -> Option<u64> {
    let budget = speed(draft)? * seconds;
    let an_image = work(draft, pixels);

    // A frozen teacher computes each target once, and a short run does not need them all.
    let teacher = draft.recipe.inputs.teacher_multiply_adds;
    let after_all = (budget - teacher * n_targets(draft)?) / an_image;
    Some(after_all.max(budget / (an_image + teacher)) as u64)
}

/// Returns the cost of training on one image whose large views have this size.
pub(super) fn work(draft: &Draft<'_>, pixels: u32) -> f64 {
    let mut recipe = draft.recipe.clone();
    recipe.training.pixels = pixels;
    recipe.work()
}

/// Returns the share of the run's time that a frozen teacher takes, if a target costs so many multiply-adds.
pub(super) fn share_of_teacher(draft: &Draft<'_>, multiply_adds: f64) -> Option<f64> {
    Some(multiply_adds * n_targets(draft)? / (speed(draft)? * seconds(draft)?))
}

/// Returns the hours for which the run may compute, summed over the cores of all CPU devices.
pub(super) fn core_hours(draft: &Draft<'_>) -> Option<f64> {
    let devices = draft.automatic()?.devices;
    Some(f64::from(devices.n_cores) * f64::from(devices.n_devices) * seconds(draft)? / 3600.0)
}

fn seconds(draft: &Draft<'_>) -> Option<f64> {
    let given = draft.facts.time.map(|time| time.as_secs_f64());
    given.or(usual_seconds(draft))
}

fn usual_seconds(draft: &Draft<'_>) -> Option<f64> {
    let situation = draft.automatic()?;
    let hours = match (situation.devices.processor.is_gpu(), situation.is_pretrained) {
        (true, false) => 24.0,
        (true, true) => 6.0,
        (false, false) => 2.0,
        (false, true) => 0.75,
    };
    Some(hours * 3600.0)
}

/// Returns the multiply-adds of all devices in a second. Those of GPUs are estimates.
fn speed(draft: &Draft<'_>) -> Option<f64> {
    let devices = draft.automatic()?.devices;
    let of_one = match devices.processor {
        Processor::Gpu => 1.5e12,
        // A T4 is the commonest such card. Its peak is 4e12 in float32, and 32e12 in float16.
        Processor::GpuWithFloat16 => 3e12,
        Processor::GpuWithBfloat16 => 15e12,
        Processor::Cpu => 15e9 * f64::from(devices.n_cores),
        Processor::CpuWithBfloat16 => 30e9 * f64::from(devices.n_cores),
    };
    Some(of_one * f64::from(devices.n_devices))
}

fn n_targets(draft: &Draft<'_>) -> Option<f64> {
    Some(draft.data()?.n_samples as f64 * targets_per_image(draft))
}

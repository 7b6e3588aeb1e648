//! What the devices can afford in the time that a user will wait. It decides image size, length and evaluations.

use crate::network::Model;
use crate::recipe::draft::Draft;
use crate::recipe::facts::Processor;

/// Returns the number of images on which the run can afford to train at this size, over all epochs.
pub(super) fn affordable_images(draft: &Draft<'_>, pixels: u32) -> Option<u64> {
    let situation = draft.automatic()?;
    let hours = match (situation.devices.processor.is_gpu(), situation.is_pretrained) {
        (true, false) => 24.0,
        (true, true) => 6.0,
        (false, false) => 2.0,
        (false, true) => 0.75,
    };
    images_within(draft, pixels, hours * 3600.0)
}

/// Estimates the number of images of this size on which the devices train in so many seconds.
pub(super) fn images_within(draft: &Draft<'_>, pixels: u32, seconds: f64) -> Option<u64> {
    let situation = draft.automatic()?;
    let devices = situation.devices;

    // Multiply-adds of a device in a second. Those of GPUs are estimates.
    let speed = match devices.processor {
        Processor::Gpu => 1.5e12,
        // A T4 is the commonest such card. Its peak is 4e12 in float32, and 32e12 in float16.
        Processor::GpuWithFloat16 => 3e12,
        Processor::GpuWithBfloat16 => 15e12,
        Processor::Cpu => 15e9 * f64::from(devices.n_cores),
        Processor::CpuWithBfloat16 => 30e9 * f64::from(devices.n_cores),
    };
    let budget = speed * f64::from(devices.n_devices) * seconds;

    let an_image =
        draft.method()?.passes_with_frozen(draft.get("frozen_share")?) * model(draft)?.work(pixels);
    // A frozen teacher sees each image once, and a run that is shorter than an epoch does not show it all.
    let teacher: f64 = draft.get("run.distill_multiply_adds").unwrap_or(0.0);
    let after_all = (budget - teacher * situation.data.n_samples as f64) / an_image;
    Some(after_all.max(budget / (an_image + teacher)) as u64)
}

pub(super) fn model(draft: &Draft<'_>) -> Option<Model> {
    Some(Model {
        arch: draft.get("arch")?,
        channels: draft.get("channels")?,
        stem: draft.get("stem")?,
        hidden_dim: draft.get("hidden_dim")?,
        low_dim: draft.get("low_dim")?,
        backbone: draft.get("backbone"),
    })
}

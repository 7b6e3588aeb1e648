//! `epochs` and `milestones`, and the number of steps from which later rules start.

use itertools::Itertools;

use crate::recipe::automatic::PASSES_AN_IMAGE;
use crate::recipe::draft::Draft;
use crate::recipe::facts::Processor;
use crate::recipe::origin::ValueOrigin;
use crate::recipe::{Model, presets};

/// The number of steps that a run of some epochs is taken to have if they cannot be counted.
const ASSUMED_STEPS: u64 = 2000;

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose_epochs(draft);
    follow_milestones(draft);
}

/// Returns the length of the run in steps.
pub(super) fn n_steps(draft: &Draft<'_>) -> Option<u64> {
    let Some(epochs) = draft.count("epochs") else {
        return draft.count("steps");
    };
    match draft.facts.data {
        Some(data) => Some(epochs.saturating_mul(data.steps_per_epoch(draft.count("batch")?))),
        None => Some(ASSUMED_STEPS),
    }
}

fn choose_epochs(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic()?;
    if draft.is_users("steps") {
        return None;
    }
    let devices = situation.devices;
    let batch = draft.count("batch")?;
    let per_epoch = situation.data.steps_per_epoch(batch);
    // Multiply-adds of a device in a second.
    let speed = match devices.processor {
        Processor::Gpu => 5e12,
        Processor::GpuWithBfloat16 => 15e12,
        Processor::Cpu => 15e9 * f64::from(devices.n_cores),
        Processor::CpuWithBfloat16 => 30e9 * f64::from(devices.n_cores),
    };
    // How long a user will wait.
    let mut hours = if devices.processor.is_gpu() { 24.0 } else { 2.0 };
    let mut wanted = 100;
    if situation.is_pretrained {
        hours /= 4.0;
        wanted = (1000 / per_epoch).clamp(10, 40);
    }
    let an_image = PASSES_AN_IMAGE * model(draft)?.multiply_adds(draft.get("pixels")?);
    let budget = speed * f64::from(devices.n_devices) * hours * 3600.0;
    let affordable = (budget / an_image / (per_epoch * batch) as f64) as u64;
    let least = draft.users("warmup_epochs").unwrap_or(1);
    let reason = "enough to learn, as far as the devices can afford it";
    draft.choose("epochs", wanted.min(affordable).max(least), reason);
    Some(())
}

fn model(draft: &Draft<'_>) -> Option<Model> {
    Some(Model {
        arch: draft.get("arch")?,
        channels: draft.get("channels")?,
        stem: draft.get("stem")?,
        hidden_dim: draft.get("hidden_dim")?,
        low_dim: draft.get("low_dim")?,
    })
}

/// A preset's milestones that lie beyond the run keep their shares of it.
fn follow_milestones(draft: &mut Draft<'_>) -> Option<()> {
    let epochs = draft.users("epochs")?;
    let ValueOrigin::Preset(preset) = draft.origin("milestones") else {
        return None;
    };
    let milestones: Vec<u64> = draft.get("milestones")?;
    if *milestones.last()? < epochs {
        return None;
    }
    let preset = presets::find(&preset)?;
    let usual = preset.get("epochs").or(presets::defaults().get("epochs"))?;
    let usual = u64::try_from(usual.as_integer()?).ok()?;
    let scaled = milestones.iter().map(|at| at * epochs / usual);
    let scaled = scaled.filter(|at| *at > 0).dedup().collect_vec();
    draft.follow("milestones", scaled, &format!("follows epochs = {epochs}"));
    Some(())
}

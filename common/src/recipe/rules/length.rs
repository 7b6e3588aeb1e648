//! `epochs` or `steps`, `milestones`, and the number of steps from which later rules start.

use itertools::Itertools;

use super::budget::{affordable_images, images_within};
use super::windows::targets_per_image;
use crate::recipe::draft::Draft;
use crate::recipe::{Length, ValueOrigin, key, presets};

/// The number of steps that a run of some epochs is taken to have if they cannot be counted.
const ASSUMED_STEPS: u64 = 2000;
/// A run that is shorter than an epoch has so many steps, even if the devices cannot afford them.
const LEAST_STEPS: u64 = 30;
/// A distillation on CPUs has at least about so many steps.
const DISTILLED_STEPS: u64 = 500;
/// A deadline that leaves fewer steps may be refused. The run then continues with more time, so its recipe must not be made for so few.
const LEAST_TIMED_STEPS: u64 = 300;
const MOST_TIMED_EPOCHS: u64 = 100_000;

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose_length(draft);
    follow_milestones(draft);
}

/// Returns the number of steps that the run is expected to take. Its time decides that before its recipe does.
pub(super) fn n_steps(draft: &Draft<'_>) -> u64 {
    timed_steps(draft).unwrap_or_else(|| planned_steps(draft))
}

fn timed_steps(draft: &Draft<'_>) -> Option<u64> {
    let batch = draft.batch();
    let per_epoch = draft.automatic()?.data.steps_per_epoch(batch);
    let expected = images_within(
        draft,
        draft.recipe.training.pixels,
        draft.facts.time?.as_secs_f64(),
    )? / batch;
    (expected >= LEAST_TIMED_STEPS).then(|| (expected / per_epoch).clamp(1, MOST_TIMED_EPOCHS) * per_epoch)
}

/// Returns the most steps to expect before a deadline that is too near to shape the recipe.
pub(super) fn steps_of_near_deadline(draft: &Draft<'_>) -> Option<u64> {
    (draft.facts.time.is_some() && timed_steps(draft).is_none()).then_some(LEAST_TIMED_STEPS)
}

/// Returns the length that the recipe names, which sets the proportions of the schedule.
pub(super) fn planned_steps(draft: &Draft<'_>) -> u64 {
    match (draft.recipe.training.length, draft.data()) {
        (Length::Steps(steps), _) => steps,
        (Length::Epochs(epochs), Some(data)) => epochs.saturating_mul(data.steps_per_epoch(draft.batch())),
        (Length::Epochs(_), None) => ASSUMED_STEPS,
    }
}

/// Returns the number of steps that m2t chooses if the user sets no length.
pub(super) fn usual_steps(draft: &Draft<'_>) -> Option<u64> {
    let situation = draft.automatic()?;
    let batch = draft.batch();
    let per_epoch = situation.data.steps_per_epoch(batch);
    if let Some(timed) = timed_steps(draft) {
        return Some(timed);
    }

    let affordable = affordable_images(draft, draft.recipe.training.pixels)? / batch;
    // An epoch shows one tile of each image, so it takes several to see all of the data once.
    let of_passes = |n_passes: u64| (n_passes as f64 * targets_per_image(draft)).round() as u64;

    if !situation.is_pretrained {
        return Some((affordable / per_epoch).clamp(1, of_passes(100)) * per_epoch);
    }
    if affordable < per_epoch {
        // Pretrained weights lose more by small images than by not seeing all of them.
        return Some(affordable.max(LEAST_STEPS).min(per_epoch));
    }

    let wanted = match (draft.distils(), situation.devices.processor.is_gpu()) {
        (false, _) => (1000 / per_epoch).clamp(10, 40),
        (true, false) => DISTILLED_STEPS
            .div_ceil(per_epoch)
            .clamp(of_passes(6), of_passes(100)),
        (true, true) => of_passes(100),
    };
    Some(wanted.min(affordable / per_epoch) * per_epoch)
}

fn choose_length(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic()?;
    if draft.has_users_length() {
        return None;
    }

    let per_epoch = situation.data.steps_per_epoch(draft.batch());
    let warmup_epochs = draft.users(key::warmup_epochs).unwrap_or(0.0);
    let least = (warmup_epochs.ceil() as u64).saturating_mul(per_epoch);
    let steps = usual_steps(draft)?.max(least);

    let reason = "enough to learn, as far as the devices can afford it";
    if steps < per_epoch {
        draft.choose(key::steps, steps, reason);
    } else {
        draft.choose(key::epochs, steps / per_epoch, reason);
    }
    Some(())
}

/// A preset's milestones that lie beyond the run keep their shares of it.
fn follow_milestones(draft: &mut Draft<'_>) -> Option<()> {
    let epochs = draft.users(key::epochs)?;
    let ValueOrigin::Preset(preset) = draft.origin(key::milestones) else {
        return None;
    };
    let milestones = &draft.recipe.training.milestones;
    if *milestones.last()? < epochs {
        return None;
    }

    let preset = presets::find(&preset)?;
    let usual = preset.get("epochs").or(presets::defaults().get("epochs"))?;
    let usual = u64::try_from(usual.as_integer()?).ok()?;

    let scaled = milestones.iter().map(|at| at * epochs / usual);
    let scaled = scaled.filter(|at| *at > 0).dedup().collect_vec();
    draft.follow(key::milestones, scaled, &format!("follows epochs = {epochs}"));
    Some(())
}

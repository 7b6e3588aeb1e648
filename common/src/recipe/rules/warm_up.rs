//! `warmup_epochs`.

use super::length::planned_steps;
use crate::recipe::Length;
use crate::recipe::draft::Draft;
use crate::recipe::key;
use crate::recipe::schedule::LearningRateSchedule;

/// From this batch on, a network with LayerNorm has twice the rate at which it was tuned without a warm-up.
const LARGE_BATCH: u64 = 256;

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose(draft);
    follow_epochs(draft);
    follow_steps(draft);
}

fn choose(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic()?;
    let has_high_rate = draft.batch() >= LARGE_BATCH && draft.recipe.model.has_layer_norm();
    if situation.is_pretrained && draft.facts.earlier().is_none() && !has_high_rate {
        draft.choose(key::warmup_epochs, 0, "the frozen steps take its place");
    } else {
        let epochs = planned_steps(draft) / situation.data.steps_per_epoch(draft.batch());
        draft.choose(key::warmup_epochs, a_tenth(epochs), "a tenth of the run");
    }
    Some(())
}

/// A warm-up of more than half of the run becomes a tenth of it.
fn follow_epochs(draft: &mut Draft<'_>) -> Option<()> {
    let epochs = draft.users(key::epochs)?;
    if draft.recipe.training.warmup_epochs > epochs / 2 {
        let shorter = a_tenth(epochs);
        draft.follow(key::warmup_epochs, shorter, &format!("follows epochs = {epochs}"));
    }
    Some(())
}

/// So does a warm-up that has more steps than the run.
fn follow_steps(draft: &mut Draft<'_>) -> Option<()> {
    let Length::Steps(steps) = draft.recipe.training.length else {
        return None;
    };
    let per_epoch = draft.data()?.n_samples / draft.batch();
    let warms_up = draft.recipe.training.lr_schedule == LearningRateSchedule::WarmupCosine;
    if warms_up && draft.recipe.training.warmup_epochs.saturating_mul(per_epoch) > steps {
        let shorter = steps / 10 / per_epoch;
        draft.follow(key::warmup_epochs, shorter, &format!("follows steps = {steps}"));
    }
    Some(())
}

/// Returns at least one epoch, unless that is more than a third of the run.
pub(in crate::recipe) fn a_tenth(epochs: u64) -> u64 {
    (epochs / 10).max(1).min(epochs / 3)
}

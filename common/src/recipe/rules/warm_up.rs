//! `warmup_epochs`.

use super::length::planned_steps;
use super::rates::rounded;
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
        draft.choose(key::warmup_epochs, 0.0, "the frozen steps take its place");
    } else {
        let epochs = planned_steps(draft) as f64 / situation.data.steps_per_epoch(draft.batch()) as f64;
        draft.choose(key::warmup_epochs, a_tenth(epochs), "a tenth of the run");
    }
    Some(())
}

/// A warm-up of more than half of the run becomes a tenth of it.
fn follow_epochs(draft: &mut Draft<'_>) -> Option<()> {
    let epochs = draft.users(key::epochs)?;
    if draft.recipe.training.warmup_epochs > epochs as f64 / 2.0 {
        let shorter = a_tenth(epochs as f64);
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
    if warms_up && draft.recipe.training.warmup_steps(per_epoch) > steps {
        let tenth = steps as f64 / 10.0 / per_epoch as f64;
        let shorter = if tenth < 1.0 {
            rounded(tenth)
        } else {
            tenth.floor()
        };
        draft.follow(key::warmup_epochs, shorter, &format!("follows steps = {steps}"));
    }
    Some(())
}

/// Returns whole epochs and at least one, unless that is more than a third of the run.
pub(in crate::recipe) fn a_tenth(epochs: f64) -> f64 {
    if epochs < 3.0 {
        rounded(epochs / 10.0)
    } else {
        (epochs / 10.0).floor().max(1.0)
    }
}

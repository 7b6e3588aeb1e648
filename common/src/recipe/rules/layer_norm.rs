//! The optimizer of networks with LayerNorm, which the rates of LARS harm. `rates` fills in the keys that stay open here.

use super::length::n_steps;
use super::rates::{UNHELD_STEPS, lr256, rounded};
use crate::recipe::draft::Draft;
use crate::recipe::keys::Field;
use crate::recipe::{EncoderStatistics, InitialBlocks, OptimizerKind, WeightDecayOn, WeightsOrigin, key};

const REASON: &str = "for a network with LayerNorm";
/// The peak rate of new heads on pretrained weights, at a batch of 64.
const HEAD_RATE: f64 = 1.414e-3;

/// Precedes image size and length, because frozen layers make a step cheaper. Only another teacher has news for the first layers.
pub(super) fn choose_frozen_share(draft: &mut Draft<'_>) {
    let model = &draft.recipe.model;
    let is_chosen_by_user = model.module().is_some_and(|module| module.n_frozen > Some(0));
    if draft.has_new_weights() && model.has_layer_norm() && !has_other_teacher(draft) && !is_chosen_by_user {
        let reason = "the first layers keep what the model knows";
        draft.choose_for_weights(key::frozen_share, 0.5, reason);
    }
}

pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    if !draft.has_new_weights() && draft.automatic()?.is_pretrained {
        return None;
    }

    if !draft.recipe.model.has_batch_norm() {
        let reason = "the encoder has no BatchNorm";
        choose(draft, key::encoder_statistics, EncoderStatistics::Batch, reason);
        choose(draft, key::initial_blocks, InitialBlocks::Random, reason);
    }
    if !draft.recipe.model.has_layer_norm() {
        return None;
    }

    choose(draft, key::optimizer, OptimizerKind::AdamW, REASON);
    if draft.recipe.training.optimizer.has_adamw() {
        choose(draft, key::weight_decay_on, WeightDecayOn::Weights, REASON);
        choose(draft, key::clip_grad_norm, 3.0, REASON);
        for_pretrained_weights(draft);
    }
    Some(())
}

fn choose<T>(draft: &mut Draft<'_>, key: &Field<T>, value: T, reason: &str) {
    if draft.has_new_weights() {
        draft.choose_for_weights(key, value, reason);
    } else {
        draft.choose(key, value, reason);
    }
}

/// Without a frozen teacher, nothing holds the encoder near its pretrained weights, so it takes the smallest steps.
fn for_pretrained_weights(draft: &mut Draft<'_>) {
    if !draft.has_new_weights() {
        return;
    }

    let share = match (draft.distils(), has_other_teacher(draft)) {
        (true, true) => 0.2,
        (true, false) => 0.1,
        (false, _) => 0.02,
    };
    let length = (n_steps(draft) as f64 / UNHELD_STEPS).clamp(1.0, 100.0);
    // A slow head on patches would bend the feature map towards its random weights.
    let head_start = if draft.recipe.has_patch_loss() { 4.0 } else { 1.0 };
    draft.choose_for_weights(key::lr256, lr256(head_start * HEAD_RATE, draft.batch()), REASON);
    draft.choose_for_weights(
        key::encoder_lr_share,
        rounded(share / head_start / length.sqrt()),
        REASON,
    );
}

fn has_other_teacher(draft: &Draft<'_>) -> bool {
    draft.distils() && draft.recipe.origin() != WeightsOrigin::OwnTeacher
}

//! The optimizer of networks with LayerNorm, which the rates of LARS harm. `rates` fills in the keys that stay open here.

use super::length::n_steps;
use super::rates::{UNHELD_STEPS, lr256, rounded};
use crate::recipe::draft::Draft;

const REASON: &str = "for a network with LayerNorm";
/// The peak rate of new heads on pretrained weights, at a batch of 64.
const HEAD_RATE: f64 = 1.414e-3;

/// Precedes image size and length, because frozen layers make a step cheaper. Only another teacher has news for the first layers.
pub(super) fn choose_frozen_share(draft: &mut Draft<'_>) {
    let model = &draft.recipe.model;
    let is_chosen_by_user = model.module().is_some_and(|module| module.n_frozen > Some(0));
    if draft.has_new_weights() && model.has_layer_norm() && !has_other_teacher(draft) && !is_chosen_by_user {
        draft.choose_for_weights("frozen_share", 0.5, "the first layers keep what the model knows");
    }
}

pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    let model = draft.recipe.model.clone();
    let choose = if draft.has_new_weights() {
        Draft::choose_for_weights
    } else if draft.automatic()?.is_pretrained {
        return None;
    } else {
        Draft::choose
    };

    if !model.has_batch_norm() {
        choose(
            draft,
            "encoder_statistics",
            toml::Value::from("batch"),
            "the encoder has no BatchNorm",
        );
        choose(
            draft,
            "initial_blocks",
            "random".into(),
            "the encoder has no BatchNorm",
        );
    }
    if !model.has_layer_norm() {
        return None;
    }

    choose(draft, "optimizer", "adamw".into(), REASON);
    if draft.recipe.training.optimizer.has_adamw() {
        choose(draft, "weight_decay_on", "weights".into(), REASON);
        choose(draft, "clip_grad_norm", 3.0.into(), REASON);
        for_pretrained_weights(draft);
    }
    Some(())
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
    draft.choose_for_weights("lr256", lr256(head_start * HEAD_RATE, draft.batch()), REASON);
    draft.choose_for_weights(
        "encoder_lr_share",
        rounded(share / head_start / length.sqrt()),
        REASON,
    );
}

fn has_other_teacher(draft: &Draft<'_>) -> bool {
    draft.distils() && !draft.recipe.run.self_distillation
}

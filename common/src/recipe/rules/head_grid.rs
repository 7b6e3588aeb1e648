//! The keys of a grid of linear heads that follow its encoder and its data. None follows the devices.

use crate::recipe::draft::Draft;
use crate::recipe::facts::HeldOut;
use crate::recipe::{Dtype, Reduction, key};

/// One in so many training images chooses the head.
const ONE_KEPT_OUT_IN: u64 = 10;
/// The heads need about so many steps, whatever the data.
const STEPS: u64 = 1000;
const EPOCHS: u64 = 10;
const MOST_EPOCHS: u64 = 50;
/// A longer run repeats the cached features of so many epochs.
const DRAWS: u32 = 6;
const LEAST_BATCH: u64 = 64;
/// Each rank has a gradient of its own, which should serve at least so many images.
const IMAGES_PER_RANK: u64 = 16;

pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    draft
        .recipe
        .training
        .linear
        .as_ref()
        .filter(|linear| linear.is_grid())?;
    if draft.recipe.model.is_vit() {
        draft.follow(key::linear::patches, true, "the encoder is a ViT");
    }
    if draft.recipe.training.dtype == Dtype::Float64 {
        draft.follow(key::reduction, Reduction::Exact, "the gradients are float64");
    }

    keep_out(draft);
    choose_batch(draft);
    choose_length(draft)
}

fn keep_out(draft: &mut Draft<'_>) -> Option<()> {
    let n_kept_out = (draft.facts.data?.n_samples / ONE_KEPT_OUT_IN).max(1);
    if matches!(draft.facts.data?.held_out, HeldOut::BesideValidation(_)) {
        draft.follow(key::kept_out, 0, "the validation images choose the head");
    } else if n_kept_out < draft.recipe.training.kept_out {
        let reason = "a tenth of the training images chooses the head";
        draft.follow(key::kept_out, n_kept_out, reason);
    }
    Some(())
}

fn choose_batch(draft: &mut Draft<'_>) {
    if let Some(n_images) = draft.data().map(|data| data.n_samples.max(2)) {
        let wanted = (n_images * EPOCHS / STEPS).max(LEAST_BATCH).min(n_images);
        let mut batch = draft.batch().min(1 << wanted.ilog2());
        if draft.is_users(key::world) {
            batch = (batch / draft.world()).max(2) * draft.world();
        }
        if batch != draft.batch() {
            let reason = format!("the heads train on {n_images} images");
            draft.follow(key::batch, batch as u32, &reason);
        }
    }

    let batch = draft.batch();
    let most = draft.world().min(batch / IMAGES_PER_RANK);
    let world = (1..=most)
        .rfind(|world| batch.is_multiple_of(*world))
        .unwrap_or(1);
    if world != draft.world() {
        let reason = format!("a rank has at least {IMAGES_PER_RANK} images");
        draft.follow(key::world, world as u32, &reason);
    }
}

fn choose_length(draft: &mut Draft<'_>) -> Option<()> {
    let steps_per_epoch = (draft.data()?.n_samples / draft.batch()).max(1);
    let epochs = STEPS.div_ceil(steps_per_epoch).min(MOST_EPOCHS);
    if epochs > EPOCHS && !draft.has_users_length() {
        let reason = format!("the heads need about {STEPS} steps");
        draft.follow(key::epochs, epochs, &reason);
        draft.follow(key::linear::draws, DRAWS, "later epochs repeat cached features");
    }
    Some(())
}

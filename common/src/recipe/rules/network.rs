//! `pixels`, `run.weights_pixels`, `arch`, `stem`, `hidden_dim` and `low_dim`. Pretrained weights have brought their own
//! network and framing.

use super::budget::{affordable_images, core_hours};
use super::tokens;
use crate::network::{Arch, PUBLISHED_CHANNELS, Stem};
use crate::recipe::baseline::{STRIDE, suited_pixels, weights_pixels};
use crate::recipe::draft::Draft;
use crate::recipe::facts::Weights;
use crate::recipe::key;

/// A run from pretrained weights gives up image size only to train on so many images, over all epochs.
const LEAST_IMAGES: u64 = 4096;

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose_weights_pixels(draft);
    choose_pixels_for_weights(draft);
    choose_pixels(draft);
    choose_network(draft);
    follow_backbone(draft);
}

/// The keys of a preset give way to a backbone.
fn follow_backbone(draft: &mut Draft<'_>) -> Option<()> {
    draft.recipe.model.summary()?;

    let pixels = draft.recipe.training.pixels;
    if draft.recipe.model.nearest_size(pixels) != pixels {
        let reason = "the nearest size of the backbone";
        draft.follow(key::pixels, draft.recipe.model.nearest_size(pixels), reason);
    }
    if draft.recipe.model.channels != PUBLISHED_CHANNELS || draft.recipe.model.stem != Stem::Imagenet {
        draft.follow(key::channels, PUBLISHED_CHANNELS, "unused by a backbone");
        draft.follow(key::stem, Stem::Imagenet, "unused by a backbone");
    }
    Some(())
}

fn choose_weights_pixels(draft: &mut Draft<'_>) -> Option<()> {
    let Some(Weights::New(pretrained)) = &draft.facts.weights else {
        return None;
    };

    if !draft.is_pretrained() {
        return None;
    }

    let pixels = draft
        .recipe
        .model
        .nearest_size(weights_pixels(pretrained.pixels, draft.recipe.model.stem));
    let reason = match pretrained.pixels {
        Some(_) => "of the pretrained weights",
        None => "assumed, because the weights state none",
    };
    draft.choose_for_weights(key::run::weights_pixels, pixels, reason);
    Some(())
}

/// A smaller size costs more accuracy than a short run wins back, so the budget goes into size before epochs.
fn choose_pixels_for_weights(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic()?;
    let weights_pixels = Some(draft.recipe.run.weights_pixels).filter(|pixels| *pixels >= 8)?;
    let mut suited = suited_pixels(weights_pixels, situation.side);
    if draft.distils() && !draft.recipe.has_patch_loss() && !situation.devices.processor.is_gpu() {
        suited = suited.min(draft.recipe.model.arch.traits().distilled_pixels);
    }

    let mut pixels = suited;
    while affordable_images(draft, pixels)? < LEAST_IMAGES && pixels > suited / 2 + STRIDE {
        pixels = (pixels - 1) / STRIDE * STRIDE;
    }

    let reason = "the size that suits the weights, as far as the devices can afford it";
    draft.choose(key::pixels, draft.recipe.model.nearest_size(pixels), reason);
    Some(())
}

fn choose_pixels(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic()?;
    let affordable = match core_hours(draft)? {
        _ if situation.devices.processor.is_gpu() => 224,
        ..3.0 => 64,
        ..32.0 => 96,
        ..128.0 => 128,
        _ => 224,
    };
    tokens::choose(draft, affordable);

    let reason = "the size of the images, as far as the devices can afford it";
    draft.choose(
        key::pixels,
        draft
            .recipe
            .model
            .nearest_size((situation.side / 8 * 8).clamp(32, affordable)),
        reason,
    );
    Some(())
}

fn choose_network(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic()?;
    let is_gpu = situation.devices.processor.is_gpu();
    let is_large = situation.is_large();
    let arch = if is_large { Arch::Resnet50 } else { Arch::Resnet18 };
    draft.choose(key::arch, arch, "for the data and the devices");

    let has_small_stem =
        is_gpu && draft.recipe.training.pixels < 64 && draft.recipe.model.arch.traits().has_small_stem;
    let stem = if has_small_stem {
        Stem::Small
    } else {
        Stem::Imagenet
    };
    draft.choose(key::stem, stem, "for the size of the views and the devices");

    let hidden_dim = if is_large { 4096 } else { 1024 };
    draft.choose(key::hidden_dim, hidden_dim, "for the size of the data set");
    let is_wide = is_large || !situation.is_pretrained;
    let low_dim = if is_wide { 256 } else { 128 };
    draft.choose(key::low_dim, low_dim, "for the data set and the weights");
    Some(())
}

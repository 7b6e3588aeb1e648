//! The rules for keys that the user left open in a new run. All rules for a key are in one file.
//!
//! A rule returns `None` as soon as it lacks a fact, and then does not apply. Choices for an automatic recipe
//! begin with `draft.automatic()?`, and those for pretrained weights ask `draft.has_new_weights()`.

pub(super) mod batch;
mod budget;
mod continuation;
mod devices;
mod evaluation;
mod head_grid;
mod kept_out;
mod layer_norm;
mod length;
pub(super) mod method;
mod muon;
mod network;
mod patches;
mod rates;
mod teacher;
mod tokens;
mod view_kinds;
mod views;
pub(super) mod warm_up;
mod windows;

use super::draft::Draft;
use super::key;
use super::validate::Checked;

/// Each file sees the keys of those before it.
pub(super) fn apply(draft: &mut Draft<'_>) {
    head_grid::apply(draft);
    method::suit_method(draft);
    patches::apply(draft);
    continuation::apply(draft);
    windows::apply(draft);
    teacher::apply(draft);
    kept_out::apply(draft);
    layer_norm::choose_frozen_share(draft);
    network::apply(draft);
    view_kinds::follow_pixels(draft);
    devices::choose_arithmetic(draft);
    batch::apply(draft);
    continuation::keep_rate(draft);
    devices::apply(draft);
    method::apply(draft);
    view_kinds::choose(draft);
    rates::choose_initialisation(draft);
    muon::apply(draft);
    length::apply(draft);
    warm_up::apply(draft);
    layer_norm::apply(draft);
    rates::apply(draft);
    views::apply(draft);
    evaluation::apply(draft);
    method::record_others(draft);
}

/// Refuses what the rules could not make fit the facts.
pub(super) fn check(draft: &mut Draft<'_>) -> Checked {
    if let Some(problem) = batch::lack_of_memory(draft) {
        draft.refuse(key::batch, problem)
    } else if let Some(problem) = patches::misfit(draft) {
        draft.refuse(key::distill::patch_share, problem)
    } else if let Some((key, problem)) = teacher::misfit(draft) {
        draft.refuse(key, problem)
    } else if draft.recipe.training.views.small > 0 && view_kinds::lacks_small_size(draft) {
        let problem = "needs a network that takes smaller images; set it to 0, or give views.small_pixels";
        draft.refuse(key::views::small, problem)
    } else if rates::lacks_rate(draft) {
        draft.refuse(
            key::optimizer,
            "has no automatic learning rate for this loss; give one with --lr",
        )
    } else {
        Ok(())
    }
}

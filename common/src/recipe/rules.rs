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

/// Each file sees the keys of those before it.
pub(super) fn apply(draft: &mut Draft<'_>) {
    head_grid::apply(draft);
    method::suit_named_loss(draft);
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
}

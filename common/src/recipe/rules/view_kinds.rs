//! The number and the sizes of views. `docs/benchmarks.md` has what small views gain.

use super::tokens::has_sparse_views;
use crate::recipe::draft::Draft;
use crate::recipe::{Method, ViewKinds, key};

const N_SMALL: usize = 4;

/// Precedes all rules that need the cost of an image.
pub(super) fn follow_pixels(draft: &mut Draft<'_>) {
    let views = draft.recipe.training.views.clone();
    let pixels = draft.recipe.training.pixels;
    let reason = format!("follows pixels = {pixels}");

    if views.small > 0 && lacks_small_size(draft) {
        draft.overrule(key::views::small, 0, ViewKinds::NO_SMALL_SIZE);
    } else if views.small > 0 {
        draft.follow(key::views::small_pixels, small_pixels(draft), &reason);
    }
    if views.cutout > 0 {
        draft.follow(key::views::cutout_pixels, pixels, &reason);
    }
}

/// Whether small views would be as large as the others, only because of the network.
pub(super) fn lacks_small_size(draft: &Draft<'_>) -> bool {
    let has_sizes = draft.recipe.model.summary().is_some() && !draft.is_users(key::views::small_pixels);
    has_sizes && small_pixels(draft) >= draft.recipe.training.pixels
}

pub(super) fn choose(draft: &mut Draft<'_>) {
    let views = for_method(draft, draft.recipe.method());
    if views != draft.recipe.training.views {
        draft.choose(key::views::small, views.small, "they gain more than they cost");
        let reason = "for the size of the large views";
        draft.choose(key::views::small_pixels, views.small_pixels, reason);
    }
}

/// Returns the views that the run will have with this method. With a teacher, only a long run could show whether small ones help.
pub(super) fn for_method(draft: &Draft<'_>, method: Method) -> ViewKinds {
    let mut views = draft.recipe.training.views.clone();
    let is_new = draft
        .automatic()
        .is_some_and(|situation| !situation.is_pretrained);
    // Whoever sets the crop knows how much of an image a view must show.
    let is_open =
        views.are_two() && !draft.is_users(key::views::small) && !draft.is_users(key::augment::crop_area);
    if !is_new || !is_open || method != Method::InfonceStudent {
        return views;
    }

    let small = draft
        .users(key::views::small_pixels)
        .unwrap_or(small_pixels(draft));
    if 2 * small <= draft.recipe.training.pixels {
        views.small = N_SMALL;
        views.small_pixels = small;
    }
    views
}

/// Returns 96 for 224 pixels and 32 for 64, as far as the encoder takes these sizes.
fn small_pixels(draft: &Draft<'_>) -> u32 {
    let pixels = draft.recipe.training.pixels;
    if has_sparse_views(draft) {
        // A smaller view would keep hardly a patch.
        return pixels / 2;
    }

    let in_proportion = (pixels * 3 / 7 + 8) / 16 * 16;
    draft.recipe.model.nearest_size(in_proportion.max(8))
}

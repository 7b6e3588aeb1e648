//! The number and the sizes of views. `docs/benchmarks.md` has what small views gain.

use super::budget::model;
use crate::recipe::draft::Draft;
use crate::recipe::{Method, ViewKinds};

const N_SMALL: usize = 4;

/// Precedes all rules that need the cost of an image.
pub(super) fn follow_pixels(draft: &mut Draft<'_>) -> Option<()> {
    let views = draft.views()?;
    let pixels: u32 = draft.get("pixels")?;
    let reason = format!("follows pixels = {pixels}");

    if views.small > 0 {
        draft.follow("views.small_pixels", small_pixels(draft)?, &reason);
    }
    if views.cutout > 0 {
        draft.follow("views.cutout_pixels", pixels, &reason);
    }
    Some(())
}

pub(super) fn choose(draft: &mut Draft<'_>) -> Option<()> {
    let views = for_method(draft, draft.method()?)?;
    if views != draft.views()? {
        draft.choose("views.small", views.small, "they gain more than they cost");
        draft.choose(
            "views.small_pixels",
            views.small_pixels,
            "for the size of the large views",
        );
    }
    Some(())
}

/// Returns the views that the run will have with this method. With a teacher, only a long run could show whether small ones help.
pub(super) fn for_method(draft: &Draft<'_>, method: Method) -> Option<ViewKinds> {
    let mut views = draft.views()?;
    let is_new = draft
        .automatic()
        .is_some_and(|situation| !situation.is_pretrained);
    // Whoever sets the crop knows how much of an image a view must show.
    let is_open = views.are_two() && !draft.is_users("views.small") && !draft.is_users("augment.crop_area");
    let began_with_two = draft
        .facts
        .begun
        .as_ref()
        .is_some_and(|begun| begun.training.views.are_two());
    if !is_new || !is_open || began_with_two || method != Method::StudentContrast {
        return Some(views);
    }

    let small = draft.users_value("views.small_pixels").or(small_pixels(draft))?;
    if 2 * small <= draft.get("pixels")? {
        views.small = N_SMALL;
        views.small_pixels = small;
    }
    Some(views)
}

/// Returns 96 for 224 pixels and 32 for 64, as far as the encoder takes these sizes.
fn small_pixels(draft: &Draft<'_>) -> Option<u32> {
    let pixels: u32 = draft.get("pixels")?;
    let in_proportion = (pixels * 3 / 7 + 8) / 16 * 16;
    Some(model(draft)?.nearest_size(in_proportion.max(8)))
}

//! The keys of `[augment]` other than its windows, and `images.reduce_to`. Pretrained weights have brought their own mean and deviation.

use super::method::contrasts;
use super::tokens::has_sparse_views;
use crate::recipe::Base;
use crate::recipe::draft::Draft;
use crate::recipe::key;

const LITTLE_DETAIL: &str = "small views have little detail to lose";

pub(super) fn apply(draft: &mut Draft<'_>) {
    if draft.has_new_weights() && contrasts(draft) {
        keep_appearance(draft);
    } else if draft.has_new_weights() {
        draft.choose_for_weights(key::augment::crop_area, [0.5, 1.0], "for pretrained weights");
    }

    if draft.distils() {
        choose_for_teacher(draft);
    } else {
        choose_for_low_resolution(draft);
    }
    choose_further_blur(draft);
    choose_reduction(draft);
}

fn choose_further_blur(draft: &mut Draft<'_>) -> Option<()> {
    draft.automatic()?;
    if !draft.recipe.training.views.are_two() && draft.recipe.augment.blur_p == [0.0; 2] {
        draft.choose(key::views::blur_p, 0.0, "as in the large views");
    }
    Some(())
}

/// This does not change the views of small images.
fn choose_reduction(draft: &mut Draft<'_>) -> Option<()> {
    draft.automatic()?;
    let reason = "the smallest crop keeps its detail";
    draft.choose(key::images::reduce_to, draft.recipe.suited_reduction(), reason);
    Some(())
}

/// A contrastive warm start is meant for images unlike photographs, such as stained cells, whose colours have a meaning.
fn keep_appearance(draft: &mut Draft<'_>) {
    draft.choose_for_weights(key::augment::crop_area, [0.3, 1.0], "for pretrained weights");

    let reason = "colour and detail may tell the classes apart";
    draft.choose_for_weights(key::augment::hue, 0.02, reason);
    draft.choose_for_weights(key::augment::grayscale_p, 0.0, reason);
    draft.choose_for_weights(key::augment::blur_p, [0.0, 0.0], reason);
    draft.choose_for_weights(key::augment::solarize_p, [0.0, 0.0], reason);
}

/// A recipe that the user has named keeps its views.
fn choose_for_teacher(draft: &mut Draft<'_>) -> Option<()> {
    let is_pretrained = match draft.base {
        Base::ByWorld(_) => draft.is_pretrained(),
        _ => draft.automatic()?.is_pretrained,
    };

    let reason = "the view must show what the teacher sees";
    draft.choose(key::augment::crop_area, [0.5, 1.0], reason);
    draft.choose(key::augment::blur_p, [0.0, 0.0], reason);
    draft.choose(key::augment::solarize_p, [0.0, 0.0], reason);
    if is_pretrained {
        draft.choose(key::augment::jitter_p, 0.0, reason);
        draft.choose(key::augment::grayscale_p, 0.0, reason);
    }
    Some(())
}

/// Views from 128 pixels on are the published ones, if the student sees all of them.
fn choose_for_low_resolution(draft: &mut Draft<'_>) -> Option<()> {
    draft.automatic()?;
    if draft.recipe.training.pixels >= 128 && !has_sparse_views(draft) {
        return None;
    }

    draft.choose(key::augment::crop_area, [0.2, 1.0], LITTLE_DETAIL);
    draft.choose(key::augment::blur_p, [0.0, 0.0], LITTLE_DETAIL);
    draft.choose(key::augment::solarize_p, [0.0, 0.0], LITTLE_DETAIL);
    Some(())
}

//! `augment.windows`: which part of an elongated image the views show, and a frozen teacher with them. Also the part that
//! evaluations see of a data set of strips.
//!
//! The key does not change the views of nearly square images.

use crate::recipe::draft::Draft;
use crate::recipe::{Base, Framing, TeacherView, Windows, key};

/// A teacher's features are stored, so they cannot follow a random window. A recipe that the user has named keeps its views,
/// unless it asks for windows or its images need them.
pub(super) fn apply(draft: &mut Draft<'_>) {
    let teacher = draft.facts.teacher.as_ref();
    if draft.automatic().is_some() || (teacher.is_some() && matches!(draft.base, Base::ByWorld(_))) {
        let reason = "so that the views cover elongated images";
        draft.choose(key::augment::windows, Windows::Random, reason);
    }

    if draft.facts.data.is_some_and(|data| data.has_strips) {
        cover_strips(draft);
    }

    match teacher.filter(|_| draft.recipe.augment.windows == Windows::Random) {
        Some(teacher) if teacher.view == TeacherView::None => {
            let reason = "a file has one target for each image";
            draft.refine(key::augment::windows, Windows::Whole, reason);
        }
        Some(_) => draft.refine(
            key::augment::windows,
            Windows::Tiles,
            "student and teacher see the same tile",
        ),
        None => {}
    }
}

fn cover_strips(draft: &mut Draft<'_>) {
    let reason = "many images are more elongated than 5:2";
    // A class belongs to the whole image, and a linear head learns from what it is tested on.
    let windows = match draft.recipe.training.linear {
        Some(_) => Windows::Whole,
        None => Windows::Random,
    };
    draft.follow(key::augment::windows, windows, reason);
    draft.overrule(
        key::augment::evaluation_squeezed,
        Framing::WHOLE.is_squeezed,
        reason,
    );
    draft.overrule(key::augment::evaluation_crop, Framing::WHOLE.crop, reason);
}

/// Returns the mean number of targets that a frozen teacher has for an image. An epoch shows one of them.
pub(super) fn targets_per_image(draft: &Draft<'_>) -> f64 {
    let windows = draft.recipe.augment.windows;
    draft
        .facts
        .data
        .map_or(1.0, |data| data.windows_per_image(windows))
}

//! `augment.crop_window` and `augment.fixed_windows`: which part of an elongated image the views show, and a frozen teacher with them.
//!
//! Neither key changes the views of nearly square images.

use crate::recipe::draft::Draft;
use crate::recipe::{Base, FixedWindows, TeacherView};

const RANDOM: &str = "augment.crop_window";
const FIXED: &str = "augment.fixed_windows";

pub(super) fn apply(draft: &mut Draft<'_>) {
    if draft.automatic().is_some() {
        draft.choose(RANDOM, true, "so that the views cover elongated images");
    }

    let begun = draft.facts.begun.as_ref();
    match begun.filter(|begun| begun.training.distill.is_some()) {
        Some(begun) if begun.augment.fixed_windows.is_none() => {}
        Some(begun) => draft.choose(FIXED, begun.augment.fixed_windows, "as the run began"),
        None => choose_for_teacher(draft),
    }
}

/// Returns the mean number of targets that a frozen teacher has for an image. An epoch shows one of them.
pub(super) fn targets_per_image(draft: &Draft<'_>) -> f64 {
    let windows = draft.get(FIXED).unwrap_or(FixedWindows::None);
    draft
        .facts
        .data
        .map_or(1.0, |data| data.windows_per_image(windows))
}

/// A teacher's features are stored, so they cannot follow a random window. A recipe that the user has named keeps its views,
/// unless it asks for windows.
fn choose_for_teacher(draft: &mut Draft<'_>) {
    let is_unnamed = matches!(draft.base, Base::ByWorld(_)) && !draft.is_users(RANDOM);
    let has_windows = is_unnamed || draft.get(RANDOM) == Some(true);
    let Some(teacher) = draft.facts.teacher.as_ref().filter(|_| has_windows) else {
        return;
    };

    if teacher.view == TeacherView::None {
        draft.choose(FIXED, FixedWindows::Whole, "a file has one target for each image");
    } else {
        draft.choose(
            FIXED,
            FixedWindows::Tiles,
            "student and teacher see the same tile",
        );
    }
}

//! The table `[distill]`, the keys of `[run]` that describe its teacher, and `low_dim`, which is the teacher's width.

use super::budget::share_of_teacher;
use crate::recipe::baseline::MOST_PIXELS;
use crate::recipe::draft::Draft;
use crate::recipe::{Framing, TeacherFacts, TeacherView, USUAL_PIXELS};

/// A teacher sees more than the usual size only if that takes at most this share of the run's time.
const MOST_OF_BUDGET: f64 = 0.2;

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose_view(draft);
    choose(draft);
    keep(draft);
}

/// A run keeps its view, even if this release reads another one from the teacher's files.
fn choose_view(draft: &mut Draft<'_>) -> Option<()> {
    let begun = draft.facts.begun.as_ref();
    let (view, crop, reason) = match begun.and_then(|begun| begun.training.distill.as_ref()) {
        Some(own) => {
            draft.choose("distill.pixels", own.pixels, "as the run began");
            (own.view, own.crop, "as the run began")
        }
        None => {
            let teacher = draft.facts.teacher.as_ref()?;
            choose_pixels(draft, teacher);
            (teacher.view, teacher.crop, "of the teacher")
        }
    };

    if (view, crop) != (TeacherView::default(), Framing::USUAL.crop) {
        draft.choose("distill.view", view, reason);
        draft.choose("distill.crop", crop, reason);
    }
    Some(())
}

/// A teacher sees the size that it states, with two exceptions. The largest sizes, such as the 518 pixels of DINOv2, come from
/// a last stage of training, and serve only a student that is as large. And a size above the usual one must fit the budget.
fn choose_pixels(draft: &mut Draft<'_>, teacher: &TeacherFacts) {
    let mut pixels = teacher.pixels;
    let mut reason = "of the teacher";

    if pixels > MOST_PIXELS {
        let of_student = draft.users("pixels").unwrap_or(0) as u32;
        pixels = teacher.nearest_size(of_student.clamp(USUAL_PIXELS, pixels));
        reason = "the teacher states a larger size than the student needs";
    }

    let share = share_of_teacher(draft, teacher.cost.at(pixels));
    if pixels > USUAL_PIXELS && share.is_some_and(|share| share > MOST_OF_BUDGET) {
        pixels = teacher.nearest_size(USUAL_PIXELS);
        reason = "the devices cannot afford the teacher's own size";
    }

    draft.choose("distill.pixels", pixels, reason);
}

fn choose(draft: &mut Draft<'_>) -> Option<()> {
    let teacher = draft.facts.teacher.as_ref()?;
    let reason = "of the teacher";
    draft.choose("distill.digest", &teacher.digest, reason);
    draft.choose("low_dim", teacher.width, reason);
    draft.choose("run.distill_source", &teacher.source, reason);
    if !teacher.licence.is_empty() {
        draft.choose("run.distill_licence", &teacher.licence, reason);
    }

    let multiply_adds = teacher.cost.at(draft.get("distill.pixels")?);
    draft.choose("run.distill_multiply_adds", multiply_adds.round(), reason);
    Some(())
}

/// A run continues without `--distill`, and without its source.
fn keep(draft: &mut Draft<'_>) -> Option<()> {
    let begun = draft.facts.begun.as_ref()?;
    let distill = begun.training.distill.as_ref()?;

    let reason = "as the run began";
    draft.choose("distill.digest", &distill.digest, reason);
    draft.choose("low_dim", begun.model.low_dim, reason);
    draft.choose("run.distill_source", &begun.run.distill_source, reason);
    draft.choose("run.distill_licence", &begun.run.distill_licence, reason);
    draft.choose(
        "run.distill_multiply_adds",
        begun.run.distill_multiply_adds,
        reason,
    );
    Some(())
}

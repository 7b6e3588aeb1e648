//! The table `[distill]`, the inputs that describe its teacher, and `low_dim`, which is the teacher's width.

use super::budget::share_of_teacher;
use super::continuation;
use crate::recipe::baseline::MOST_PIXELS;
use crate::recipe::draft::Draft;
use crate::recipe::keys::Key;
use crate::recipe::{Framing, LossKind, Method, TeacherFacts, TeacherView, USUAL_PIXELS, key};

/// A teacher sees more than the usual size only if that takes at most this share of the run's time.
const MOST_OF_BUDGET: f64 = 0.2;

pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    let teacher = draft.facts.teacher.as_ref()?;
    choose_pixels(draft, teacher);

    let reason = "of the teacher";
    if (teacher.view, teacher.crop) != (TeacherView::default(), Framing::USUAL.crop) {
        draft.choose(key::distill::view, teacher.view, reason);
        draft.choose(key::distill::crop, teacher.crop, reason);
    }
    draft.choose(key::distill::digest, teacher.digest.clone(), reason);
    draft.choose(key::low_dim, teacher.width, reason);
    if draft.automatic().is_some() && draft.recipe.training.loss.kind() == LossKind::Distance {
        draft.overrule(key::loss, Method::Distillation, "given with --distill");
    }

    // The earlier run's copy of a teacher does not know its origin.
    let pixels = draft.recipe.training.distill.as_ref()?.pixels;
    let earlier = continuation::with_same_teacher(draft).map(|recipe| &recipe.inputs);
    let inputs = &mut draft.recipe.inputs;
    inputs.teacher = earlier.map_or(&teacher.source, |own| &own.teacher).clone();
    inputs.teacher_licence = earlier
        .map_or(&teacher.licence, |own| &own.teacher_licence)
        .clone();
    inputs.teacher_multiply_adds = teacher.cost.at(pixels).round();
    Some(())
}

/// A teacher sees the size that it states, with two exceptions. The largest sizes, such as the 518 pixels of DINOv2, come from
/// a last stage of training, and serve only a student that is as large. And a size above the usual one must fit the budget.
fn choose_pixels(draft: &mut Draft<'_>, teacher: &TeacherFacts) {
    let mut pixels = teacher.pixels;
    let mut reason = "of the teacher";

    if pixels > MOST_PIXELS {
        let of_student = draft.users(key::pixels).unwrap_or(0);
        pixels = teacher.nearest_size(of_student.clamp(USUAL_PIXELS, pixels));
        reason = "the teacher states a larger size than the student needs";
    }

    let share = share_of_teacher(draft, teacher.cost.at(pixels));
    if pixels > USUAL_PIXELS && share.is_some_and(|share| share > MOST_OF_BUDGET) {
        pixels = teacher.nearest_size(USUAL_PIXELS);
        reason = "the devices cannot afford the teacher's own size";
    }

    draft.choose(key::distill::pixels, pixels, reason);
}

/// Returns the key of the user that does not fit the teacher, and a clause with the reason.
pub(super) fn misfit(draft: &Draft<'_>) -> Option<(&'static Key, String)> {
    let teacher = draft.facts.teacher.as_ref()?;
    let distill = draft.recipe.training.distill.as_ref()?;
    let TeacherFacts {
        source, width, cost, ..
    } = teacher;

    Some(if distill.digest != teacher.digest {
        let problem = format!("is not the digest of {source}; leave out the key, or give that teacher");
        (key::distill::digest, problem)
    } else if draft.recipe.model.low_dim != *width {
        let problem = format!("must be {width}, the width of {source}; leave out the key");
        (key::low_dim, problem)
    } else if (distill.view == TeacherView::None) != (teacher.view == TeacherView::None) {
        let problem =
            format!("is \"none\" for a file of features, and only then; leave out the key for {source}");
        (key::distill::view, problem)
    } else if distill.pixels < cost.patch {
        let problem = format!("must be at least {}, the side of a patch of {source}", cost.patch);
        (key::distill::pixels, problem)
    } else {
        (
            key::distill::pixels,
            teacher.backbone.as_ref()?.admit(distill.pixels).err()?,
        )
    })
}

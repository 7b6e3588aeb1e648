//! The table `[distill]`, the keys of `[run]` that describe its teacher, and `low_dim`, which is the teacher's width.

use crate::recipe::draft::Draft;
use crate::recipe::{Framing, TeacherView};

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose_view(draft);
    choose(draft);
    keep(draft);
}

/// A run keeps its view, even if this release reads another one from the teacher's files.
fn choose_view(draft: &mut Draft<'_>) -> Option<()> {
    let begun = draft.facts.begun.as_ref();
    let (pixels, view, crop, reason) = match begun.and_then(|begun| begun.training.distill.as_ref()) {
        Some(own) => (own.pixels, own.view, own.crop, "as the run began"),
        None => {
            let teacher = draft.facts.teacher.as_ref()?;
            (teacher.pixels, teacher.view, teacher.crop, "of the teacher")
        }
    };

    draft.choose("distill.pixels", pixels, reason);
    if (view, crop) != (TeacherView::default(), Framing::USUAL.crop) {
        draft.choose("distill.view", view, reason);
        draft.choose("distill.crop", crop, reason);
    }
    Some(())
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

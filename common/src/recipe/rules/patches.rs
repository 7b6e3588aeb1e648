//! `distill.patch_share`, and the view of the teacher that a loss on patches needs.

use crate::recipe::draft::Draft;
use crate::recipe::{Framing, TeacherView};

const KEY: &str = "distill.patch_share";

pub(super) fn apply(draft: &mut Draft<'_>) {
    keep(draft);

    if draft.has_patch_loss() {
        let reason = "the teacher's map must cover all that a view can show";
        draft.choose("distill.view", TeacherView::Squeezed, reason);
        draft.choose("distill.crop", Framing::WHOLE.crop, reason);
    }
}

fn keep(draft: &mut Draft<'_>) -> Option<()> {
    let (recipe, reason) = match &draft.facts.begun {
        Some(begun) => (begun, "as the run began"),
        None => (&draft.facts.earlier()?.recipe, "as in the earlier run"),
    };

    let distill = recipe.training.distill.as_ref().filter(|own| own.has_patches())?;
    draft.choose(KEY, distill.patch_share, reason);
    Some(())
}

//! `distill.patch_share`, and the view of the teacher that a loss on patches needs.

use crate::recipe::draft::Draft;
use crate::recipe::{Framing, TeacherView, key};

/// The rest keeps the pooled features in use.
const SHARE: f64 = 0.9;

pub(super) fn apply(draft: &mut Draft<'_>) {
    keep(draft);
    choose(draft);

    if draft.recipe.has_patch_loss() {
        let reason = "the teacher's map must cover all that a view can show";
        draft.choose(key::distill::view, TeacherView::Squeezed, reason);
        draft.choose(key::distill::crop, Framing::WHOLE.crop, reason);
    }
}

fn keep(draft: &mut Draft<'_>) -> Option<()> {
    let earlier = draft.facts.earlier()?.recipe.training.distill.as_ref();
    draft.choose(
        key::distill::patch_share,
        earlier.filter(|own| own.has_patches())?.patch_share,
        "as in the earlier run",
    );
    Some(())
}

/// A user who has chosen the teacher's view or the windows keeps them.
fn choose(draft: &mut Draft<'_>) -> Option<()> {
    let is_new = draft.facts.earlier().is_none();
    let has_maps = draft.facts.teacher.as_ref()?.has_map() && draft.recipe.model.feature_map().is_some();
    let has_own_view = draft.is_users(key::distill::view)
        || draft.is_users(key::distill::crop)
        || draft.recipe.augment.windows.are_fixed();

    if draft.automatic()?.data.n_annotated > 0 && is_new && has_maps && !has_own_view {
        draft.choose(key::distill::patch_share, SHARE, "the images have masks or boxes");
    }
    Some(())
}

/// Returns a clause on `distill.patch_share` unless both networks have a map, and the teacher's covers all that a view can show.
pub(super) fn misfit(draft: &Draft<'_>) -> Option<&'static str> {
    let distill = draft
        .recipe
        .training
        .distill
        .as_ref()
        .filter(|own| own.has_patches())?;
    if draft.facts.teacher.as_ref().is_some_and(|own| !own.has_map()) {
        Some(
            "needs a teacher with a feature map, which a file of features and some modules lack; set it to 0",
        )
    } else if draft.recipe.model.feature_map().is_none() {
        Some("needs an encoder with a feature map; name the module's with feature_map=, or set it to 0")
    } else if distill.framing() != Some(Framing::WHOLE) {
        Some("needs a teacher that sees whole images; leave out distill.view and distill.crop")
    } else {
        None
    }
}

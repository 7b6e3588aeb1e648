//! `drop_tokens`. At 64 pixels, a ViT has only 16 patches. A fifth of the patches of a view of twice that side costs as
//! much, and teaches it sooner. `docs/benchmarks.md` has the comparisons.

use super::method::may_contrast;
use crate::recipe::Method;
use crate::recipe::draft::Draft;
use crate::recipe::key;

const PIXELS: u32 = 128;
const RATES: [f64; 2] = [0.85, 0.75];

/// Precedes the usual choice of `pixels`, for devices that afford all patches only at the size `affordable`.
pub(super) fn choose(draft: &mut Draft<'_>, affordable: u32) -> Option<()> {
    let has_detail = draft.automatic()?.side >= PIXELS;
    let is_open = !draft.is_users(key::pixels) && !draft.is_users(key::drop_tokens);
    // A momentum teacher would compute all patches.
    let has_own_targets = match draft.is_users(key::loss) {
        true => draft.recipe.method() == Method::InfonceStudent,
        false => may_contrast(draft),
    };

    if is_new_vit(draft) && affordable < PIXELS && has_detail && is_open && has_own_targets {
        let reason = "the devices can afford a part of these patches";
        draft.choose(key::pixels, PIXELS, reason);
        draft.choose(key::drop_tokens, RATES, "a part of a larger view teaches sooner");
    }
    Some(())
}

/// Whether the run has the views for which the initialisation, the optimizer and the crops of a ViT are tuned.
pub(super) fn has_sparse_views(draft: &Draft<'_>) -> bool {
    let training = &draft.recipe.training;
    is_new_vit(draft) && training.drops_tokens() && training.pixels == PIXELS
}

fn is_new_vit(draft: &Draft<'_>) -> bool {
    let model = &draft.recipe.model;
    let is_new = draft.automatic().is_some_and(|own| !own.is_pretrained);
    is_new && model.is_vit() && model.backbone.is_none() && !draft.distils()
}

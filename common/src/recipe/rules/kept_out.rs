//! `kept_out` and `run.compared_images`. A distillation can learn its teacher's features by heart, so only images that it
//! has not seen can judge it.

use crate::recipe::LEAST_COMPARED;
use crate::recipe::draft::Draft;
use crate::recipe::facts::HeldOut;
use crate::recipe::key;

/// These show a difference of about 3 points in closeness, and of 4 in accuracy.
const ENOUGH: u64 = 500;
/// A small data set gives up a fifth rather than fewer.
const FEW: u64 = 100;

pub(super) fn apply(draft: &mut Draft<'_>) {
    if draft.distils() {
        choose(draft);
        if let n @ 1.. = draft.recipe.training.kept_out {
            let reason = "follows kept_out";
            draft.choose(key::run::compared_images, n.min(ENOUGH) as u32, reason);
        }
    }
}

fn choose(draft: &mut Draft<'_>) -> Option<()> {
    let data = draft.automatic()?.data;
    let n = data.n_samples;
    let wanted = match data.held_out {
        HeldOut::Apart(_) | HeldOut::BesideValidation(_) | HeldOut::OnlyApart(_) => return None,
        HeldOut::None if super::evaluation::evaluates_masks(draft) => return None,
        HeldOut::WithinData => n / 5,
        HeldOut::None | HeldOut::PartOfData(_) => (n / 10).max(FEW.min(n / 5)),
    };

    let kept_out = wanted.min(ENOUGH);
    if kept_out >= LEAST_COMPARED && n - kept_out >= draft.users(key::batch).map_or(0, u64::from) {
        let reason = "there are no held-out images to evaluate the run";
        draft.choose(key::kept_out, kept_out, reason);
    }
    Some(())
}

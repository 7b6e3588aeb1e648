//! `images.listing` and `images.decoding`: a run keeps the versions with which it began.

use crate::recipe::draft::Draft;

pub(super) fn apply(draft: &mut Draft<'_>) {
    if let Some(begun) = &draft.facts.begun {
        let reason = "as the run began";
        draft.choose("images.listing", begun.images.listing, reason);
        draft.choose("images.decoding", begun.images.decoding, reason);
    }
}

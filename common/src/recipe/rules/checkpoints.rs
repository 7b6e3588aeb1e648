//! `run.checkpoint_interval`: with millions of images, an epoch takes hours.

use crate::recipe::draft::Draft;

pub(super) fn apply(draft: &mut Draft<'_>) {
    if draft.automatic().is_some() {
        draft.choose(
            "run.checkpoint_interval",
            "15m",
            "so that a power failure costs little",
        );
    }
}

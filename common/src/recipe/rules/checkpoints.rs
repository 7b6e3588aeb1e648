//! `run.checkpoint_interval`, `run.pause_limit` and `run.keep_every`.

use crate::recipe::draft::Draft;

pub(super) fn apply(draft: &mut Draft<'_>) {
    // With millions of images, an epoch takes hours.
    if draft.automatic().is_some() {
        draft.choose(
            "run.checkpoint_interval",
            "15m",
            "so that a power failure costs little",
        );
        draft.choose(
            "run.pause_limit",
            "10m",
            "so that a fault at night frees the machines",
        );
    }

    // Otherwise a resume that leaves the key out would delete the kept checkpoints.
    let begun = draft.facts.begun.as_ref();
    if let Some(every) = begun.map(|begun| begun.run.keep_every).filter(|every| *every > 0) {
        draft.follow("run.keep_every", every, "as the run has it");
    }
}

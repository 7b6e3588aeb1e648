//! `loss`: whether an automatic run learns by contrast or by the published method. `docs/benchmarks.md` has what both reach.

use super::length::{n_steps, usual_steps};
use crate::recipe::draft::Draft;
use crate::recipe::{Loss, OptimizerKind};

/// From so many steps on, GPUs take the published method, and that method takes settings like the published ones.
pub(super) const LONG: u64 = 30_000;
/// A rank's other images are the negatives. The contrastive loss is not measured with fewer images than this.
const LEAST_CONTRASTED: u64 = 4;
/// Whoever sets one of these keys has the published method in mind.
const OF_MOMENTUM_TEACHER: [&str; 3] = ["teacher_norm", "statistics_momentum", "parameter_momentum"];
/// A higher `lr256` is meant for the published method, and would ruin a run with AdamW.
const MOST_OF_ADAMW: f64 = 0.02;

pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    if !may_contrast(draft) || draft.count("batch")? / draft.count("world")? < LEAST_CONTRASTED {
        return None;
    }

    let has_length = draft.is_users("steps") || draft.is_users("epochs");
    let n_steps = if has_length {
        n_steps(draft)?
    } else {
        usual_steps(draft)?
    };
    if n_steps >= LONG && draft.automatic()?.devices.processor.is_gpu() {
        return None;
    }

    let reason = "learns sooner in a short run; \"distance\" is the published loss";
    draft.choose("loss", "infonce_student", reason);
    Some(())
}

/// Whether an automatic run has a contrastive loss, as far as that is known before its batch and length.
pub(super) fn may_contrast(draft: &Draft<'_>) -> bool {
    let Some(situation) = draft.automatic().filter(|_| !draft.distils()) else {
        return false;
    };
    if draft.is_users("loss") {
        return contrasts(draft);
    }

    // Pretrained weights gain much by contrast on some images, and lose as much on others. Without labels, nobody would notice.
    !situation.is_pretrained && !asks_for_published(draft)
}

/// Whether the keys so far select a contrastive loss.
pub(super) fn contrasts(draft: &Draft<'_>) -> bool {
    draft
        .get::<Loss>("loss")
        .is_some_and(|loss| loss != Loss::Distance)
}

fn asks_for_published(draft: &Draft<'_>) -> bool {
    let has_other_optimizer =
        draft.is_users("optimizer") && draft.get("optimizer") != Some(OptimizerKind::AdamW);
    let has_high_rate = draft.is_users("lr256") && draft.get::<f64>("lr256") > Some(MOST_OF_ADAMW);

    has_other_optimizer || has_high_rate || OF_MOMENTUM_TEACHER.iter().any(|key| draft.is_users(key))
}

//! `loss`: whether an automatic run learns by contrast or by the published method. `docs/benchmarks.md` has what both reach.

use super::length::{n_steps, usual_steps};
use crate::recipe::draft::Draft;
use crate::recipe::layers::leaves;
use crate::recipe::{Loss, ResolvedRecipe, WeightsOrigin, named_losses};

/// From so many steps on, GPUs take the published method, and that method takes settings like the published ones.
pub(super) const LONG: u64 = 30_000;
/// A rank's other images are the negatives. The contrastive loss is not measured with fewer images than this.
const LEAST_CONTRASTED: u64 = 4;
/// Whoever sets one of these keys has the published method in mind.
const OF_MOMENTUM_TEACHER: [&str; 3] = ["teacher_norm", "statistics_momentum", "parameter_momentum"];
/// A higher `lr256` is meant for the published method, and would ruin a run with AdamW.
pub const MOST_OF_ADAMW: f64 = 0.02;

/// Gives a method that the user has picked by name its heads and views. Precedes the rules that need their cost.
pub(super) fn suit_named_loss(draft: &mut Draft<'_>) -> Option<()> {
    let name = named_losses::name(&draft.recipe.training.loss_function)?;
    if draft.facts.earlier().is_none() && draft.recipe.training.loss.is_function() {
        let is_short = draft
            .automatic()
            .is_some_and(|situation| !situation.devices.processor.is_gpu());
        for (key, value) in named_losses::suited_keys(name, is_short).iter().flat_map(leaves) {
            draft.overrule(&key, value, &format!("suits {name}"));
        }
    }
    Some(())
}

pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic().filter(|_| !draft.distils())?;
    if situation.is_pretrained {
        let key = OF_MOMENTUM_TEACHER.into_iter().find(|key| draft.is_users(key))?;
        if draft.has_new_weights() && draft.recipe.model.has_layer_norm() {
            draft.choose(
                "loss",
                "distance",
                &format!("because of your {key}; without it, the model distils itself"),
            );
        }
        return None;
    }

    match cause_of_published(draft) {
        Some(cause) => draft.choose(
            "loss",
            "distance",
            &format!("because of {cause}; --set loss=infonce_student keeps the usual method"),
        ),
        None => draft.choose(
            "loss",
            "infonce_student",
            "learns sooner in a short run; \"distance\" is the published loss",
        ),
    }
    Some(())
}

fn cause_of_published(draft: &Draft<'_>) -> Option<String> {
    if let Some(setting) = setting_of_published(draft) {
        return Some(format!("your {setting}"));
    }
    if draft.batch() / draft.world() < LEAST_CONTRASTED {
        return Some(format!("fewer than {LEAST_CONTRASTED} images per rank"));
    }

    let has_length = draft.is_users("steps") || draft.is_users("epochs");
    let n_steps = if has_length {
        n_steps(draft)
    } else {
        usual_steps(draft)?
    };
    let is_long = n_steps >= LONG && draft.automatic()?.devices.processor.is_gpu();
    is_long.then(|| format!("the length of {n_steps} steps"))
}

/// Whether an automatic run without `--distill` should take its pretrained weights as the frozen teacher. The other methods can ruin a ViT.
pub fn suits_self_distillation(resolved: &ResolvedRecipe) -> bool {
    let selects_method =
        |key: &str| ["loss", "distill.digest"].contains(&key) || OF_MOMENTUM_TEACHER.contains(&key);
    let has_method = resolved
        .entries
        .iter()
        .any(|entry| entry.origin.is_users() && selects_method(&entry.key));
    let has_other_origin = matches!(
        resolved.recipe.origin(),
        WeightsOrigin::Untrained | WeightsOrigin::EarlierRun
    );
    resolved.recipe.model.has_layer_norm() && !has_other_origin && !has_method
}

/// Whether an automatic run has a contrastive loss, as far as that is known before its batch and length.
pub(super) fn may_contrast(draft: &Draft<'_>) -> bool {
    let Some(situation) = draft.automatic().filter(|_| !draft.distils()) else {
        return false;
    };
    if draft.is_users("loss") || draft.facts.earlier().is_some() {
        return contrasts(draft);
    }

    // Pretrained weights gain much by contrast on some images, and lose as much on others. Without labels, nobody would notice.
    !situation.is_pretrained && setting_of_published(draft).is_none()
}

/// Whether the keys so far select a contrastive loss. A user's loss gets the same settings, because AdamW suits any scale.
pub(super) fn contrasts(draft: &Draft<'_>) -> bool {
    draft.recipe.training.loss != Loss::Distance
}

fn setting_of_published(draft: &Draft<'_>) -> Option<String> {
    if draft.is_users("optimizer") && !draft.recipe.training.optimizer.has_adamw() {
        Some("optimizer".to_owned())
    } else if draft.is_users("lr256") && draft.recipe.training.lr256 > MOST_OF_ADAMW {
        Some(format!("learning rate (lr256) above {MOST_OF_ADAMW}"))
    } else {
        OF_MOMENTUM_TEACHER
            .into_iter()
            .find(|key| draft.is_users(key))
            .map(str::to_owned)
    }
}

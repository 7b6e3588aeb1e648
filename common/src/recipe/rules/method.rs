//! `loss`: whether an automatic run learns by contrast or by the published method. `docs/benchmarks.md` has what both reach.

use super::length::{n_steps, usual_steps};
use crate::recipe::draft::Draft;
use crate::recipe::keys::Key;
use crate::recipe::layers::leaves;
use crate::recipe::{LossKind, Method, ResolvedRecipe, WeightsOrigin, key};

/// From so many steps on, GPUs take the published method, and that method takes settings like the published ones.
pub(super) const LONG: u64 = 30_000;
/// A rank's other images are the negatives. The contrastive loss is not measured with fewer images than this.
const LEAST_CONTRASTED: u64 = 4;
/// Only a momentum teacher has these keys, so they would be refused with any other method.
const OF_MOMENTUM_TEACHER: [&Key; 2] = [&key::teacher_norm.key, &key::statistics_momentum.key];

/// Gives a method its heads and views. Precedes the rules that need their cost.
pub(super) fn suit_method(draft: &mut Draft<'_>) {
    let method = draft.recipe.training.loss;
    let mut keys = leaves(&method.about().keys);
    if draft
        .automatic()
        .is_some_and(|own| !own.devices.processor.is_gpu())
    {
        keys.extend(leaves(&method.about().short_keys));
    }
    if draft.facts.earlier().is_none() {
        draft.overrule_all(keys, &format!("suits {}", method.name()));
    }
}

pub(super) fn apply(draft: &mut Draft<'_>) -> Option<()> {
    let situation = draft.automatic().filter(|_| !draft.distils())?;
    if situation.is_pretrained {
        let key = key_of_teacher(draft)?;
        if draft.has_new_weights() && draft.recipe.model.has_layer_norm() {
            let reason = format!("because of your {key}; without it, the model distils itself");
            draft.choose(key::loss, Method::Momentum2Teacher, &reason);
        }
    } else if let Some(cause) = cause_of_published(draft) {
        let reason = format!("because of {cause}; --loss infonce_student keeps the usual method");
        draft.choose(key::loss, Method::Momentum2Teacher, &reason);
    } else {
        let reason = "learns sooner in a short run; momentum2_teacher is the published method";
        draft.choose(key::loss, Method::InfonceStudent, reason);
    }
    Some(())
}

fn cause_of_published(draft: &Draft<'_>) -> Option<String> {
    if let Some(setting) = key_of_teacher(draft) {
        return Some(format!("your {setting}"));
    }
    if draft.batch() / draft.world() < LEAST_CONTRASTED {
        return Some(format!("fewer than {LEAST_CONTRASTED} images per rank"));
    }

    let n_steps = if draft.has_users_length() {
        n_steps(draft)
    } else {
        usual_steps(draft)?
    };
    let is_long = n_steps >= LONG && draft.automatic()?.devices.processor.is_gpu();
    is_long.then(|| format!("the length of {n_steps} steps"))
}

/// Whether an automatic run without `--distill` should take its pretrained weights as the frozen teacher. The other methods can ruin a ViT.
pub fn suits_self_distillation(resolved: &ResolvedRecipe) -> bool {
    let mut keys = OF_MOMENTUM_TEACHER.into_iter().chain([&key::distill::digest.key]);
    let names_method = resolved.origin(key::loss).is_users();
    let has_method = names_method || keys.any(|key| resolved.origin(key).is_users());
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
    if draft.is_users(key::loss) || draft.facts.earlier().is_some() {
        return contrasts(draft);
    }

    // Pretrained weights gain much by contrast on some images, and lose as much on others. Without labels, nobody would notice.
    !situation.is_pretrained && key_of_teacher(draft).is_none()
}

/// Whether the keys so far select a contrastive loss. A user's loss gets the same settings, because AdamW suits any scale.
pub(super) fn contrasts(draft: &Draft<'_>) -> bool {
    draft.recipe.training.loss.kind() != LossKind::Distance
}

/// Returns the name of such a key that the user has set.
fn key_of_teacher(draft: &Draft<'_>) -> Option<&'static str> {
    let key = OF_MOMENTUM_TEACHER.into_iter().find(|key| draft.is_users(key))?;
    Some(key.name)
}

//! `loss`: whether an automatic run learns by contrast or by the published method. `docs/benchmarks.md` has what both reach.

use toml::Value;

use super::length::{n_steps, usual_steps};
use crate::recipe::draft::Draft;
use crate::recipe::keys::Key;
use crate::recipe::layers::leaves;
use crate::recipe::{
    Base, LossKind, Method, ResolvedRecipe, TeacherNormKind, ValueOrigin, WeightsOrigin, key,
};

/// From so many steps on, GPUs take the published method, and that method takes settings like the published ones.
pub(super) const LONG: u64 = 30_000;
/// A rank's other images are the negatives. The contrastive loss is not measured with fewer images than this.
const LEAST_CONTRASTED: u64 = 4;
/// As in DINO on ImageNet.
const IMAGES_PER_PROTOTYPE: u64 = 20;
const LEAST_PROTOTYPES: u64 = 64;
/// Begins the reason for a value that is smaller than published.
const SCALED: &str = "scaled to the data and the devices, from";
/// Only a momentum teacher has these keys, so they would be refused with any other method.
const OF_MOMENTUM_TEACHER: [&Key; 2] = [&key::teacher_norm.key, &key::statistics_momentum.key];

/// Gives a method its published heads, views, norms and options. Precedes the rules that need their cost.
pub(super) fn suit_method(draft: &mut Draft<'_>) {
    let of_loss = draft.origin(key::loss);
    // These have all keys of their method.
    if matches!(of_loss, ValueOrigin::Preset(_)) || of_loss.is_generated() {
        return;
    }

    let method = draft.recipe.training.loss;
    let earlier = draft.facts.earlier().map(|earlier| &earlier.recipe.training);
    // The name has only ruled out momentum statistics.
    if method == Method::Byol && draft.origin(key::teacher_norm) == of_loss {
        let norm = earlier.map_or(TeacherNormKind::Synchronised, |earlier| earlier.teacher_norm);
        if norm != TeacherNormKind::Momentum {
            draft.refine(key::teacher_norm, norm, "as in byol");
        }
    }
    if earlier.is_some() {
        return;
    }

    let mut keys = method.keys(&draft.recipe.model);
    if *draft.base == Base::Automatic {
        // Other rules choose these, for every method alike.
        keys.retain(|(name, _)| !name.starts_with("augment.") && name != key::parameter_momentum.name);
    }
    let reason = format!("as in {}", method.name());
    let scaled = scaled_down(draft, &keys).unwrap_or_default();
    draft.overrule_all(keys, &reason);
    for (name, [own, published]) in scaled {
        draft.overrule_all(vec![(name, own)], &format!("{SCALED} {published}"));
    }
}

/// `automatic.toml` names the method, which would bring its own values for the keys that the file lacks.
pub(super) fn record_others(draft: &mut Draft<'_>) -> Option<()> {
    draft.automatic()?;
    let mut named = draft.recipe.clone();
    named.name_method();
    for (name, _) in named.method().keys(&named.model) {
        draft.keep(&name, "the usual value of an automatic run");
    }
    Some(())
}

/// Returns the keys whose published values do not suit an automatic run, each with a better and with its published value.
fn scaled_down(draft: &Draft<'_>, keys: &[(String, Value)]) -> Option<Vec<(String, [Value; 2])>> {
    let situation = draft.automatic()?;
    let n_prototypes = (situation.data.n_samples / IMAGES_PER_PROTOTYPE).next_power_of_two();
    let limit = |name: &str, most: u64| (name.to_owned(), Value::Integer(most as i64));

    let mut limits = vec![limit(
        "loss_options.n_prototypes",
        n_prototypes.max(LEAST_PROTOTYPES),
    )];
    if !situation.is_large() {
        limits.extend([
            limit(key::hidden_dim.name, 1024),
            limit(key::low_dim.name, 1024),
            limit(key::views::small.name, 4),
            limit("loss_options.n_directions", 256),
        ]);
        limits.extend(leaves(&draft.recipe.training.loss.about().small_keys));
    }

    let scaled = limits.into_iter().filter_map(|(name, own)| {
        let (_, published) = keys.iter().rfind(|(other, _)| *other == name)?;
        let fits = own.is_integer() && published.as_integer() <= own.as_integer();
        (!fits).then(|| (name, [own, published.clone()]))
    });
    Some(scaled.collect())
}

impl ResolvedRecipe {
    /// Describes each value of the method that is smaller than published.
    pub fn scaled_sizes(&self) -> impl Iterator<Item = String> {
        self.entries.iter().filter_map(|entry| {
            let ValueOrigin::Chosen(reason) = &entry.origin else {
                return None;
            };
            let name = entry.key.trim_start_matches("loss_options.");
            Some(format!(
                "{name} {} instead of{}",
                entry.value,
                reason.strip_prefix(SCALED)?
            ))
        })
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

    let n_steps = expected_steps(draft)?;
    let is_long = n_steps >= LONG && draft.automatic()?.devices.processor.is_gpu();
    is_long.then(|| format!("the length of {n_steps} steps"))
}

/// Returns the user's number of steps, or else the usual one. Rules that apply before the length is chosen need it.
pub(super) fn expected_steps(draft: &Draft<'_>) -> Option<u64> {
    if draft.has_users_length() {
        Some(n_steps(draft))
    } else {
        usual_steps(draft)
    }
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

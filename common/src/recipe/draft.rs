//! A recipe while the rules work on it: what they may read, and how they give a key its value.
//!
//! A rule never changes a value of the user or an earlier choice. It sees no value of a wrong type or out of bounds;
//! [`Draft::finish`] refuses those.

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::TeacherView;
use super::error::RecipeError;
use super::facts::{DataFacts, Facts, Situation, Weights};
use super::layers::{Layers, leaves, parse_set};
use super::request::Base;
use super::resolved::{Choice, ResolvedRecipe, ValueOrigin};
use super::validate::{self, Checked, Validator};
use super::{Framing, Method, Recipe, ViewKinds, written};

pub(super) struct Draft<'a> {
    pub(super) base: &'a Base,
    pub(super) facts: &'a Facts,
    layers: Layers,
    /// The keys for pretrained weights, each with the value in use.
    for_weights: Vec<String>,
}

impl<'a> Draft<'a> {
    pub(super) fn new(layers: Layers, base: &'a Base, facts: &'a Facts) -> Self {
        Self {
            base,
            facts,
            layers,
            for_weights: Vec::new(),
        }
    }

    /// Returns the situation if m2t is to choose the recipe, and knows enough for that.
    pub(super) fn automatic(&self) -> Option<Situation> {
        let situation = self.facts.situation().filter(|_| *self.base == Base::Automatic)?;
        Some(Situation {
            data: self.data()?,
            ..situation
        })
    }

    /// Returns the facts about the images that are trained on.
    pub(super) fn data(&self) -> Option<DataFacts> {
        let all = self.facts.data?;
        let kept_out = self.count("kept_out").filter(|n| *n < all.n_samples);
        Some(DataFacts {
            n_samples: all.n_samples - kept_out.unwrap_or(0),
            ..all
        })
    }

    /// Whether the run begins with pretrained weights, and has not recorded its keys for them yet.
    pub(super) fn has_new_weights(&self) -> bool {
        matches!(self.facts.weights, Some(Weights::New(_))) && self.is_pretrained()
    }

    pub(super) fn is_pretrained(&self) -> bool {
        self.facts.is_pretrained()
    }

    pub(super) fn distils(&self) -> bool {
        self.layers.value("distill").is_some()
    }

    pub(super) fn has_patch_loss(&self) -> bool {
        self.get::<f64>("distill.patch_share") > Some(0.0)
    }

    /// Returns the method that the keys select so far.
    pub(super) fn method(&self) -> Option<Method> {
        if self.distils() {
            return Some(Method::Distillation);
        }
        Some(Method::of(self.get("loss")?, self.get("teacher_norm")?))
    }

    pub(super) fn views(&self) -> Option<ViewKinds> {
        let mut keys = self.layers.value("views")?.as_table()?.iter();
        let is_valid = keys.all(|(key, value)| validate::violation(&format!("views.{key}"), value).is_none());
        self.get("views").filter(|_| is_valid)
    }

    pub(super) fn origin(&self, key: &str) -> ValueOrigin {
        self.layers.origin(key)
    }

    pub(super) fn is_users(&self, key: &str) -> bool {
        self.origin(key).is_users()
    }

    /// Returns the value that `key` has so far.
    pub(super) fn get<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        let value = self.layers.value(key)?;
        if validate::violation(key, value).is_some() {
            return None;
        }
        value.clone().try_into().ok()
    }

    /// Returns the value of `key` if it is a positive whole number.
    pub(super) fn count(&self, key: &str) -> Option<u64> {
        self.get::<u32>(key).filter(|&n| n > 0).map(u64::from)
    }

    /// Like [`Self::count`], if the user set the key.
    pub(super) fn users(&self, key: &str) -> Option<u64> {
        self.count(key).filter(|_| self.is_users(key))
    }

    /// Like [`Self::users`], for a value of any type.
    pub(super) fn users_value<T: DeserializeOwned>(&self, key: &str) -> Option<T> {
        self.get(key).filter(|_| self.is_users(key))
    }

    /// Chooses a value for the data or the devices. `automatic.toml` records it.
    pub(super) fn choose(&mut self, key: &str, value: impl Serialize, reason: &str) {
        self.offer(Choice::new(key, value, reason), ValueOrigin::Chosen);
    }

    /// Chooses a value for pretrained weights. `init.json` records it, too.
    pub(super) fn choose_for_weights(&mut self, key: &str, value: impl Serialize, reason: &str) {
        self.choose(key, value, reason);
        let in_use = self.layers.value(key).map(|value| format!("{key}={value}"));
        let new = in_use.filter(|set| !self.for_weights.contains(set));
        self.for_weights.extend(new);
    }

    /// Lets a value of the defaults or of a preset give way. Every start of the run finds the new value again.
    pub(super) fn follow(&mut self, key: &str, value: impl Serialize, reason: &str) {
        self.offer(Choice::new(key, value, reason), ValueOrigin::Followed);
    }

    /// Like [`Self::follow`], for a value of the experiment file.
    pub(super) fn overrule_file(&mut self, key: &str, value: impl Serialize, reason: &str) {
        if matches!(self.origin(key), ValueOrigin::File { .. }) {
            let choice = Choice::new(key, value, reason);
            self.layers
                .put(key, choice.value, &ValueOrigin::Followed(choice.reason));
        }
    }

    /// Takes the keys that come with pretrained weights, as values of `--set`.
    pub(super) fn adopt(&mut self, sets: &[String], reason: &str) -> Result<(), RecipeError> {
        for set in sets {
            let Some(table) = parse_set(set) else {
                let problem =
                    format!("{set:?} is not of the form key=value; correct it, or begin another run");
                return Err(RecipeError::at(ValueOrigin::Chosen(reason.to_owned()), problem));
            };

            for (key, value) in leaves(&table) {
                let is_overridden = self.has_new_weights() && self.layers.value(&key) != Some(&value);
                let instead = self.users_set(&key).filter(|_| is_overridden);
                self.for_weights.push(instead.unwrap_or(set.clone()));
                let reason = reason.to_owned();
                self.offer(Choice { key, value, reason }, ValueOrigin::Chosen);
            }
        }
        Ok(())
    }

    pub(super) fn refuse(&self, key: &str, problem: String) -> Checked {
        Validator(&self.layers).refuse(key, &[], problem)
    }

    pub(super) fn finish(self) -> Result<ResolvedRecipe, RecipeError> {
        let mut resolved = written::read(&self.layers, self.base.name())?;
        self.check_patches(&resolved.recipe)?;
        self.check_teacher(&resolved.recipe)?;
        resolved.for_weights = self.for_weights;
        Ok(resolved)
    }

    /// Refuses values of the user that do not fit the teacher.
    fn check_teacher(&self, recipe: &Recipe) -> Checked {
        let Some((teacher, distill)) = self.facts.teacher.as_ref().zip(recipe.training.distill.as_ref())
        else {
            return Ok(());
        };

        let check = Validator(&self.layers);
        let source = &teacher.source;
        if distill.digest != teacher.digest {
            let problem = format!("is not the digest of {source}; leave out the key, or give that teacher");
            check.refuse("distill.digest", &[], problem)
        } else if recipe.model.low_dim != teacher.width {
            let problem = format!(
                "must be {}, the width of {source}; leave out the key",
                teacher.width
            );
            check.refuse("low_dim", &[], problem)
        } else if (distill.view == TeacherView::None) != (teacher.view == TeacherView::None) {
            let problem =
                format!("is \"none\" for a file of features, and only then; leave out the key for {source}");
            check.refuse("distill.view", &[], problem)
        } else if distill.pixels < teacher.cost.patch {
            let problem = format!(
                "must be at least {}, the side of a patch of {source}",
                teacher.cost.patch
            );
            check.refuse("distill.pixels", &[], problem)
        } else if let Some(backbone) = &teacher.backbone {
            backbone
                .admit(distill.pixels)
                .or_else(|problem| check.refuse("distill.pixels", &[], problem))
        } else {
            Ok(())
        }
    }

    /// Refuses a loss on patches unless both networks have a map, and the teacher's covers all that a view can show.
    fn check_patches(&self, recipe: &Recipe) -> Checked {
        let Some(distill) = recipe.training.distill.as_ref().filter(|own| own.has_patches()) else {
            return Ok(());
        };

        let problem = if self
            .facts
            .teacher
            .as_ref()
            .is_some_and(|teacher| !teacher.has_map())
        {
            "needs a teacher with a feature map, which a file of features and some modules lack; set it to 0"
        } else if recipe.model.feature_map().is_none() {
            "needs an encoder with a feature map; name the module's with feature_map=, or set it to 0"
        } else if distill.framing() != Some(Framing::WHOLE) {
            "needs a teacher that sees whole images; leave out distill.view and distill.crop"
        } else if recipe.augment.crop_window
            && recipe.augment.fixed_windows.is_none()
            && !distill.digest.is_empty()
        {
            "needs windows that do not move; leave out augment.fixed_windows"
        } else {
            return Ok(());
        };
        self.refuse("distill.patch_share", problem.to_owned())
    }

    /// Returns the user's value of `key` as a value of `--set`.
    fn users_set(&self, key: &str) -> Option<String> {
        let value = self.layers.value(key).filter(|_| self.is_users(key))?;
        Some(format!("{key}={value}"))
    }

    fn offer(&mut self, choice: Choice, origin: fn(String) -> ValueOrigin) {
        let present = self.origin(&choice.key);
        if !present.is_users() && !matches!(present, ValueOrigin::Chosen(_)) {
            self.layers.put(&choice.key, choice.value, &origin(choice.reason));
        }
    }
}

//! A recipe while the rules work on it: what they may read, and how they give a key its value.
//!
//! A rule reads the fields of [`Draft::recipe`], each of which has its type and lies within its bounds. It never changes a value of
//! the user or an earlier choice. [`Draft::finish`] refuses keys that conflict.

use serde::Serialize;

use super::error::RecipeError;
use super::facts::{DataFacts, Facts, Situation, Weights};
use super::keys::Key;
use super::layers::{Layers, leaves, parse_set};
use super::request::Base;
use super::resolved::{Choice, ResolvedRecipe, ValueOrigin};
use super::validate::{Checked, Validator};
use super::{Framing, Length, Recipe, TeacherView, diagnostics, written};
use crate::upgrade;

pub(super) struct Draft<'a> {
    pub(super) base: &'a Base,
    pub(super) facts: &'a Facts,
    /// The values so far.
    pub(super) recipe: Recipe,
    layers: Layers,
    /// The keys for pretrained weights, each with the value in use.
    for_weights: Vec<String>,
}

impl<'a> Draft<'a> {
    /// Adds the keys that come with pretrained weights.
    pub(super) fn new(layers: Layers, base: &'a Base, facts: &'a Facts) -> Result<Self, RecipeError> {
        let mut draft = Self {
            base,
            facts,
            recipe: diagnostics::read(&Layers::of_defaults())?,
            layers,
            for_weights: Vec::new(),
        };
        match &facts.weights {
            Some(Weights::New(pretrained)) => {
                let mut sets = pretrained.sets.clone();
                sets.extend(pretrained.framing.into_iter().flat_map(Framing::sets));
                draft.adopt(&sets, "of the pretrained weights")?;
            }
            Some(Weights::Recorded(sets)) => draft.adopt(sets, "recorded in init.json")?,
            None => {}
        }

        draft.recipe = written::typed(&draft.layers)?;
        Ok(draft)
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
        let kept_out = Some(self.recipe.training.kept_out).filter(|n| *n < all.n_samples);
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
        self.recipe.training.distill.is_some()
    }

    pub(super) fn batch(&self) -> u64 {
        self.recipe.global_batch()
    }

    pub(super) fn world(&self) -> u64 {
        self.recipe.training.world.into()
    }

    /// Returns the length of the run, if the user has given it in epochs.
    pub(super) fn users_epochs(&self) -> Option<u64> {
        match self.recipe.training.length {
            Length::Epochs(epochs) => self.users("epochs", epochs),
            Length::Steps(_) => None,
        }
    }

    pub(super) fn origin(&self, key: &str) -> ValueOrigin {
        self.layers.origin(key)
    }

    pub(super) fn is_users(&self, key: &str) -> bool {
        self.origin(key).is_users()
    }

    /// Returns `value`, which is that of `key`, if the user set it.
    pub(super) fn users<T>(&self, key: &str, value: T) -> Option<T> {
        self.is_users(key).then_some(value)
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

    /// Lets a value of the defaults or of a preset give way.
    pub(super) fn follow(&mut self, key: &str, value: impl Serialize, reason: &str) {
        self.offer(Choice::new(key, value, reason), ValueOrigin::Followed);
    }

    /// Replaces any value but the user's, also one of the pretrained weights.
    pub(super) fn overrule(&mut self, key: &str, value: impl Serialize, reason: &str) {
        let origin = match self.base {
            Base::Automatic => ValueOrigin::Chosen,
            _ => ValueOrigin::Followed,
        };
        if !self.is_users(key) {
            self.put(Choice::new(key, value, reason), origin);
        }
    }

    /// Replaces a value that stands for several, whoever gave it.
    pub(super) fn refine(&mut self, key: &str, value: impl Serialize, reason: &str) {
        self.put(Choice::new(key, value, reason), ValueOrigin::Chosen);
    }

    /// Takes keys as values of `--set`.
    fn adopt(&mut self, sets: &[String], reason: &str) -> Result<(), RecipeError> {
        for set in sets {
            let Some(mut table) = parse_set(set) else {
                let problem =
                    format!("{set:?} is not of the form key=value; correct it, or begin another run");
                return Err(RecipeError::at(ValueOrigin::Chosen(reason.to_owned()), problem));
            };

            upgrade::recipe::keys(&mut table);
            for (key, value) in leaves(&table) {
                let is_overridden = self.has_new_weights() && self.layers.value(&key) != Some(&value);
                let instead = self.users_set(&key).filter(|_| is_overridden);
                self.for_weights.push(instead.unwrap_or(set.clone()));
                if self.is_open(&key) {
                    self.layers
                        .put(&key, value, &ValueOrigin::Chosen(reason.to_owned()));
                }
            }
        }
        Ok(())
    }

    pub(super) fn refuse(&self, key: &str, problem: String) -> Checked {
        Validator(&self.layers).refuse(key, &[], problem)
    }

    pub(super) fn finish(self) -> Result<ResolvedRecipe, RecipeError> {
        let mut resolved = written::finish(self.layers.clone(), self.base.name(), &Layers::of_defaults())?;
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

    fn is_open(&self, key: &str) -> bool {
        !self.is_users(key) && !matches!(self.origin(key), ValueOrigin::Chosen(_))
    }

    fn offer(&mut self, choice: Choice, origin: fn(String) -> ValueOrigin) {
        if self.is_open(&choice.key) {
            self.put(choice, origin);
        }
    }

    /// A value that does not fit its key stays hidden from the rules, and [`Self::finish`] refuses it.
    fn put(&mut self, choice: Choice, origin: fn(String) -> ValueOrigin) {
        assert!(
            Key::find(&choice.key).is_some(),
            "a rule sets {}, which is no key",
            choice.key
        );
        self.layers.put(&choice.key, choice.value, &origin(choice.reason));
        if let Ok(recipe) = written::typed(&self.layers) {
            self.recipe = recipe;
        }
    }
}

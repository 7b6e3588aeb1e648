//! A recipe while the rules work on it: what they may read, and how they give a key its value.
//!
//! A rule reads the fields of [`Draft::recipe`], each of which has its type and lies within its bounds. It never changes a value of
//! the user or an earlier choice. [`Draft::finish`] refuses keys that conflict.

use itertools::Itertools;
use toml::Value;

use super::error::RecipeError;
use super::facts::{DataFacts, Facts, Situation, Weights};
use super::keys::{Field, Key};
use super::layers::{Layers, leaves, parse_set};
use super::request::Base;
use super::resolved::{ResolvedRecipe, ValueOrigin};
use super::validate::{Checked, Validator};
use super::{Framing, Recipe, diagnostics, key, written};
use crate::upgrade;

pub(super) struct Draft<'a> {
    pub(super) base: &'a Base,
    pub(super) facts: &'a Facts,
    /// The values so far. Rules write only its `inputs` directly.
    pub(super) recipe: Recipe,
    /// Has the origin of each value. Its table is up to date only after [`Self::layers`].
    layers: Layers,
    /// The names of the keys for pretrained weights.
    for_weights: Vec<String>,
}

impl<'a> Draft<'a> {
    /// Adds the keys that come with pretrained weights.
    pub(super) fn new(mut layers: Layers, base: &'a Base, facts: &'a Facts) -> Result<Self, RecipeError> {
        let for_weights = match &facts.weights {
            Some(Weights::New(pretrained)) => {
                let mut sets = pretrained.sets.clone();
                sets.extend(pretrained.framing.into_iter().flat_map(Framing::sets));
                adopt(&mut layers, &sets, "of the pretrained weights")?
            }
            Some(Weights::Recorded(sets)) => adopt(&mut layers, sets, "recorded in init.json")?,
            None => Vec::new(),
        };

        let mut recipe = written::typed(&layers)?;
        if facts.teacher.is_some() {
            recipe.training.distill.get_or_insert_default();
        }
        Ok(Self {
            base,
            facts,
            recipe,
            layers,
            for_weights,
        })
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

    pub(super) fn origin(&self, key: &Key) -> ValueOrigin {
        self.layers.origin(key.name)
    }

    pub(super) fn is_users(&self, key: &Key) -> bool {
        self.origin(key).is_users()
    }

    /// Returns the value of `key` if the user set it.
    pub(super) fn users<T: Copy>(&self, key: &Field<T>) -> Option<T> {
        (key.get)(&self.recipe).copied().filter(|_| self.is_users(key))
    }

    /// Whether the user has said how long the run is.
    pub(super) fn has_users_length(&self) -> bool {
        self.is_users(key::epochs) || self.is_users(key::steps)
    }

    /// Chooses a value for the data or the devices. `automatic.toml` records it.
    pub(super) fn choose<T>(&mut self, key: &Field<T>, value: T, reason: &str) {
        if is_open(&self.origin(key)) {
            self.refine(key, value, reason);
        }
    }

    /// Chooses the value that a key has now.
    pub(super) fn keep(&mut self, name: &str, reason: &str) {
        if is_open(&self.layers.origin(name)) {
            self.layers
                .origins
                .insert(name.to_owned(), ValueOrigin::Chosen(reason.to_owned()));
        }
    }

    /// Chooses a value for pretrained weights. `init.json` records it, too.
    pub(super) fn choose_for_weights<T>(&mut self, key: &Field<T>, value: T, reason: &str) {
        self.choose(key, value, reason);
        self.for_weights.push(key.name.to_owned());
    }

    /// Lets a value of the defaults or of a preset give way.
    pub(super) fn follow<T>(&mut self, key: &Field<T>, value: T, reason: &str) {
        if is_open(&self.origin(key)) {
            self.put(key, value, ValueOrigin::Followed(reason.to_owned()));
        }
    }

    /// Replaces any value but the user's, also one of the pretrained weights.
    pub(super) fn overrule<T>(&mut self, key: &Field<T>, value: T, reason: &str) {
        if !self.is_users(key) {
            self.put(key, value, self.overruling(reason));
        }
    }

    /// Replaces a value that stands for several, whoever gave it.
    pub(super) fn refine<T>(&mut self, key: &Field<T>, value: T, reason: &str) {
        self.put(key, value, ValueOrigin::Chosen(reason.to_owned()));
    }

    /// Like [`Self::overrule`], for the keys of a method.
    pub(super) fn overrule_all(&mut self, keys: Vec<(String, Value)>, reason: &str) {
        self.put_all(keys, &self.overruling(reason), |origin| !origin.is_users());
    }

    /// Like [`Self::choose_for_weights`], for the keys of an earlier run.
    pub(super) fn inherit(&mut self, keys: Vec<(String, Value)>, reason: &str) {
        self.for_weights.extend(keys.iter().map(|(name, _)| name.clone()));
        self.put_all(keys, &ValueOrigin::Chosen(reason.to_owned()), is_open);
    }

    pub(super) fn refuse(&mut self, key: &Key, problem: impl Into<String>) -> Checked {
        Validator(self.layers()).refuse(key, &[], problem)
    }

    pub(super) fn finish(mut self) -> Result<ResolvedRecipe, RecipeError> {
        let layers = self.layers().clone();
        let set = |name: &String| Some(format!("{name}={}", layers.value(name)?));
        let for_weights = self.for_weights.iter().unique().filter_map(set).collect();
        let resolved = written::finish(layers, self.base.name(), &Layers::of_defaults())?;
        Ok(ResolvedRecipe {
            for_weights,
            ..resolved
        })
    }

    fn overruling(&self, reason: &str) -> ValueOrigin {
        match self.base {
            Base::Automatic => ValueOrigin::Chosen(reason.to_owned()),
            _ => ValueOrigin::Followed(reason.to_owned()),
        }
    }

    /// [`Self::finish`] refuses a value that is out of bounds.
    fn put<T>(&mut self, key: &Field<T>, value: T, origin: ValueOrigin) {
        (key.set)(&mut self.recipe, value);
        self.layers.origins.insert(key.name.to_owned(), origin);
    }

    fn put_all(
        &mut self,
        keys: Vec<(String, Value)>,
        origin: &ValueOrigin,
        gives_way: fn(&ValueOrigin) -> bool,
    ) {
        let layers = self.layers();
        for (name, value) in keys {
            if gives_way(&layers.origin(&name)) {
                layers.put(&name, value, origin);
            }
        }
        self.recipe = diagnostics::read(layers).expect("the keys are those of a method or of a recipe");
    }

    fn layers(&mut self) -> &mut Layers {
        self.layers.table = self.recipe.table();
        &mut self.layers
    }
}

/// Takes keys as values of `--set`, and returns their names.
fn adopt(layers: &mut Layers, sets: &[String], reason: &str) -> Result<Vec<String>, RecipeError> {
    let origin = ValueOrigin::Chosen(reason.to_owned());
    let mut names = Vec::new();
    for set in sets {
        let Some(mut table) = parse_set(set) else {
            let problem = format!("{set:?} is not of the form key=value; correct it, or begin another run");
            return Err(RecipeError::at(origin, problem));
        };

        upgrade::recipe::keys(&mut table);
        for (name, value) in leaves(&table) {
            if is_open(&layers.origin(&name)) {
                layers.put(&name, value, &origin);
            }
            names.push(name);
        }
    }
    Ok(names)
}

fn is_open(origin: &ValueOrigin) -> bool {
    !origin.is_users() && !matches!(origin, ValueOrigin::Chosen(_))
}

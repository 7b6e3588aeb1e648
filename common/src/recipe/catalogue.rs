//! All declared keys, by their names in code and in files.

use super::keys::{Changer, InHead, Key};
use super::{Recipe, augment, distillation, images, linear_head, run_config, training, views, warm_start};

/// The keys by their names, as in `key::batch` and `key::augment::hue`.
pub mod key {
    pub use crate::recipe::augment::fields as augment;
    pub use crate::recipe::distillation::fields as distill;
    pub use crate::recipe::images::fields as images;
    pub use crate::recipe::linear_head::fields as linear;
    pub use crate::recipe::run_config::fields as run;
    pub use crate::recipe::training::fields::*;
    pub use crate::recipe::training::length::*;
    pub use crate::recipe::training::network::fields::*;
    pub use crate::recipe::views::fields as views;
    pub use crate::recipe::warm_start::fields::*;
}

/// The keys under their headings in the reference.
pub const SECTIONS: [(&str, &[&Key]); 10] = [
    ("Networks", training::network::KEYS),
    ("Length", &[&key::epochs.key, &key::steps.key]),
    ("Training", training::KEYS),
    ("Continuing from pretrained weights", warm_start::KEYS),
    ("Kinds of views", views::KEYS),
    ("Augmentation", augment::KEYS),
    ("How files become pictures", images::KEYS),
    ("Operation", run_config::KEYS),
    ("Distillation", distillation::KEYS),
    ("Linear evaluation", linear_head::KEYS),
];

impl Key {
    pub fn all() -> impl Iterator<Item = &'static Self> {
        SECTIONS.into_iter().flat_map(|(_, keys)| keys).copied()
    }

    /// Also finds the key whose value is a table, by the name of an entry: `loss_options.weight`.
    pub fn find(name: &str) -> Option<&'static Self> {
        let table = name.split_once('.').map(|(table, _)| table);
        Self::all().find(|key| key.name == name || Some(key.name) == table)
    }

    /// Returns the key whose value leaves this one without an effect, if any does.
    pub fn idle_in(&self, recipe: &Recipe) -> Option<&'static Self> {
        let is_unused = recipe.training.linear.is_some() && self.in_head == InHead::Unused;
        key::linear::side.when(is_unused).or((self.idle)(recipe))
    }

    /// Whether an extension may change the key of this name, but a resume may not.
    pub fn is_of_schedule(name: &str) -> bool {
        Self::find(name).is_some_and(|key| key.changer == Changer::Extension)
    }
}

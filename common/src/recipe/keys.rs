//! The keys of a recipe. Each is declared once, with `keys!`, as a field of the struct that holds it:
//!
//! ```text
//! /// Largest L2 norm of the whole gradient; 0: no clipping.
//! clip_grad_norm: f64 = 0.0 => OF_METHOD, bounds: 0.0..=1e6;
//! ```
//! That gives its help, its type, its default, and its [`Key`]: one of the usual kinds, with the fields that differ from it. Code refers
//! to the key as [`key::clip_grad_norm`](super::key::clip_grad_norm). The reference, `--set`, resumes, branches, digests and histories all follow the declaration.

use std::ops::{Deref, RangeInclusive};

use super::Recipe;

/// Decides what is trained, and how. A branch may change it, and a continued run inherits it.
pub(super) const OF_METHOD: Key = Key {
    name: "",
    help: "",
    bounds: f64::NEG_INFINITY..=f64::INFINITY,
    is_range: false,
    is_private: false,
    effect: Effect::Method,
    acts_once: false,
    changer: Changer::Branch,
    in_head: InHead::Own,
    continued: Continued::Kept,
    idle: |_| None,
};
/// Decides the shapes of the state, or the images of a step.
pub(super) const OF_STATE: Key = Key {
    changer: Changer::NewRun,
    continued: Continued::Renewed,
    ..OF_METHOD
};
pub(super) const OF_SCHEDULE: Key = Key {
    changer: Changer::Extension,
    ..OF_STATE
};
pub(super) const OF_OPERATION: Key = Key {
    effect: Effect::Nothing,
    changer: Changer::Resume,
    ..OF_STATE
};
pub(super) const OF_EVALUATION: Key = Key {
    effect: Effect::Evaluation,
    ..OF_OPERATION
};

/// The bounds of probabilities and other shares.
pub(super) const SHARE: RangeInclusive<f64> = 0.0..=1.0;
pub(super) const PIXELS: RangeInclusive<f64> = 8.0..=4096.0;

#[derive(Debug)]
pub struct Key {
    /// Dots separate tables.
    pub name: &'static str,
    pub help: &'static str,
    /// Of its number, or of each number in its list.
    pub bounds: RangeInclusive<f64>,
    /// Whether its value is a minimum and a maximum.
    pub is_range: bool,
    /// Whether it may name files, so that exports and reports must not pass it on.
    pub is_private: bool,
    pub effect: Effect,
    /// Whether it acts only before the first step.
    pub acts_once: bool,
    pub changer: Changer,
    pub in_head: InHead,
    pub continued: Continued,
    /// Returns the key whose value takes this one's effect away, if any does. Digests leave out such keys, so a change
    /// for an existing key needs a migration of stored digests.
    pub(super) idle: fn(&Recipe) -> Option<&'static Key>,
}

/// A key with the type of its value.
pub struct Field<T> {
    pub key: Key,
    /// Returns `None` if the recipe lacks the key, or its table.
    pub(super) get: fn(&Recipe) -> Option<&T>,
    pub(super) set: fn(&mut Recipe, T),
}

/// What another value of a key can change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Effect {
    /// What is trained, and how.
    Method,
    /// The random numbers. Runs that differ in nothing else are seeds of one experiment.
    Seed,
    /// How the method is computed, by more than rounding.
    Arithmetic,
    /// The last bits of each step.
    Rounding,
    /// The figures that an encoder gets, but not its weights.
    Evaluation,
    Nothing,
}

/// The first that may change a key. Those after it may too.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Changer {
    Resume,
    Extension,
    Branch,
    /// The key decides the shapes of the state, its first values, or the images of a step.
    NewRun,
}

/// What a key is to a linear evaluation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InHead {
    /// Part of its protocol, if it changes the method.
    Own,
    /// Taken from the encoder, and part of the protocol if the user sets another value.
    Inherited,
    /// Describes the encoder or the images, which are no part of the protocol.
    Given,
    /// Only pretraining has it.
    Unused,
}

/// What `--init RUN#continue` does with the earlier run's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Continued {
    Kept,
    /// Kept unless the optimizer changes, because it could ruin a run with another one.
    WithOptimizer,
    Renewed,
}

impl Key {
    /// Whether its value counts when two results are compared, unlike seeds and rounding.
    pub fn is_of_protocol(&self) -> bool {
        matches!(
            self.effect,
            Effect::Method | Effect::Arithmetic | Effect::Evaluation
        )
    }

    /// Whether a resumed run must keep it. The digest of a recipe covers these keys.
    pub fn is_kept(&self) -> bool {
        self.changer > Changer::Resume
    }

    pub fn changes_weights(&self) -> bool {
        !matches!(self.effect, Effect::Evaluation | Effect::Nothing)
    }

    /// Whether the histories of two encoders differ if this key does.
    pub fn is_of_history(&self) -> bool {
        let frames_images = self.effect == Effect::Evaluation && self.is_kept();
        frames_images || (self.changes_weights() && self.effect != Effect::Seed)
    }

    pub(super) fn when(&'static self, condition: bool) -> Option<&'static Self> {
        condition.then_some(self)
    }
}

impl<T: serde::Serialize> Field<T> {
    /// Returns the value of `--set` that gives the key this value.
    pub fn to(&self, value: &T) -> String {
        // Numbers, lists and texts have the same form in JSON and in TOML.
        format!("{}={}", self.name, serde_json::json!(value))
    }
}

impl<T> Deref for Field<T> {
    type Target = Key;

    fn deref(&self) -> &Key {
        &self.key
    }
}

/// Declares a struct whose fields are keys, with its `Default`. The header gives the prefix of their names, and the struct's place in a
/// recipe. Fields that are no keys follow `and`.
macro_rules! keys {
    (
        $(#[$attribute:meta])*
        pub struct $table:ident = $prefix:literal in $($place:ident).+ {
            $($(#[doc = $help:literal])+ $(#[serde $serde:tt])? $name:ident: $type:ty = $default:expr => $kind:ident $(, $own:ident: $value:expr)*;)+
        }
        $(and { $($(#[$of_other:meta])* $other:ident: $other_type:ty = $other_default:expr;)+ })?
    ) => {
        $(#[$attribute])*
        pub struct $table {
            $($(#[doc = $help])+ $(#[serde $serde])? pub $name: $type,)+
            $($($(#[$of_other])* pub $other: $other_type,)+)?
        }

        impl Default for $table {
            fn default() -> Self {
                Self { $($name: $default,)+ $($($other: $other_default,)+)? }
            }
        }

        keys! { @fields $table, $prefix, ($($place).+), $($name: $type, ($($help)+), $kind $(, $own: $value)*;)+ }
    };
    // For a struct of another crate.
    (
        impl $table:ident = $prefix:literal in $($place:ident).+ {
            $($(#[doc = $help:literal])+ $name:ident: $type:ty = $default:expr => $kind:ident $(, $own:ident: $value:expr)*;)+
        }
    ) => {
        pub(crate) fn defaults() -> $table {
            $table { $($name: $default,)+ }
        }

        keys! { @fields $table, $prefix, ($($place).+), $($name: $type, ($($help)+), $kind $(, $own: $value)*;)+ }
    };
    (@fields $table:ident, $prefix:literal, $place:tt, $($name:ident: $type:ty, ($($help:literal)+), $kind:ident $(, $own:ident: $value:expr)*;)+) => {
        pub(in crate::recipe) const KEYS: &[&$crate::recipe::keys::Key] = &[$(&fields::$name.key),+];

        #[allow(non_upper_case_globals, reason = "the names are those that users type")]
        #[allow(unused_imports, unreachable_pub, reason = "that differs from table to table")]
        pub mod fields {
            use $crate::recipe::keys::{Changer::*, Continued::*, InHead::*, *};
            use super::*;

            $(
                $(#[doc = $help])+
                pub const $name: &Field<$type> = &Field {
                    key: Key { name: concat!($prefix, stringify!($name)), help: concat!($($help),+), $($own: $value,)* ..$kind },
                    get: |recipe| Some(&Option::<&$table>::from(&keys!(@at recipe $place))?.$name),
                    set: |recipe, value| {
                        if let Some(table) = Option::<&mut $table>::from(&mut keys!(@at recipe $place)) {
                            table.$name = value;
                        }
                    },
                };
            )+
        }
    };
    (@at $recipe:ident ($($place:ident).+)) => { $recipe.$($place).+ };
}

pub(super) use keys;

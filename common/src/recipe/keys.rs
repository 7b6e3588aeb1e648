//! What each key of a recipe is: whether it changes the result, when it acts, who may change it, and who takes it over.
//!
//! Resumes, extensions, branches, digests, histories, protocols and the manual all ask this table, and keep no list of their own.

mod table;

pub use table::KEYS;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Key {
    /// Dots separate tables. `table.*` stands for the keys of a table that have no row of their own.
    pub name: &'static str,
    pub effect: Effect,
    pub acts: Acts,
    pub changer: Changer,
    pub in_head: InHead,
    pub continued: Continued,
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

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Acts {
    /// Before or in the first steps, so a later branch cannot try another value.
    AtStart,
    InSteps,
    /// Outside the steps.
    InOperation,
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
    /// Returns `None` for a key that this release does not have.
    pub fn find(name: &str) -> Option<&'static Self> {
        let table = name.split_once('.').map(|(table, _)| table);
        let covers_table = |key: &&Self| table.is_some() && key.name.strip_suffix(".*") == table;
        let own = KEYS.iter().find(|key| key.name == name);
        own.or_else(|| KEYS.iter().find(covers_table))
    }

    /// Returns the row of a key of a [`super::Recipe`].
    pub fn of(name: &str) -> &'static Self {
        Self::find(name).unwrap_or_else(|| panic!("the key {name} has no row in the table of keys"))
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
}

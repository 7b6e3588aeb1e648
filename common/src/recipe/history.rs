//! How an encoder came about: where it began, and which recipe trained which of its steps.
//!
//! A recipe carries its history, so the journal, each checkpoint, the mirror and a linear evaluation's copy of its encoder all
//! have it. Whatever changes a recipe adds the former values of the keys. An [`Experiment`] is a history up to a step, and two
//! encoders are seeds of one experiment if these differ only in their `draw`.

pub mod first_format;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use toml::Table;

use super::keys::{InHead, Key};
use super::layers::{Layers, leaves};
use super::schedule::Stretch;
use super::{Recipe, ValueOrigin, key, loss_function};
use crate::Step;

/// Version of the history that this program writes.
const FORMAT: u32 = 2;

/// Values by key. The network stands under its name, and a loss's program under its name and digest.
pub type Settings = BTreeMap<String, Value>;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct History {
    pub format: u32,
    /// Absent if m2t drew the first weights from the seed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start: Option<FirstWeights>,
    /// Oldest first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub changes: Vec<RecipeChange>,
    /// How the schedule was fitted to deadlines. The ledger has any that came after the recipe was written.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub stretches: Vec<Stretch>,
    /// The seconds of `--time`, as long as that is the only budget which the run has had.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub time: Option<u64>,
    /// The keys that the run's first command set; absent if they were not recorded.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub given: Option<BTreeSet<String>>,
    /// The name that the protocol of a linear evaluation had when that began.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub protocol: Option<String>,
}

/// Weights that a run was given.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct FirstWeights {
    /// Identifies them apart from chance, and names no local file. Empty for random weights.
    pub name: String,
    /// Identifies the chance in them: the seeds of an earlier run, or the digest of random weights.
    pub draw: String,
}

/// A branch, an extension or a resume that has changed keys.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct RecipeChange {
    pub step: Step,
    /// The values up to that step. Dots separate tables.
    pub before: Table,
    /// The keys that the recipe lacked until then.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub added: Vec<String>,
}

/// All that has made an encoder.
#[derive(Clone, Debug, PartialEq)]
pub struct Experiment {
    /// The keys that had an effect, from each of these steps on. Oldest first.
    pub periods: Vec<(Step, Settings)>,
    /// See [`FirstWeights::name`].
    pub init: String,
    /// `None` for a baseline: weights that m2t has not trained, and of which it does not know how they were trained.
    pub training: Option<TrainingSpan>,
    pub draw: String,
}

#[derive(Clone, Debug, PartialEq)]
pub struct TrainingSpan {
    /// The fingerprint of the images.
    pub data: String,
    /// See [`History::time`]. Seeds with one budget are one experiment, however many steps each has done in it.
    pub time: Option<u64>,
    /// How the schedule was fitted to other deadlines.
    pub fitted: Vec<Stretch>,
    /// `None` for the last step of the schedule.
    pub end: Option<Step>,
}

/// The values of a key, each from a step on. It is `None` while the key has no effect.
#[derive(Clone, Debug, PartialEq)]
pub struct Course(pub Vec<(Step, Option<Value>)>);

impl Default for History {
    fn default() -> Self {
        Self {
            format: FORMAT,
            start: None,
            changes: Vec::new(),
            stretches: Vec::new(),
            time: None,
            given: None,
            protocol: None,
        }
    }
}

impl History {
    /// Records that the run goes on from `step` with the recipe `now`.
    pub fn record(&mut self, step: Step, before: &Recipe, now: &Recipe) {
        // Steps after it were undone, or are a parent's.
        for change in &mut self.changes {
            change.step = change.step.min(step);
        }

        if before.settings() == now.settings() {
            return;
        }
        let [mut before, now] = [before, now].map(|recipe| {
            let keys = leaves(&recipe.table()).into_iter();
            let keys = keys.filter(|(name, _)| Key::find(name).is_some_and(Key::is_of_history));
            Table::from_iter(keys.map(|(name, value)| (name.clone(), loss_function::shown(&name, value))))
        });
        let added = now
            .keys()
            .filter(|name| !before.contains_key(*name))
            .cloned()
            .collect();
        before.retain(|name, value| now.get(name) != Some(value));
        self.changes.push(RecipeChange { step, before, added });
    }

    /// Returns the recipe of each stretch of steps up to `step`, with the step at which it began. Oldest first.
    fn periods(&self, mut recipe: Recipe, step: Step) -> Vec<(Step, Recipe)> {
        let mut periods = Vec::new();
        let mut end = step;
        for change in self.changes.iter().rev() {
            if change.step < end {
                periods.push((change.step, recipe.clone()));
                end = change.step;
            }
            if end > Step(0) {
                recipe = change.undone(&recipe).unwrap_or(recipe);
            }
        }

        if end > Step(0) || periods.is_empty() {
            periods.push((Step(0), recipe));
        }
        periods.reverse();
        periods
    }
}

impl RecipeChange {
    /// Returns the recipe before the change, with the label of its loss in place of the program. `None` if the record is damaged.
    fn undone(&self, recipe: &Recipe) -> Option<Recipe> {
        let mut layers = Layers::of_stored(recipe);
        self.added.iter().for_each(|name| layers.remove(name));
        for (name, value) in &self.before {
            layers.put(name, value.clone(), &ValueOrigin::Stored);
        }
        recipe.with_keys(layers)
    }
}

impl FirstWeights {
    /// `public` is the name of a model on the hub. `options` say which tensors of the file were taken, and how.
    pub fn of_file(public: Option<&str>, blake3: &str, options: &str) -> Self {
        Self {
            name: format!("{} {blake3:.8}{options}", public.unwrap_or("local file")),
            draw: String::new(),
        }
    }

    pub fn random(blake3: &str) -> Self {
        Self {
            name: String::new(),
            draw: format!("{blake3:.8}"),
        }
    }

    pub fn of_run(earlier: Experiment, options: &str) -> Self {
        Self {
            name: format!("run {}{options}", first_format::identity(&earlier)),
            draw: earlier.draw,
        }
    }
}

impl Experiment {
    /// Returns each key that had an effect at any time.
    pub fn courses(&self) -> BTreeMap<String, Course> {
        let course = |name: &String| {
            let values = self
                .periods
                .iter()
                .map(|(from, settings)| (*from, settings.get(name).cloned()));
            Course(values.dedup_by(|one, next| one.1 == next.1).collect())
        };
        let names = self.periods.iter().flat_map(|(_, settings)| settings.keys());
        names.map(|name| (name.clone(), course(name))).collect()
    }
}

impl Course {
    pub fn has_changed(&self) -> bool {
        self.0.len() > 1
    }
}

/// Writes `0.3 → 0.1 at step 400`.
impl fmt::Display for Course {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (from, value) in &self.0 {
            let text = value
                .as_ref()
                .map_or("unset".to_owned(), |value| value.to_string().replace('"', ""));
            match from {
                Step(0) => write!(f, "{text}")?,
                from => write!(f, " → {text} at step {from}")?,
            }
        }
        Ok(())
    }
}

impl Recipe {
    /// Returns the experiment that ends at `step`, on the data set with this `fingerprint` and so many images.
    pub fn experiment(&self, step: Step, fingerprint: &str, n_samples: u64) -> Experiment {
        let history = self.history.clone().unwrap_or_default();
        let FirstWeights { name: init, draw } = history.start.clone().unwrap_or_default();
        if step == Step(0) && !init.is_empty() {
            let mut settings = self.keys_where(|key| key.in_head == InHead::Inherited);
            settings.insert(key::arch.name.to_owned(), self.model.name().into());
            return Experiment {
                periods: vec![(step, settings)],
                init,
                training: None,
                draw,
            };
        }

        let periods = history.periods(self.clone(), step);
        let mut fitted = history.stretches;
        fitted.retain(|own| own.from < step && !own.is_provisional());
        let is_fitted_end = fitted.last().is_some_and(|newest| newest.last == step);
        let per_epoch = n_samples.saturating_sub(self.training.kept_out) / self.global_batch().max(1);
        let planned = periods
            .last()
            .map(|(_, last)| last.training.length.in_steps(per_epoch));
        let is_last = is_fitted_end || planned == Some(step.0);
        let time = history.time.filter(|_| is_last);
        if time.is_some() {
            fitted.clear();
        }

        Experiment {
            periods: Vec::from_iter(periods.iter().map(|(from, recipe)| (*from, recipe.settings()))),
            init,
            training: Some(TrainingSpan {
                data: fingerprint.to_owned(),
                time,
                fitted,
                end: Some(step).filter(|_| !is_last),
            }),
            draw: format!("{draw}/{}", self.training.seed),
        }
    }

    /// Returns the keys that belong to a history and have an effect.
    fn settings(&self) -> Settings {
        let mut keys = self.keys_where(|key| key.is_of_history() && key.idle_in(self).is_none());
        keys.insert(key::arch.name.to_owned(), self.model.name().into());

        // Other random weights leave the graph as it is.
        let graph = self
            .model
            .backbone
            .as_ref()
            .map(|own| ("backbone.graph_digest", &own.graph_digest));
        let teacher = self
            .training
            .distill
            .as_ref()
            .map(|own| (key::distill::digest.name, &own.digest));
        for (name, digest) in graph.into_iter().chain(teacher) {
            keys.insert(name.to_owned(), format!("{digest:.8}").into());
        }
        keys
    }
}

impl TrainingSpan {
    /// Describes the fitted schedule, and is empty without one.
    pub fn fitted_steps(&self) -> String {
        match &self.fitted[..] {
            [] => String::new(),
            [only] => format!("steps {} to {}", only.from, only.last),
            [first, .., last] => format!(
                "steps {} to {} [{}]",
                first.from,
                last.last,
                short_digest(&self.fitted)
            ),
        }
    }
}

fn short_digest(value: &impl Serialize) -> String {
    let json = serde_json::to_vec(value).expect("a history is plain data");
    format!("{:.8}", blake3::hash(&json).to_hex())
}

//! How an encoder came about: where it began, and which recipe trained which of its steps.
//!
//! A recipe carries its history, so the journal, each checkpoint, the mirror and a linear evaluation's copy of its encoder all
//! have it. Whatever changes a recipe adds the former values of the keys. An [`Experiment`] is a history up to a step, and two
//! encoders are seeds of one experiment if these differ only in their `draw`.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use super::Recipe;
use super::keys::{InHead, Key};
use super::schedule::Stretch;
use crate::Step;

/// Version of the history that this program writes.
const FORMAT: u32 = 1;
/// The former value of a key that had no effect.
const UNSET: &str = "unset";

/// Values by key, as people read them.
pub type Settings = BTreeMap<String, String>;

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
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
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecipeChange {
    pub step: Step,
    /// The values up to that step.
    pub before: Settings,
}

/// All that has made an encoder.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Experiment {
    /// The keys, and `init`, `data`, `fitted` and `step`. A key that changed has all its values: `0.3 → 0.1 at step 400`.
    pub settings: Settings,
    pub draw: String,
}

impl Default for History {
    fn default() -> Self {
        Self {
            format: FORMAT,
            start: None,
            changes: Vec::new(),
            stretches: Vec::new(),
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

        let [before, now] = [before, now].map(Recipe::settings);
        let changed = before
            .keys()
            .chain(now.keys())
            .filter(|key| before.get(*key) != now.get(*key));
        let former = |key: &String| before.get(key).map_or(UNSET, String::as_str).to_owned();
        let before = Settings::from_iter(changed.map(|key| (key.clone(), former(key))));
        if !before.is_empty() {
            self.changes.push(RecipeChange { step, before });
        }
    }

    /// Returns the settings of each stretch of steps up to `step`, with the step at which it began. Oldest first.
    fn periods(&self, mut settings: Settings, step: Step) -> Vec<(Step, Settings)> {
        let mut periods = Vec::new();
        let mut end = step;
        for change in self.changes.iter().rev() {
            if change.step < end {
                periods.push((change.step, settings.clone()));
                end = change.step;
            }
            if end > Step(0) {
                settings.extend(change.before.clone());
                settings.retain(|_, value| value != UNSET);
            }
        }

        if end > Step(0) || periods.is_empty() {
            periods.push((Step(0), settings));
        }
        periods.reverse();
        periods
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
            name: format!("run {}{options}", short_digest(&earlier.settings)),
            draw: earlier.draw,
        }
    }
}

impl Experiment {
    /// Stands between the values of a key that changed.
    pub const THEN: &str = " → ";

    /// Whether m2t has not trained the weights, and does not know how they were trained.
    pub fn is_baseline(&self) -> bool {
        !self.settings.contains_key("step")
    }

    /// Returns the keys that changed on the way, with their values.
    pub fn changes(&self) -> impl Iterator<Item = (&String, &String)> {
        self.settings
            .iter()
            .filter(|(_, value)| value.contains(Self::THEN))
    }
}

impl Recipe {
    /// Returns the experiment that ends at `step`, on the data set with this `fingerprint` and so many images.
    pub fn experiment(&self, step: Step, fingerprint: &str, n_samples: u64) -> Experiment {
        let history = self.history.clone().unwrap_or_default();
        let FirstWeights { name: init, draw } = history.start.clone().unwrap_or_default();
        if step == Step(0) && !init.is_empty() {
            let mut settings = self.settings();
            settings.retain(|key, _| {
                key == "arch" || Key::find(key).is_some_and(|key| key.in_head == InHead::Inherited)
            });
            settings.insert("init".to_owned(), init);
            return Experiment { settings, draw };
        }

        let periods = history.periods(self.settings(), step);
        let keys = periods.iter().flat_map(|(_, settings)| settings.keys()).unique();
        let mut settings = Settings::from_iter(keys.map(|key| (key.clone(), course_of(key, &periods))));

        let stretches = history
            .stretches
            .iter()
            .filter(|own| own.from < step && !own.is_provisional());
        let stretches = stretches.collect_vec();
        let is_fitted_end = stretches.last().is_some_and(|newest| newest.last == step);
        let is_planned_end = periods
            .last()
            .and_then(|(_, last)| self.length_of(last, n_samples))
            == Some(step.0);
        let place = if is_fitted_end || is_planned_end {
            "last".to_owned()
        } else {
            step.to_string()
        };

        let fitted = match stretches[..] {
            [] => String::new(),
            [only] => format!("steps {} to {}", only.from, only.last),
            [first, .., last] => format!(
                "steps {} to {} [{}]",
                first.from,
                last.last,
                short_digest(&stretches)
            ),
        };
        let others = [
            ("init", init),
            ("data", format!("{fingerprint:.8}")),
            ("fitted", fitted),
            ("step", place),
        ];
        settings.extend(others.map(|(key, value)| (key.to_owned(), value)));
        Experiment {
            settings,
            draw: format!("{draw}/{}", self.training.seed),
        }
    }

    /// Returns the keys that belong to a history and have an effect. The network and a user's loss stand under their names.
    fn settings(&self) -> Settings {
        let mut keys = self.keys();
        keys.retain(|key, _| Key::of(key).is_of_history() && self.idle_by(key).is_none());
        keys.insert("arch".to_owned(), self.model.name().into());
        if let Some(function) = keys.remove("loss_function") {
            keys.insert("loss".to_owned(), function);
            let targets = if self.method().has_own_targets() {
                "student"
            } else {
                "teacher"
            };
            keys.insert("targets".to_owned(), targets.into());
        }

        let text = |key: &str, value: &Value| {
            let text = value.to_string().replace('"', "");
            if key.ends_with("digest") {
                format!("{text:.8}")
            } else {
                text
            }
        };
        Settings::from_iter(keys.iter().map(|(key, value)| (key.clone(), text(key, value))))
    }

    /// Returns the steps that the run had planned with these settings.
    fn length_of(&self, settings: &Settings, n_samples: u64) -> Option<u64> {
        let number = |key: &str| settings.get(key)?.parse::<u64>().ok();
        let per_epoch = n_samples.saturating_sub(self.training.kept_out) / self.global_batch().max(1);
        number("steps").or_else(|| number("epochs")?.checked_mul(per_epoch))
    }
}

fn course_of(key: &str, periods: &[(Step, Settings)]) -> String {
    let values = periods
        .iter()
        .map(|(from, settings)| (from, settings.get(key).map_or(UNSET, String::as_str)));
    let distinct = values.dedup_by(|one, next| one.1 == next.1);
    let mut texts = distinct.map(|(from, value)| match from {
        Step(0) => value.to_owned(),
        from => format!("{value} at step {from}"),
    });
    texts.join(Experiment::THEN)
}

fn short_digest(value: &impl Serialize) -> String {
    let json = serde_json::to_vec(value).expect("a history is plain data");
    format!("{:.8}", blake3::hash(&json).to_hex())
}

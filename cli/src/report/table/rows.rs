//! The rows of the table: each experiment as text, with the encoders that are its seeds.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use derive_more::Display;
use itertools::Itertools;
use m2t_common::quality::verdict::VerdictKind;
use m2t_common::recipe::history::{Experiment, Settings};
use m2t_common::recipe::{Method, Recipe, key};
use m2t_common::span;
use m2t_run_files::results::ResultRecord;

use super::{Encoder, Row};
use crate::report::run::RunReport;

/// The columns of the first weights and of the training images.
pub(super) const INIT: &str = "init";
pub(super) const DATA: &str = "data";

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Setting {
    /// By the title of their column.
    pub(super) values: BTreeMap<String, String>,
    /// The keys that changed on the way.
    pub(super) changed: BTreeSet<String>,
    /// False for a baseline.
    pub(super) is_trained: bool,
    pub(super) outcome: Outcome,
}

#[derive(Clone, Copy, Debug, Display, PartialEq, Eq, PartialOrd, Ord)]
#[display(rename_all = "lowercase")]
pub(in crate::report) enum Outcome {
    Finished,
    Unfinished,
    Collapsed,
    Failed,
}

/// Encoders with the same history and seed can still differ, as on GPUs. Such a repeat is no further seed, and gets a row of its own.
pub(super) fn of(runs: &[RunReport]) -> Vec<Row<'_>> {
    // By setting and seed, and then by state.
    let mut encoders: BTreeMap<(Setting, String), BTreeMap<String, Encoder<'_>>> = BTreeMap::new();
    for run in runs {
        let outcome = outcome_of(run);
        for (record, recipe) in run.final_results().cartesian_product(&run.encoder.recipe) {
            let experiment =
                recipe.experiment(record.step(), &run.encoder.fingerprint, run.encoder.n_samples);
            let mut setting = Setting::of(&experiment, recipe, record);

            // A command may have measured an earlier checkpoint, which is as good as it was.
            let is_chosen =
                record.is_best || (record.state_digest.is_some() && record.step().0 < run.last_step);
            let is_at_end = experiment.training.as_ref().is_none_or(|own| own.end.is_none());
            let is_valid = is_chosen || (outcome == Outcome::Unfinished && is_at_end);
            if !is_valid {
                setting.outcome = outcome;
            }

            let state = Some(run.state_at(record.step())).filter(|_| setting.is_trained);
            let repeats = encoders.entry((setting, experiment.draw)).or_default();
            repeats
                .entry(state.unwrap_or_default())
                .or_default()
                .push((run, record));
        }
    }

    let mut rows: BTreeMap<Setting, Vec<Encoder<'_>>> = BTreeMap::new();
    for ((setting, _), repeats) in encoders {
        for (number, encoder) in (1..).zip(repeats.into_values()) {
            let mut setting = setting.clone();
            setting.values.insert("repeat".to_owned(), format!("{number}"));
            rows.entry(setting).or_default().push(encoder);
        }
    }

    let row = |(setting, encoders)| Row {
        name: String::new(),
        setting,
        encoders,
    };
    rows.into_iter().map(row).collect()
}

fn outcome_of(run: &RunReport) -> Outcome {
    // The protocol of a linear evaluation says whether it is finished.
    if run.frozen.is_some() {
        return Outcome::Finished;
    }

    let verdicts = run.quality().judgement(run.stage()).verdicts;
    match run.events.ending.as_ref().map(|(kind, _)| kind.as_str()) {
        _ if verdicts.iter().any(|own| own.kind == VerdictKind::Collapsed) => Outcome::Collapsed,
        Some("run_finished") => Outcome::Finished,
        Some("run_failed") => Outcome::Failed,
        _ => Outcome::Unfinished,
    }
}

impl Setting {
    /// The resolution of a test belongs to the row, so that encoders of different sizes share their columns.
    fn of(experiment: &Experiment, recipe: &Recipe, record: &ResultRecord) -> Self {
        let mut shown = experiment.clone();
        for (_, settings) in &mut shown.periods {
            simplify(settings, recipe);
        }
        let courses = shown.courses();
        let mut values = BTreeMap::from_iter(
            courses
                .iter()
                .map(|(key, course)| (key.clone(), course.to_string())),
        );

        let tested = record
            .evaluation
            .pixels
            .unwrap_or(recipe.training.pixels)
            .to_string();
        let is_as_trained = values.get(key::pixels.name) == Some(&tested);
        let mut others = vec![(INIT, experiment.init.clone())];
        match &experiment.training {
            None => others.push((key::pixels.name, tested)),
            Some(training) => {
                let time = training.time.map(|seconds| span(Duration::from_secs(seconds)));
                let step = match training.end {
                    _ if record.is_best => "best".to_owned(),
                    Some(step) => step.to_string(),
                    None => "last".to_owned(),
                };
                others.extend([
                    (DATA, format!("{:.8}", training.data)),
                    ("budget", time.unwrap_or_default()),
                    ("fitted", training.fitted_steps()),
                    ("step", step),
                    ("test pixels", if is_as_trained { String::new() } else { tested }),
                ]);
            }
        }
        values.extend(others.into_iter().map(|(title, value)| (title.to_owned(), value)));

        let changed = courses.into_iter().filter(|(_, course)| course.has_changed());
        Self {
            values,
            changed: changed.map(|(key, _)| key).collect(),
            is_trained: experiment.training.is_some(),
            outcome: Outcome::Finished,
        }
    }
}

/// A program stands in the column of its loss, and a network has no cells for keys that it ignores.
fn simplify(settings: &mut Settings, recipe: &Recipe) {
    if let Some(label) = settings.remove(key::loss_function.name)
        && let Some(name) = settings.insert(key::loss.name.to_owned(), label)
        && let Some(method) = name.as_str().and_then(Method::of_name)
    {
        let targets = if method.has_own_targets() {
            "student"
        } else {
            "teacher"
        };
        settings.extend(method.is_custom().then(|| ("targets".to_owned(), targets.into())));
    }

    if recipe.model.summary().is_some() {
        settings.remove(key::channels.name);
    }
    if !recipe.model.arch.traits().has_small_stem {
        settings.remove(key::stem.name);
    }
}

//! The table of results: a row for each experiment, and a column for each data set and protocol.
//!
//! The encoders of a row have one history, apart from their seeds. No cell depends on the order of the arguments.

mod columns;
mod text;

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use itertools::Itertools;
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::recipe::history::Experiment;
use m2t_common::recipe::keys::Key;
use m2t_run_files::names::{distinct_names, without_seeds};
use m2t_run_files::results::ResultRecord;

use super::run::RunReport;

pub(super) use columns::Column;
pub(super) use text::TableFormat;

/// What made an encoder, as text by key.
type Settings = BTreeMap<String, String>;

pub(super) struct ResultTable<'a> {
    /// The keys that explain how the rows differ.
    keys: Vec<String>,
    pub(super) columns: Vec<Column>,
    pub(super) rows: Vec<Row<'a>>,
}

pub(super) struct Row<'a> {
    name: String,
    settings: Settings,
    /// One for each seed.
    encoders: Vec<Encoder<'a>>,
}

/// The results of one encoder, each with the run that has it. That may also be a copy of its run, or a linear evaluation.
type Encoder<'a> = Vec<(&'a RunReport, &'a ResultRecord)>;

/// One of the figures that a cell averages.
#[derive(Clone, Copy)]
pub(super) struct Draw<'a> {
    pub(super) score: f64,
    pub(super) run: &'a RunReport,
    pub(super) line: &'a EvaluationLine,
}

impl<'a> ResultTable<'a> {
    pub(super) fn of(runs: &'a [RunReport]) -> Self {
        let mut rows = rows_of(runs);
        let folders = rows.iter().map(Row::folder).collect_vec();
        for (row, name) in rows.iter_mut().zip(distinct_names(&folders)) {
            row.name = row.model_name().unwrap_or(name);
        }

        let keys = explaining_keys(&rows);
        rows.sort_by(|one, other| {
            let by_key = |key: &String| by_value(one.settings.get(key), other.settings.get(key));
            let is_trained = |row: &Row<'_>| row.settings.contains_key("step");
            let first = is_trained(one).cmp(&is_trained(other));
            keys.iter()
                .map(by_key)
                .fold(first, Ordering::then)
                .then(one.name.cmp(&other.name))
        });
        Self {
            keys,
            columns: Column::all(runs),
            rows,
        }
    }

    /// Returns the name of a row, with its keys if another has the same name.
    pub(super) fn label(&self, row: &Row<'_>) -> String {
        let namesakes = self
            .rows
            .iter()
            .filter(|other| other.name == row.name)
            .collect_vec();
        let differs = |key: &&String| !namesakes.iter().map(|other| other.settings.get(*key)).all_equal();
        let keys = self.keys.iter().filter(differs);
        let values = keys.filter_map(|key| {
            Some(format!(
                "{key} {}",
                row.settings.get(key).filter(|value| !value.is_empty())?
            ))
        });
        match values.collect_vec()[..] {
            [] => row.name.clone(),
            ref values => format!("{} ({})", row.name, values.join(", ")),
        }
    }
}

impl<'a> Row<'a> {
    /// Returns a figure for each encoder, lowest first. The heads of several seeds on one encoder count by their mean, or each by
    /// itself if there is no other encoder.
    pub(super) fn draws(&self, column: &Column) -> Vec<Draw<'a>> {
        let of_encoder = |encoder: &Encoder<'a>| {
            let own = encoder.iter().filter(|(_, record)| column.has(record));
            let heads =
                own.sorted_by(|one, other| one.1.evaluation.score().total_cmp(&other.1.evaluation.score()));
            let draws = heads
                .unique_by(|(_, record)| record.seed)
                .map(|&(run, record)| Draw {
                    score: record.evaluation.score(),
                    run,
                    line: &record.evaluation,
                });
            Some(draws.collect_vec()).filter(|heads| !heads.is_empty())
        };

        let mut encoders = self.encoders.iter().filter_map(of_encoder).collect_vec();
        if encoders.len() == 1 {
            return encoders.remove(0);
        }
        let means = encoders.iter().map(|heads| Draw {
            score: mean(heads),
            ..heads[heads.len() / 2]
        });
        means
            .sorted_by(|one, other| one.score.total_cmp(&other.score))
            .collect()
    }

    pub(super) fn runs(&self) -> impl Iterator<Item = &'a RunReport> {
        self.encoders.iter().flatten().map(|(run, _)| *run)
    }

    fn folder(&self) -> PathBuf {
        let first = |encoder: &Encoder<'_>| encoder.iter().map(|(run, _)| run.encoder.folder.clone()).min();
        without_seeds(&self.encoders.iter().filter_map(first).collect_vec())
    }

    /// Returns the name of a baseline from the hub.
    fn model_name(&self) -> Option<String> {
        let init = self
            .settings
            .get("init")
            .filter(|_| !self.settings.contains_key("step"))?;
        let (name, _digest) = init.split_once(' ')?;
        name.contains('/').then(|| name.to_owned())
    }

    /// Whether the user has chosen a key's value. Otherwise it follows from the preset, or from other keys.
    fn has_given(&self, key: &str) -> bool {
        let has_changed = self.settings.get(key).is_some_and(|value| value.contains('→'));
        let is_given = |run: &RunReport| {
            let history = run
                .encoder
                .recipe
                .as_ref()
                .and_then(|recipe| recipe.history.as_ref());
            history
                .and_then(|history| history.given.as_ref())
                .is_none_or(|given| given.contains(key))
        };
        has_changed || self.runs().any(is_given)
    }

    /// A row lacks the keys that have no effect on it, and a baseline those of training.
    fn differing_keys<'b>(&'b self, other: &'b Self) -> impl Iterator<Item = &'b String> {
        let differs =
            |(key, value): &(&String, &String)| other.settings.get(*key).is_some_and(|other| other != *value);
        self.settings.iter().filter(differs).map(|(key, _)| key)
    }
}

pub(super) fn mean(draws: &[Draw<'_>]) -> f64 {
    draws.iter().map(|draw| draw.score).sum::<f64>() / draws.len() as f64
}

/// Returns the sum of the squared distances from the mean.
pub(super) fn scatter(draws: &[Draw<'_>]) -> f64 {
    let mean = mean(draws);
    draws.iter().map(|draw| (draw.score - mean).powi(2)).sum()
}

/// Encoders with the same history and seed can still differ, as on GPUs. Such a repeat is no further seed, and gets a row of its own.
fn rows_of(runs: &[RunReport]) -> Vec<Row<'_>> {
    let mut encoders: BTreeMap<((Settings, String), String), Encoder<'_>> = BTreeMap::new();
    for run in runs {
        for record in run.final_results() {
            if let Some(experiment) = experiment_of(run, record) {
                let state = if !experiment.0.contains_key("step") {
                    String::new()
                } else {
                    run.state_at(record.step())
                };
                encoders
                    .entry((experiment, state))
                    .or_default()
                    .push((run, record));
            }
        }
    }

    let mut rows: BTreeMap<Settings, Vec<Encoder<'_>>> = BTreeMap::new();
    for (experiment, repeats) in &encoders
        .into_iter()
        .chunk_by(|((experiment, _), _)| experiment.clone())
    {
        for (number, (_, encoder)) in (1..).zip(repeats) {
            let mut settings = experiment.0.clone();
            settings.insert("repeat".to_owned(), format!("{number}"));
            rows.entry(settings).or_default().push(encoder);
        }
    }

    let row = |(settings, encoders)| Row {
        name: String::new(),
        settings,
        encoders,
    };
    rows.into_iter().map(row).collect()
}

/// The resolution of a test belongs to the row, so that encoders of different sizes share their columns.
fn experiment_of(run: &RunReport, record: &ResultRecord) -> Option<(Settings, String)> {
    let recipe = run.encoder.recipe.as_ref()?;
    let experiment = recipe.experiment(record.step(), &run.encoder.fingerprint, run.encoder.n_samples);
    let tested = record
        .evaluation
        .pixels
        .unwrap_or(recipe.training.pixels)
        .to_string();
    let mut settings = settings_of(&experiment);
    if experiment.training.is_none() {
        settings.insert("pixels".to_owned(), tested);
        return Some((settings, experiment.draw));
    }
    let is_as_trained = settings.get("pixels") == Some(&tested);
    settings.insert(
        "test pixels".to_owned(),
        if is_as_trained { String::new() } else { tested },
    );
    if record.is_best {
        settings.insert("step".to_owned(), "best".to_owned());
    }
    Some((settings, experiment.draw))
}

fn settings_of(experiment: &Experiment) -> Settings {
    let mut settings = Settings::from_iter(
        experiment
            .courses()
            .into_iter()
            .map(|(key, course)| (key, course.to_string())),
    );
    settings.insert("init".to_owned(), experiment.init.clone());
    if let Some(span) = &experiment.training {
        settings.insert("data".to_owned(), format!("{:.8}", span.data));
        settings.insert("fitted".to_owned(), span.fitted_steps());
        settings.insert(
            "step".to_owned(),
            span.end.map_or("last".to_owned(), |step| step.to_string()),
        );
    }
    settings
}

/// Returns the keys that differ by a user's choice or name the method, and then those without which two rows would look the same.
fn explaining_keys(rows: &[Row<'_>]) -> Vec<String> {
    let is_telling = |key: &str| Key::find(key).is_none() || ["arch", "loss", "pixels"].contains(&key);
    // The name of a baseline says what its weights are.
    let are_compared = |key: &str, pair: [&Row<'_>; 2]| {
        key != "init" || pair.iter().all(|row| row.settings.contains_key("step"))
    };

    let mut keys = BTreeSet::new();
    for [one, other] in rows.iter().array_combinations() {
        let chosen = one
            .differing_keys(other)
            .filter(|key| is_telling(key) || one.has_given(key) || other.has_given(key));
        keys.extend(chosen.filter(|key| are_compared(key, [one, other])));
    }
    for [one, other] in rows.iter().array_combinations() {
        let has_own_name = one.name != other.name
            && !(one.settings.contains_key("step") && other.settings.contains_key("step"));
        if !has_own_name && !one.differing_keys(other).any(|key| keys.contains(key)) {
            keys.extend(one.differing_keys(other));
        }
    }
    keys.into_iter()
        .cloned()
        .sorted_by_key(|key| Key::find(key).is_none())
        .collect()
}

/// Sorts numbers as numbers.
fn by_value(one: Option<&String>, other: Option<&String>) -> Ordering {
    let number = |value: Option<&String>| value.and_then(|value| value.parse().ok()).unwrap_or(f64::NAN);
    number(one).total_cmp(&number(other)).then(one.cmp(&other))
}

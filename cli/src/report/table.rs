//! The table of results: a row for each experiment, and a column for each data set and protocol.
//!
//! The encoders of a row have one history, apart from their seeds. No cell depends on the order of the arguments.

mod columns;
mod rows;
mod text;

use std::cmp::Ordering;
use std::collections::BTreeSet;
use std::path::PathBuf;

use itertools::Itertools;
use m2t_common::quality::evaluation::EvaluationLine;
use m2t_common::recipe::EncoderKind;
use m2t_common::recipe::key;
use m2t_common::recipe::keys::Key;
use m2t_run_files::names::{distinct_names, without_seeds};
use m2t_run_files::results::ResultRecord;

use super::run::RunReport;
use rows::{Outcome, Setting};

pub(super) use columns::Column;
pub(super) use text::TableFormat;

pub(super) struct ResultTable<'a> {
    /// The keys that explain how the rows differ.
    keys: Vec<String>,
    /// The others that differ, because a preset or m2t has chosen them.
    further_keys: Vec<String>,
    pub(super) columns: Vec<Column>,
    pub(super) rows: Vec<Row<'a>>,
}

pub(super) struct Row<'a> {
    name: String,
    setting: Setting,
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
    /// Of the same encoder before its first step, if its run has measured that.
    start: Option<f64>,
    pub(super) line: &'a EvaluationLine,
}

impl<'a> ResultTable<'a> {
    pub(super) fn of(runs: &'a [RunReport]) -> Self {
        let mut rows = rows::of(runs);
        let folders = rows.iter().map(Row::folder).collect_vec();
        for (row, name) in rows.iter_mut().zip(distinct_names(&folders)) {
            row.name = row.model_name().unwrap_or(name);
        }

        let keys = explaining_keys(&rows);
        rows.sort_by(|one, other| {
            let by_key = |key: &String| by_value(one.value(key), other.value(key));
            let first = one.setting.is_trained.cmp(&other.setting.is_trained);
            keys.iter()
                .map(by_key)
                .fold(first, Ordering::then)
                .then(one.name.cmp(&other.name))
        });
        let pairs = rows.iter().array_combinations();
        let differing = pairs.flat_map(|[one, other]| one.further_keys(other, &keys));
        Self {
            further_keys: differing.sorted().dedup().cloned().collect(),
            keys,
            columns: Column::all(runs),
            rows,
        }
    }

    /// Returns the keys in which two rows differ although the table has no column for them.
    pub(super) fn further_keys_of<'b>(
        &'b self,
        one: &'b Row<'_>,
        other: &'b Row<'_>,
    ) -> impl Iterator<Item = &'b String> {
        one.further_keys(other, &self.keys)
    }

    /// Returns the name of a row, with its keys if another has the same name.
    pub(super) fn label(&self, row: &Row<'_>) -> String {
        let namesakes = self
            .rows
            .iter()
            .filter(|other| other.name == row.name)
            .collect_vec();
        let differs = |key: &&String| !namesakes.iter().map(|other| other.value(key)).all_equal();
        let keys = self.keys.iter().filter(differs);
        let values = keys.filter_map(|key| {
            Some(format!(
                "{key} {}",
                row.value(key).filter(|value| !value.is_empty())?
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
                    start: start_of(run, column).filter(|_| record.step().0 > 0),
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

    /// Returns a word for a row whose runs have no valid result.
    pub(super) fn flaw(&self) -> Option<Outcome> {
        Some(self.setting.outcome).filter(|outcome| *outcome != Outcome::Finished)
    }

    /// Whether both began from the same kind of weights.
    pub(super) fn starts_like(&self, other: &Self) -> bool {
        self.value(rows::INIT) == other.value(rows::INIT)
    }

    fn value(&self, key: &str) -> Option<&String> {
        self.setting.values.get(key)
    }

    /// Returns the mean time of an encoder's steps, if the runs know it of all.
    fn training_seconds(&self) -> Option<f64> {
        let of_encoder = |encoder: &Encoder<'_>| {
            let mut own = encoder
                .iter()
                .filter(|(run, _)| run.frozen.is_none() && run.branch.is_none());
            let (run, record) = own.next()?;
            let seconds = run.stepping_seconds * record.step().0 as f64 / run.n_steps as f64;
            (seconds > 0.0).then_some(seconds)
        };
        let sum: Option<f64> = self.encoders.iter().map(of_encoder).sum();
        Some(sum? / self.encoders.len() as f64)
    }

    fn folder(&self) -> PathBuf {
        let first = |encoder: &Encoder<'_>| encoder.iter().map(|(run, _)| run.encoder.folder.clone()).min();
        without_seeds(&self.encoders.iter().filter_map(first).collect_vec())
    }

    /// Returns the name of a baseline from the hub.
    fn model_name(&self) -> Option<String> {
        let init = self.value(rows::INIT).filter(|_| !self.setting.is_trained)?;
        let (name, _digest) = init.split_once(' ')?;
        name.contains('/').then(|| name.to_owned())
    }

    /// Whether the user has chosen a key's value. Otherwise it follows from the preset, or from other keys.
    fn has_given(&self, key: &str) -> bool {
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
        self.setting.changed.contains(key) || self.runs().any(is_given)
    }

    /// A row lacks the keys that have no effect on it, and a baseline those of training.
    fn differing_keys<'b>(&'b self, other: &'b Self) -> impl Iterator<Item = &'b String> {
        let differs =
            |(key, value): &(&String, &String)| other.value(key).is_some_and(|other| other != *value);
        self.setting.values.iter().filter(differs).map(|(key, _)| key)
    }

    fn further_keys<'b>(&'b self, other: &'b Self, shown: &'b [String]) -> impl Iterator<Item = &'b String> {
        let are_trained = self.setting.is_trained && other.setting.is_trained;
        self.differing_keys(other)
            .filter(move |key| are_trained && !shown.contains(key))
    }
}

/// Returns the best that the first weights of a run give.
fn start_of(run: &RunReport, column: &Column) -> Option<f64> {
    let is_of_start =
        |record: &&ResultRecord| record.step().0 == 0 && record.evaluation.encoder == EncoderKind::Teacher;
    let own = run
        .results
        .iter()
        .filter(is_of_start)
        .filter(|record| column.has(record));
    let own = own.map(|record| &record.evaluation).collect_vec();

    let calibrated = run.evaluations.iter().filter(|line| {
        line.encoder == EncoderKind::Calibrated && own.iter().any(|start| start.is_comparable(line))
    });
    calibrated
        .chain(own.iter().copied())
        .map(EvaluationLine::score)
        .reduce(f64::max)
}

/// Returns the mean before training, if it is known of all.
pub(super) fn mean_start(draws: &[Draw<'_>]) -> Option<f64> {
    let sum: Option<f64> = draws.iter().map(|draw| draw.start).sum();
    Some(sum? / draws.len() as f64).filter(|_| !draws.is_empty())
}

pub(super) fn mean(draws: &[Draw<'_>]) -> f64 {
    draws.iter().map(|draw| draw.score).sum::<f64>() / draws.len() as f64
}

/// Returns the sum of the squared distances from the mean.
pub(super) fn scatter(draws: &[Draw<'_>]) -> f64 {
    let mean = mean(draws);
    draws.iter().map(|draw| (draw.score - mean).powi(2)).sum()
}

/// Returns the keys that differ by a user's choice or name the method, and then those without which two rows would look the same.
fn explaining_keys(rows: &[Row<'_>]) -> Vec<String> {
    let is_telling = |key: &str| {
        Key::find(key).is_none() || [key::arch.name, key::loss.name, key::pixels.name].contains(&key)
    };
    // The name of a baseline says what its weights are.
    let are_compared =
        |key: &str, pair: [&Row<'_>; 2]| key != rows::INIT || pair.iter().all(|row| row.setting.is_trained);

    let mut keys = BTreeSet::new();
    for [one, other] in rows.iter().array_combinations() {
        let chosen = one
            .differing_keys(other)
            .filter(|key| is_telling(key) || one.has_given(key) || other.has_given(key));
        keys.extend(chosen.filter(|key| are_compared(key, [one, other])));
    }
    for [one, other] in rows.iter().array_combinations() {
        let has_own_name = one.name != other.name && !(one.setting.is_trained && other.setting.is_trained);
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

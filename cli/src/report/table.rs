//! The table of results: a row for each recipe and step, and a column for each data set and protocol. Runs that differ only in their
//! seed share a row.
//!
//! No cell and no order depends on the name of a run's folder, or on the order of the arguments.

use std::collections::BTreeMap;
use std::path::Path;

use itertools::Itertools;
use m2t_common::Step;
use m2t_data::labels::as_no_formula;
use m2t_run_files::imported::ImportRecord;
use m2t_run_files::results::ResultRecord;
use serde::Serialize;

use super::run::RunReport;

/// These change only the random numbers or the rounding.
const OF_CHANCE: [&str; 2] = ["seed", "threads_per_device"];

pub(super) struct ResultTable {
    /// The keys in which the rows differ.
    keys: Vec<String>,
    columns: Vec<Column>,
    rows: Vec<Row>,
}

/// The table as text, which the page shows as it is.
#[derive(Serialize)]
pub(super) struct Cells {
    titles: Vec<String>,
    rows: Vec<Vec<String>>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum TableFormat {
    Markdown,
    Csv,
}

/// A data set with a protocol.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Column {
    pub(super) data: String,
    pub(super) protocol: String,
    images: String,
}

struct Row {
    name: String,
    settings: Settings,
    n_seeds: usize,
    /// The score of each seed, by column.
    scores: Vec<Vec<f64>>,
}

/// All that decides an encoder except for its seed, by key.
type Settings = BTreeMap<String, String>;

/// One step of one run.
struct Member<'a> {
    name: &'a str,
    seed: u64,
    results: Vec<&'a ResultRecord>,
}

impl TableFormat {
    pub(super) fn of(file: &Path) -> Option<Self> {
        match file.extension()?.to_ascii_lowercase().to_str()? {
            "md" => Some(Self::Markdown),
            "csv" => Some(Self::Csv),
            _ => None,
        }
    }
}

impl Column {
    /// Returns the columns of these results. Of several names for the same images, the first in the alphabet counts.
    pub(super) fn all<'a>(results: impl Iterator<Item = &'a ResultRecord>) -> Vec<Self> {
        let each = results.map(|record| Self {
            data: record.data.clone(),
            protocol: record.protocol.clone(),
            images: record.images.clone(),
        });
        let mut columns = each
            .sorted()
            .unique_by(|column| (column.images.clone(), column.protocol.clone()))
            .collect_vec();

        for namesakes in
            columns.chunk_by_mut(|one, other| (&one.data, &one.protocol) == (&other.data, &other.protocol))
        {
            if namesakes.len() > 1 {
                namesakes
                    .iter_mut()
                    .for_each(|column| column.data += &format!(" [{:.6}]", column.images));
            }
        }
        columns
    }

    pub(super) fn has(&self, record: &ResultRecord) -> bool {
        (&self.images, &self.protocol) == (&record.images, &record.protocol)
    }

    fn title(&self) -> String {
        format!("{}: {}", self.data, self.protocol)
    }
}

impl ResultTable {
    pub(super) fn of(runs: &[RunReport]) -> Self {
        let mut groups: BTreeMap<(Settings, Step), Vec<Member<'_>>> = BTreeMap::new();
        for run in runs {
            let Some(recipe) = run.encoder_recipe() else {
                continue;
            };
            for (step, results) in run.final_results().into_group_map_by(|record| record.step()) {
                let member = Member {
                    name: recipe.public_name(),
                    seed: recipe.training.seed,
                    results,
                };
                groups.entry((settings(run), step)).or_default().push(member);
            }
        }

        let columns = Column::all(runs.iter().flat_map(RunReport::final_results));
        let mut rows = Vec::new();
        for ((mut settings, step), members) in groups {
            settings.insert("step".to_owned(), step.to_string());
            rows.push(Row::of(settings, &members, &columns));
        }

        let differs = |key: &&String| !rows.iter().map(|row| row.settings.get(*key)).all_equal();
        let keys = rows
            .iter()
            .flat_map(|row| row.settings.keys())
            .sorted()
            .dedup()
            .filter(differs)
            .cloned()
            .collect_vec();
        rows.sort_by(|one, other| {
            let by_key = |key: &String| by_value(one.settings.get(key), other.settings.get(key));
            keys.iter()
                .map(by_key)
                .fold(one.name.cmp(&other.name), std::cmp::Ordering::then)
        });
        Self { keys, columns, rows }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.rows.is_empty()
    }

    /// Each figure is in %, with the standard error of the mean over seeds.
    pub(super) fn cells(&self) -> Cells {
        let figure = |row: &Row, scores: &[f64]| {
            let Some((mean, error)) = mean_and_error(scores) else {
                return "–".to_owned();
            };
            let error = error.map_or_else(String::new, |error| format!(" ± {error:.1}"));
            let fewer = (scores.len() < row.n_seeds).then(|| format!(" (n = {})", scores.len()));
            format!("{mean:.1}{error}{}", fewer.unwrap_or_default())
        };
        self.cells_with(
            |column| vec![column.title()],
            |row, scores| vec![figure(row, scores)],
        )
    }

    pub(super) fn text(&self, format: TableFormat) -> anyhow::Result<Vec<u8>> {
        match format {
            TableFormat::Markdown => Ok(self.markdown().into_bytes()),
            TableFormat::Csv => self.csv(),
        }
    }

    fn markdown(&self) -> String {
        let Cells { titles, rows } = self.cells();
        let line =
            |cells: &[String]| format!("| {} |\n", cells.iter().map(|cell| as_markdown(cell)).join(" | "));
        let rule = format!("|{}\n", " --- |".repeat(titles.len()));
        line(&titles) + &rule + &rows.iter().map(|row| line(row)).join("")
    }

    /// A spreadsheet gets mean, error and number of seeds in cells of their own.
    fn csv(&self) -> anyhow::Result<Vec<u8>> {
        let titles = |column: &Column| {
            Vec::from(["", " (standard error)", " (seeds)"].map(|what| column.title() + what))
        };
        let number = |value: Option<f64>| value.map_or_else(String::new, |value| format!("{value:.3}"));
        let figures = |_: &Row, scores: &[f64]| {
            let (mean, error) = mean_and_error(scores).unzip();
            vec![number(mean), number(error.flatten()), scores.len().to_string()]
        };
        let Cells { titles, rows } = self.cells_with(titles, figures);

        let mut writer = csv::Writer::from_writer(Vec::new());
        for row in std::iter::once(titles).chain(rows) {
            writer.write_record(row.iter().map(|cell| as_no_formula(cell)))?;
        }
        Ok(writer.into_inner()?)
    }

    fn cells_with(
        &self,
        titles: impl Fn(&Column) -> Vec<String>,
        figures: impl Fn(&Row, &[f64]) -> Vec<String>,
    ) -> Cells {
        let cells = |row: &Row| {
            let mut cells = vec![row.name.clone()];
            cells.extend(
                self.keys
                    .iter()
                    .map(|key| row.settings.get(key).cloned().unwrap_or_default()),
            );
            cells.push(row.n_seeds.to_string());
            cells.extend(row.scores.iter().flat_map(|scores| figures(row, scores)));
            cells
        };

        let first = [&["recipe".to_owned()], &self.keys[..], &["seeds".to_owned()]].concat();
        Cells {
            titles: first
                .into_iter()
                .chain(self.columns.iter().flat_map(titles))
                .collect(),
            rows: self.rows.iter().map(cells).collect(),
        }
    }
}

impl Row {
    /// A seed counts once, because a copy of a run, or its linear evaluation, is no further draw. Several heads on one
    /// encoder count by their mean.
    fn of(settings: Settings, members: &[Member<'_>], columns: &[Column]) -> Self {
        let scores = |column: &Column| {
            let mut all = Vec::new();
            for member in members {
                let own = member.results.iter().filter(|record| column.has(record));
                all.extend(own.map(|record| (member.seed, record.evaluation.score())));
            }
            all.sort_by(|one, other| one.0.cmp(&other.0).then(one.1.total_cmp(&other.1)));
            all.dedup();
            let of_seeds = all.chunk_by(|one, other| one.0 == other.0);
            of_seeds
                .map(|heads| heads.iter().map(|(_, score)| score).sum::<f64>() / heads.len() as f64)
                .collect()
        };
        Self {
            name: members
                .iter()
                .map(|member| member.name)
                .min()
                .unwrap_or_default()
                .to_owned(),
            n_seeds: members.iter().map(|member| member.seed).unique().count(),
            scores: columns.iter().map(scores).collect(),
            settings,
        }
    }
}

fn settings(run: &RunReport) -> Settings {
    let mut settings = Settings::new();
    for (key, value) in run
        .encoder_recipe()
        .iter()
        .flat_map(|recipe| recipe.result_keys())
    {
        let text = value.to_string().replace('"', "");
        let is_digest = key.ends_with("digest");
        if !OF_CHANCE.contains(&key.as_str()) {
            settings.insert(key, if is_digest { format!("{text:.8}") } else { text });
        }
    }

    let (data, import) = match &run.frozen {
        Some((folder, manifest)) => (
            manifest.origin.as_ref().map(|origin| origin.data.as_str()),
            ImportRecord::of_checkpoint(folder),
        ),
        None => (run.fingerprint(), ImportRecord::of(&run.folder)),
    };
    settings.extend(data.map(|hash| ("data".to_owned(), format!("{hash:.8}"))));
    let history = run.branch.as_ref().map(|point| point.history().join(", "));
    let history = history.filter(|text| !text.is_empty());
    settings.extend(history.map(|text| ("branch".to_owned(), text.replace('"', ""))));
    // Random weights of a module are only another seed.
    let import = import.filter(|import| !import.is_random());
    settings.extend(import.map(|import| {
        (
            "init".to_owned(),
            super::run::weights_name(&import.source, &import.blake3),
        )
    }));
    settings
}

/// Sorts numbers as numbers.
fn by_value(one: Option<&String>, other: Option<&String>) -> std::cmp::Ordering {
    let number = |value: Option<&String>| value.and_then(|value| value.parse().ok()).unwrap_or(f64::NAN);
    number(one).total_cmp(&number(other)).then(one.cmp(&other))
}

/// Both are in %. One score has no error.
fn mean_and_error(scores: &[f64]) -> Option<(f64, Option<f64>)> {
    let n = scores.len() as f64;
    let mean = scores.iter().sum::<f64>() / n;
    let squares: f64 = scores.iter().map(|score| (score - mean).powi(2)).sum();
    let error = (scores.len() > 1).then(|| 100.0 * (squares / (n - 1.0) / n).sqrt());
    (!scores.is_empty()).then_some((100.0 * mean, error))
}

/// An underscore within a word is no markup.
fn as_markdown(text: &str) -> String {
    let chars = text.chars().collect_vec();
    let is_word = |place: Option<usize>| {
        place
            .and_then(|place| chars.get(place))
            .is_some_and(|c| c.is_alphanumeric())
    };

    let mut escaped = String::new();
    for (place, &c) in chars.iter().enumerate() {
        if "\\`*[]<>|&~$".contains(c)
            || (c == '_' && !(is_word(place.checked_sub(1)) && is_word(Some(place + 1))))
        {
            escaped.push('\\');
        }
        escaped.push(if c.is_control() { ' ' } else { c });
    }
    escaped
}

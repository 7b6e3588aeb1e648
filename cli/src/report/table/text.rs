//! Writes the table as Markdown, CSV or LaTeX. Figures are in %, with the standard error of the mean over seeds.

use std::path::Path;
use std::time::Duration;

use itertools::Itertools;
use m2t_common::{as_markdown, span};
use m2t_data::labels::as_no_formula;
use serde::Serialize;

use super::{Column, Draw, ResultTable, Row, mean, mean_start, rows, scatter};

/// From α on.
const GREEK: &str = "alpha beta gamma delta epsilon zeta eta theta iota kappa lambda mu nu xi mathit{o} pi rho varsigma sigma tau upsilon phi chi psi omega";

#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::report) enum TableFormat {
    Markdown,
    Csv,
    Latex,
}

/// The table as text, which the page shows as it is.
#[derive(Serialize)]
pub(in crate::report) struct Cells {
    titles: Vec<String>,
    rows: Vec<Vec<String>>,
    /// What a reader of the table alone needs to know.
    notes: Vec<String>,
}

impl TableFormat {
    pub(in crate::report) fn of(file: &Path) -> Option<Self> {
        match file.extension()?.to_ascii_lowercase().to_str()? {
            "md" => Some(Self::Markdown),
            "csv" => Some(Self::Csv),
            "tex" => Some(Self::Latex),
            _ => None,
        }
    }
}

impl ResultTable<'_> {
    pub(in crate::report) fn text(&self, format: TableFormat) -> anyhow::Result<Vec<u8>> {
        match format {
            TableFormat::Markdown => Ok(self.markdown().into_bytes()),
            TableFormat::Latex => Ok(self.latex().into_bytes()),
            TableFormat::Csv => self.csv(),
        }
    }

    pub(in crate::report) fn cells(&self) -> Cells {
        let figure = |row: &Row<'_>, draws: &[Draw<'_>]| {
            if draws.is_empty() {
                return vec!["–".to_owned()];
            }
            let mut text = format!("{:.1}", 100.0 * mean(draws));
            text.extend(standard_error(draws).map(|error| format!(" ± {error:.1}")));
            if draws.len() != row.encoders.len() {
                text += &format!(" (n = {})", draws.len());
            }
            text.extend(mean_start(draws).map(|start| format!(" (from {:.1})", 100.0 * start)));
            vec![text]
        };
        let time = |seconds| span(Duration::from_secs_f64(seconds));
        Cells {
            notes: self.notes(),
            ..self.cells_with(
                &self.keys,
                ("training time", time),
                |column| vec![column.title()],
                figure,
            )
        }
    }

    fn notes(&self) -> Vec<String> {
        let all = self.rows.iter().cartesian_product(&self.columns);
        let cells = all.map(|(row, column)| row.draws(column)).collect_vec();

        let mut legend = "Figures are in %.".to_owned();
        if cells.iter().any(|draws| draws.len() > 1) {
            legend += " Each is the mean over seeds, ± its standard error.";
        }
        if cells.iter().any(|draws| mean_start(draws).is_some()) {
            legend += " In brackets is the figure before training.";
        }
        if let Some(largest) = cells
            .iter()
            .filter_map(|draws| test_error(draws))
            .reduce(f64::max)
        {
            legend += &format!(
                " The choice of test images adds a standard error of up to {largest:.1} points, which seeds do not show."
            );
        }

        let mut notes = vec![legend];
        for row in &self.rows {
            let keys = self
                .further_keys
                .iter()
                .filter(|key| row.setting.is_trained && row.value(key).is_some());
            let values = keys
                .map(|key| format!("{key} {}", self.value(row, key)))
                .join(", ");
            if !values.is_empty() {
                notes.push(format!("{} also has {values}.", self.label(row)));
            }
        }
        notes
    }

    fn markdown(&self) -> String {
        let Cells { titles, rows, notes } = self.cells();
        let line =
            |cells: &[String]| format!("| {} |\n", cells.iter().map(|cell| as_markdown(cell)).join(" | "));
        let rule = format!("|{}\n", " --- |".repeat(titles.len()));
        let notes = notes
            .iter()
            .map(|note| format!("\n{}\n", as_markdown(note)))
            .join("");
        line(&titles) + &rule + &rows.iter().map(|row| line(row)).join("") + &notes
    }

    /// Needs no package. The data set stands above its protocol.
    fn latex(&self) -> String {
        let Cells { titles, rows, notes } = self.cells();
        let notes = notes
            .iter()
            .map(|note| format!("\n{{\\footnotesize {}\\par}}\n", as_latex(note)))
            .join("");
        let n_named = titles.len() - self.columns.len();
        let line = |cells: &[&str]| format!("{} \\\\\n", cells.iter().map(|cell| as_latex(cell)).join(" & "));
        let halves = titles
            .iter()
            .map(|title| title.rsplit_once(": ").unwrap_or(("", title)));
        let (above, below): (Vec<_>, Vec<_>) = halves.unzip();
        let body = rows
            .iter()
            .map(|row| line(&row.iter().map(String::as_str).collect_vec()))
            .join("");

        let alignment = "l".repeat(n_named) + &"c".repeat(self.columns.len());
        let head = line(&above) + &line(&below);
        format!(
            "\\begin{{tabular}}{{{alignment}}}\n\\hline\n{head}\\hline\n{body}\\hline\n\\end{{tabular}}\n{notes}"
        )
    }

    /// A spreadsheet gets all keys that differ, and each number in a cell of its own.
    fn csv(&self) -> anyhow::Result<Vec<u8>> {
        let titles = |column: &Column| {
            Vec::from(
                ["", " (standard error)", " (seeds)", " (start)", " (test error)"]
                    .map(|what| column.title() + what),
            )
        };
        let number = |value: Option<f64>| value.map_or_else(String::new, |value| format!("{value:.3}"));
        let figures = |_: &Row<'_>, draws: &[Draw<'_>]| {
            let mean = (!draws.is_empty()).then(|| 100.0 * mean(draws));
            vec![
                number(mean),
                number(standard_error(draws)),
                draws.len().to_string(),
                number(mean_start(draws).map(|start| 100.0 * start)),
                number(test_error(draws)),
            ]
        };
        let keys = [&self.keys[..], &self.further_keys[..]].concat();
        let seconds = |seconds| format!("{seconds:.1}");
        let Cells { titles, rows, .. } =
            self.cells_with(&keys, ("training seconds", seconds), titles, figures);

        let mut writer = csv::Writer::from_writer(Vec::new());
        for row in std::iter::once(titles).chain(rows) {
            writer.write_record(row.iter().map(|cell| as_no_formula(cell)))?;
        }
        Ok(writer.into_inner()?)
    }

    /// `time` has the title of the column of training times, and writes one.
    fn cells_with(
        &self,
        keys: &[String],
        time: (&str, fn(f64) -> String),
        titles: impl Fn(&Column) -> Vec<String>,
        figures: impl Fn(&Row<'_>, &[Draw<'_>]) -> Vec<String>,
    ) -> Cells {
        let (time_title, time) = time;
        let has_flaws = self.rows.iter().any(|row| row.flaw().is_some());
        let has_times = self.rows.iter().any(|row| row.training_seconds().is_some());

        let mut head = [&["name".to_owned()], keys, &["seeds".to_owned()]].concat();
        head.extend(has_flaws.then(|| "outcome".to_owned()));
        head.extend(has_times.then(|| time_title.to_owned()));
        head.extend(self.columns.iter().flat_map(titles));

        let cells = |row: &Row<'_>| {
            let mut cells = vec![row.name.clone()];
            cells.extend(keys.iter().map(|key| self.value(row, key)));
            cells.push(row.encoders.len().to_string());
            cells.extend(has_flaws.then(|| row.setting.outcome.to_string()));
            cells.extend(has_times.then(|| row.training_seconds().map(time).unwrap_or_default()));
            cells.extend(
                self.columns
                    .iter()
                    .flat_map(|column| figures(row, &row.draws(column))),
            );
            cells
        };
        Cells {
            titles: head,
            rows: self.rows.iter().map(cells).collect(),
            notes: Vec::new(),
        }
    }

    /// A loss keeps its digest only if another has the same name, and training images get the name of their folder.
    fn value(&self, row: &Row<'_>, key: &str) -> String {
        let value = row.value(key).cloned().unwrap_or_default();
        if key == rows::DATA
            && let Some(name) = row
                .runs()
                .filter_map(|run| run.encoder.data.as_ref())
                .min()
                .filter(|_| !value.is_empty())
        {
            return format!("{name} [{value:.4}]");
        }

        let words = self
            .rows
            .iter()
            .filter_map(|row| row.value(key))
            .flat_map(|value| value.split(' '));
        let losses = words
            .filter_map(|word| word.split_once('@'))
            .unique()
            .collect_vec();
        let shorten = |word| match str::split_once(word, '@') {
            Some((name, _)) if losses.iter().filter(|(other, _)| *other == name).count() == 1 => name,
            _ => word,
        };
        value.split(' ').map(shorten).join(" ")
    }
}

/// In %. One figure has none.
fn standard_error(draws: &[Draw<'_>]) -> Option<f64> {
    let n = draws.len() as f64;
    (draws.len() > 1).then(|| 100.0 * (scatter(draws) / (n - 1.0) / n).sqrt())
}

/// Returns the standard error that the test images give the median figure, in %.
fn test_error(draws: &[Draw<'_>]) -> Option<f64> {
    let line = draws.get(draws.len() / 2)?.line;
    let of_masks = line.segmentation.as_ref().map(|masks| masks.standard_error);
    Some(100.0 * of_masks.or(line.context.map(|context| context.standard_error))?)
}

/// LaTeX knows only the letters of western Europe without a package.
fn as_latex(text: &str) -> String {
    let mut escaped = String::new();
    for c in text.chars() {
        match c {
            '&' | '%' | '$' | '#' | '_' | '{' | '}' => escaped.extend(['\\', c]),
            // After a line's end, these would be options of that command.
            '[' | ']' | '*' => escaped.extend(['{', c, '}']),
            '\\' => escaped += "\\textbackslash{}",
            '~' => escaped += "\\textasciitilde{}",
            '^' => escaped += "\\textasciicircum{}",
            '<' | '>' | '|' => escaped.extend(['$', c, '$']),
            '→' => escaped += "$\\to$",
            '±' => escaped += "$\\pm$",
            '–' => escaped += "--",
            'α'..='ω' => escaped.extend(
                GREEK
                    .split(' ')
                    .nth(c as usize - 'α' as usize)
                    .map(|name| format!("$\\{name}$")),
            ),
            _ if c.is_control() => escaped.push(' '),
            _ if c > 'ÿ' || "«»ÐðÞþ".contains(c) => escaped += &format!("U+{:04X}", c as u32),
            _ => escaped.push(c),
        }
    }
    escaped
}

//! Writes the table as Markdown, CSV or LaTeX. Figures are in %, with the standard error of the mean over seeds.

use std::path::Path;

use itertools::Itertools;
use m2t_common::as_markdown;
use m2t_data::labels::as_no_formula;
use serde::Serialize;

use super::{Column, Draw, ResultTable, Row, mean, scatter};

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
            let error = standard_error(draws).map(|error| format!(" ± {error:.1}"));
            let count = (draws.len() != row.encoders.len()).then(|| format!(" (n = {})", draws.len()));
            vec![format!(
                "{:.1}{}{}",
                100.0 * mean(draws),
                error.unwrap_or_default(),
                count.unwrap_or_default()
            )]
        };
        self.cells_with(|column| vec![column.title()], figure)
    }

    fn markdown(&self) -> String {
        let Cells { titles, rows } = self.cells();
        let line =
            |cells: &[String]| format!("| {} |\n", cells.iter().map(|cell| as_markdown(cell)).join(" | "));
        let rule = format!("|{}\n", " --- |".repeat(titles.len()));
        line(&titles) + &rule + &rows.iter().map(|row| line(row)).join("")
    }

    /// Needs no package. The data set stands above its protocol.
    fn latex(&self) -> String {
        let Cells { titles, rows } = self.cells();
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
            "\\begin{{tabular}}{{{alignment}}}\n\\hline\n{head}\\hline\n{body}\\hline\n\\end{{tabular}}\n"
        )
    }

    /// A spreadsheet gets mean, error and number of seeds in cells of their own.
    fn csv(&self) -> anyhow::Result<Vec<u8>> {
        let titles = |column: &Column| {
            Vec::from(["", " (standard error)", " (seeds)"].map(|what| column.title() + what))
        };
        let number = |value: Option<f64>| value.map_or_else(String::new, |value| format!("{value:.3}"));
        let figures = |_: &Row<'_>, draws: &[Draw<'_>]| {
            let mean = (!draws.is_empty()).then(|| 100.0 * mean(draws));
            vec![
                number(mean),
                number(standard_error(draws)),
                draws.len().to_string(),
            ]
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
        figures: impl Fn(&Row<'_>, &[Draw<'_>]) -> Vec<String>,
    ) -> Cells {
        let cells = |row: &Row<'_>| {
            let mut cells = vec![row.name.clone()];
            cells.extend(self.keys.iter().map(|key| self.value(row, key)));
            cells.push(row.encoders.len().to_string());
            cells.extend(
                self.columns
                    .iter()
                    .flat_map(|column| figures(row, &row.draws(column))),
            );
            cells
        };

        let first = [&["name".to_owned()], &self.keys[..], &["seeds".to_owned()]].concat();
        Cells {
            titles: first
                .into_iter()
                .chain(self.columns.iter().flat_map(titles))
                .collect(),
            rows: self.rows.iter().map(cells).collect(),
        }
    }

    /// A loss keeps its digest only if another has the same name, and training images get the name of their folder.
    fn value(&self, row: &Row<'_>, key: &str) -> String {
        let value = row.settings.get(key).cloned().unwrap_or_default();
        if key == "data"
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
            .filter_map(|row| row.settings.get(key))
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
            _ if c.is_control() => escaped.push(' '),
            _ => escaped.push(c),
        }
    }
    escaped
}

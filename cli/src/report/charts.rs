//! What the charts of a report show. `report.js` draws them in the page, and `plots` writes them as files.

use std::collections::BTreeSet;

use itertools::Itertools;
use m2t_common::Step;
use m2t_run_files::charts::LIST;
use serde::{Deserialize, Serialize};

use super::run::RunReport;

/// An entry of [`LIST`] or a measure, with its lines. The page also applies `floor`, `ceiling` and `is_logarithmic`.
#[derive(Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Chart {
    /// As in `metrics.jsonl`.
    pub(super) name: String,
    pub(super) title: String,
    /// Only shares have one. They are drawn in percent.
    pub(super) unit: Option<String>,
    /// Whether the values are few, so that a file marks each one.
    pub(super) has_dots: bool,
    /// The axis always includes these two.
    floor: Option<f64>,
    ceiling: Option<f64>,
    is_logarithmic: bool,
    /// The lines of each run.
    pub(super) lines: Vec<Vec<Line>>,
}

/// Values over steps. A value that is not finite is a gap.
#[derive(Default, Deserialize, Serialize)]
pub(super) struct Line {
    /// Tells the lines of one run apart. Empty in charts that have one line for each run.
    pub(super) kind: String,
    pub(super) x: Vec<u64>,
    pub(super) y: Vec<f64>,
    /// The extremes around each value. Empty unless the values are means.
    pub(super) low: Vec<f64>,
    pub(super) high: Vec<f64>,
}

/// Returns the charts in the order of the page, also those that have nothing to show.
pub(super) fn of(runs: &[RunReport]) -> Vec<Chart> {
    let mut charts: Vec<Chart> = serde_json::from_str(LIST).expect("the list of charts is valid");
    for chart in &mut charts {
        chart.lines = match chart.name.as_str() {
            "accuracy" => runs.iter().map(accuracies).collect(),
            name => runs.iter().map(|run| quantity(run, name)).collect(),
        };
    }

    // The measures follow the accuracy, because they too say whether a run learns.
    let shown = runs.iter().flat_map(|run| run.series.measures.shown());
    let names: BTreeSet<&String> = shown.map(|(name, _)| name).collect();
    let measures = names.into_iter().map(|name| Chart {
        name: name.clone(),
        title: name.replace('_', " "),
        has_dots: true,
        floor: Some(0.0),
        lines: runs.iter().map(|run| measure(run, name)).collect(),
        ..Chart::default()
    });
    charts.splice(1..1, measures);
    charts
}

/// Returns a line for each method and encoder, in the order of their first evaluations, and one for the baseline.
fn accuracies(run: &RunReport) -> Vec<Line> {
    let mut lines: Vec<Line> = Vec::new();
    for evaluation in run.own_evaluations() {
        let kind = run.kind(evaluation);
        let at = lines.iter().take_while(|line| line.kind != kind).count();
        if at == lines.len() {
            lines.push(Line::new(kind, Vec::new(), Vec::new()));
        }
        lines[at].x.push(evaluation.step.0);
        lines[at].y.push(evaluation.top1);
    }

    if let Some((kind, top1)) = run.baseline() {
        lines.push(Line::new(kind, vec![0, run.last_step], vec![top1; 2]));
    }
    lines
}

fn quantity(run: &RunReport, name: &str) -> Vec<Line> {
    // Readers would take these for something of the frozen teacher.
    if run.distils() && name.ends_with("_momentum") {
        return Vec::new();
    }

    let series = run.series.columns(Step(0));
    let [y, low, high] = ["", "lowest_", "highest_"].map(|prefix| {
        let column = series.values.get(&format!("{prefix}{name}"));
        column.into_iter().flatten().copied().map(f64::from).collect_vec()
    });
    let line = Line::new(String::new(), series.last, y);
    vec![Line { low, high, ..line }]
}

fn measure(run: &RunReport, name: &str) -> Vec<Line> {
    let curve = run.series.measures.0.get(name);
    Vec::from_iter(curve.map(|curve| Line::new(String::new(), curve.steps.clone(), curve.values.clone())))
}

impl Line {
    fn new(kind: String, x: Vec<u64>, y: Vec<f64>) -> Self {
        Self {
            kind,
            x,
            y,
            ..Self::default()
        }
    }
}

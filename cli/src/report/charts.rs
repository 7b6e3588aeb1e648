//! What the charts of a report show. `report.js` draws them in the page, and `plots` writes them as files.

use std::collections::BTreeSet;

use itertools::Itertools;
use m2t_common::quality::evaluation::Method;
use m2t_common::quality::is_of_loss;
use m2t_common::recipe::LossKind;
use m2t_common::{Recipe, Step};
use m2t_run_files::charts::LIST;
use serde::{Deserialize, Serialize};

use super::ranking;
use super::run::RunReport;

/// An entry of [`LIST`] or a measure, with its lines. The page also applies `floor`, `ceiling` and `is_logarithmic`.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct Chart {
    /// As in `metrics.jsonl`. Charts of one name share a file.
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
#[derive(Clone, Default, Deserialize, Serialize)]
pub(super) struct Line {
    /// Tells the lines of one run apart. Empty in charts that have one line for each run.
    pub(super) kind: String,
    pub(super) x: Vec<u64>,
    pub(super) y: Vec<f64>,
    /// The extremes around each value. Empty unless the values are means.
    pub(super) low: Vec<f64>,
    pub(super) high: Vec<f64>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Medium {
    Page,
    /// Scripts rely on their names, so they also have the momenta of a run that only averages its weights.
    Files,
}

/// Returns the charts in the order of the page, also those that have nothing to show.
pub(super) fn of(runs: &[RunReport], medium: Medium) -> Vec<Chart> {
    let listed: Vec<Chart> = serde_json::from_str(LIST).expect("the list of charts is valid");
    let mut charts = Vec::new();
    for chart in listed {
        match chart.name.as_str() {
            "accuracy" if runs.len() > 1 => charts.extend(by_method(&chart, runs)),
            "accuracy" => {
                let mut chart = chart.with(runs, accuracies);
                let has = |method| runs.iter().any(|run| run.last(method).is_some());
                match (has(Method::Segmentation), has(Method::Knn)) {
                    (true, true) => chart.title += " and mIoU",
                    (true, false) => ranking::title(Method::Segmentation).clone_into(&mut chart.title),
                    (false, _) => {}
                }
                charts.push(chart);
            }
            "loss" => charts.extend(by_loss(&chart, runs)),
            name if name.ends_with("_momentum") => charts.push(chart.with(runs, |run| {
                // Readers would take these for something of the frozen teacher.
                let is_shown = run.has_momentum_teacher() || (medium == Medium::Files && !run.distils());
                Vec::from_iter(is_shown.then(|| quantity(run, name)))
            })),
            name => charts.push(chart.with(runs, |run| vec![quantity(run, name)])),
        }
    }

    // The measures follow the accuracy, because they too say whether a run learns.
    let shown = runs.iter().flat_map(|run| run.series.measures.shown());
    let names: BTreeSet<&String> = shown.map(|(name, _)| name).collect();
    let measures = names.into_iter().map(|name| Chart {
        name: name.clone(),
        title: name.replace('_', " "),
        has_dots: !is_of_loss(name),
        floor: (!is_of_loss(name)).then_some(0.0),
        lines: runs.iter().map(|run| measure(run, name)).collect(),
        ..Chart::default()
    });
    let n_accuracies = charts.iter().take_while(|chart| chart.name == "accuracy").count();
    charts.splice(n_accuracies..n_accuracies, measures);
    charts
}

/// Returns a chart for each method, with the encoders that the runs yield.
fn by_method(accuracy: &Chart, runs: &[RunReport]) -> [Chart; 5] {
    let methods = [
        Method::Knn,
        Method::Probe,
        Method::Linear,
        Method::Segmentation,
        Method::Online,
    ];
    methods.map(|method| Chart {
        title: ranking::title(method).to_owned(),
        ..accuracy.with(runs, |run| {
            let (x, y) = run.curve(method).map(|line| (line.step.0, line.score())).unzip();
            let mut lines = vec![Line::new(String::new(), x, y)];
            lines.extend(baseline(run).filter(|_| method == Method::leading(&run.evaluations)));
            lines
        })
    })
}

/// Returns a chart for each loss, because the values of different ones say nothing about each other.
fn by_loss(loss: &Chart, runs: &[RunReport]) -> Vec<Chart> {
    let of_run = |run: &RunReport| run.full_recipe().map(loss_name);
    let names = runs.iter().map(of_run).unique().collect_vec();

    let mut charts = Vec::new();
    for name in &names {
        let mut chart = loss.with(runs, |run| {
            Vec::from_iter((of_run(run) == *name).then(|| quantity(run, "loss")))
        });
        if let Some(name) = name.as_ref().filter(|_| names.len() > 1) {
            chart.title += &format!(": {name}");
        }
        charts.push(chart);
    }
    charts
}

/// Names a loss with all that decides its scale.
fn loss_name(recipe: &Recipe) -> String {
    let training = &recipe.training;
    if let Some(linear) = &training.linear {
        return format!("cross-entropy of {} classes", linear.classes);
    }
    if let Some(teacher) = &training.distill {
        return format!(
            "distillation of {}",
            super::run::weights_name(&recipe.inputs.teacher, &teacher.digest)
        );
    }

    let kind = match training.loss.kind() {
        LossKind::Distance => return "distance to the teacher".to_owned(),
        LossKind::Program => return training.loss_label(),
        LossKind::InfoNce if training.loss.has_momentum_teacher() => "InfoNCE with a teacher",
        LossKind::InfoNce => "InfoNCE",
    };
    format!(
        "{kind}, {} images, temperature {}",
        training.batch_per_rank(),
        training.temperature
    )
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
        lines[at].y.push(evaluation.score());
    }

    for record in run
        .linear_results()
        .filter(|record| !record.evaluation.is_further())
    {
        let kind = format!("{}: {}", record.data, record.protocol);
        lines.push(Line::new(
            kind,
            vec![record.step().0],
            vec![record.evaluation.top1],
        ));
    }
    lines.extend(baseline(run));
    lines
}

fn baseline(run: &RunReport) -> Option<Line> {
    let (kind, score) = run.baseline()?;
    Some(Line::new(kind, vec![0, run.last_step], vec![score; 2]))
}

fn quantity(run: &RunReport, name: &str) -> Line {
    let series = run.series.columns(Step(0));
    let [y, low, high] = ["", "lowest_", "highest_"].map(|prefix| {
        let column = series.values.get(&format!("{prefix}{name}"));
        column.into_iter().flatten().copied().map(f64::from).collect_vec()
    });
    let line = Line::new(String::new(), series.last, y);
    Line { low, high, ..line }
}

fn measure(run: &RunReport, name: &str) -> Vec<Line> {
    let curve = run.series.measures.0.get(name);
    Vec::from_iter(curve.map(|curve| Line::new(String::new(), curve.steps.clone(), curve.values.clone())))
}

impl Chart {
    fn with(&self, runs: &[RunReport], lines: impl Fn(&RunReport) -> Vec<Line>) -> Self {
        Self {
            lines: runs.iter().map(lines).collect(),
            ..self.clone()
        }
    }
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

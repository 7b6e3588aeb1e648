//! The report's plots as files, for `--plots`. This module says what each plot shows, and `svg` draws it.

mod svg;

use std::collections::BTreeSet;
use std::io::Write;
use std::path::Path;

use anyhow::Context;
use itertools::{Itertools, izip};
use m2t_common::Step;

use super::RunReport;
use super::feature_map::FeatureView;
use svg::{Curve, Plot, Style};

/// Name in `metrics.jsonl` and of the file, title, and factor of the values.
const QUANTITIES: [(&str, &str, f64); 7] = [
    ("loss", "Loss", 1.0),
    ("learning_rate", "Learning rate", 1.0),
    ("gradient_norm", "Gradient norm", 1.0),
    ("parameter_momentum", "Momentum of teacher parameters", 1.0),
    ("statistics_momentum", "Momentum of teacher statistics", 1.0),
    ("images_per_second", "Images per second", 1.0),
    ("data_wait", "Waiting for data, % of a step", 100.0),
];

/// Writes the plots that have something to show, and returns their number.
pub(super) fn write(folder: &Path, runs: &[RunReport], views: &[FeatureView]) -> anyhow::Result<u64> {
    std::fs::create_dir_all(folder).with_context(|| format!("could not create {}", folder.display()))?;

    let mut plots = vec![(
        "accuracy".to_owned(),
        over_steps("Top-1 accuracy, %", accuracies(runs), runs),
    )];
    for (name, title, factor) in QUANTITIES {
        // Readers would take these for something of the frozen teacher.
        let own = runs
            .iter()
            .filter(|run| !(run.distils() && name.ends_with("_momentum")));
        let curves = own.map(|run| quantity(run, name, factor)).collect();
        plots.push((name.to_owned(), over_steps(title, curves, runs)));
    }

    let measures: BTreeSet<&String> = runs
        .iter()
        .flat_map(|run| run.series.measures.shown())
        .map(|(name, _)| name)
        .collect();
    for name in measures {
        let curves = runs.iter().filter_map(|run| measure(run, name)).collect();
        plots.push((
            name.replace('/', "-"),
            over_steps(&name.replace('_', " "), curves, runs),
        ));
    }

    for view in views {
        plots.push((format!("features-{}", view.name.replace('/', "-")), map(view)));
    }
    plots.retain(|(_, plot)| plot.curves.iter().any(|curve| !curve.points.is_empty()));

    for (name, plot) in &plots {
        let path = folder.join(format!("{name}.svg"));
        let drawing = svg::draw(plot).with_context(|| format!("could not draw {}", path.display()))?;
        m2t_system::replace_file(&path, |file| file.write_all(drawing.as_bytes()))
            .with_context(|| format!("could not write {}", path.display()))?;
    }
    Ok(plots.len() as u64)
}

fn over_steps(title: &str, curves: Vec<Curve>, runs: &[RunReport]) -> Plot {
    let regroups = runs.iter().flat_map(|run| &run.regroups);
    Plot {
        title: title.to_owned(),
        x_title: "step".to_owned(),
        curves,
        marks: regroups.map(|regroup| regroup.step as f64).collect(),
    }
}

/// Returns the means of a quantity's buckets, with a band between their extremes.
fn quantity(run: &RunReport, name: &str, factor: f64) -> Curve {
    let series = run.series.columns(Step(0));
    let column = |prefix: &str| {
        let values = series
            .values
            .get(&format!("{prefix}{name}"))
            .into_iter()
            .flatten();
        let points =
            izip!(&series.last, values).map(|(&step, &value)| (step as f64, factor * f64::from(value)));
        points.filter(|(_, value)| value.is_finite()).collect_vec()
    };

    let mut band = Vec::new();
    if series.stride > 1 {
        band.extend(column("lowest_"));
        band.extend(column("highest_").into_iter().rev());
    }
    Curve {
        name: run.name.clone(),
        style: Style::Line,
        points: column(""),
        band,
    }
}

fn measure(run: &RunReport, name: &str) -> Option<Curve> {
    let curve = run.series.measures.0.get(name)?;
    let points = izip!(&curve.steps, &curve.values).map(|(&step, &value)| (step as f64, value));
    Some(Curve {
        name: run.name.clone(),
        style: Style::LineWithDots,
        points: points.collect(),
        band: Vec::new(),
    })
}

/// Returns a curve for each method and encoder of each run.
fn accuracies(runs: &[RunReport]) -> Vec<Curve> {
    let mut curves = Vec::new();
    for run in runs {
        let kinds: BTreeSet<String> = run.own_evaluations().map(|line| run.kind(line)).collect();
        for own in kinds {
            let lines = run.evaluations.iter().filter(|line| run.kind(line) == own);
            curves.push(Curve {
                name: format!("{}: {own}", run.name),
                style: Style::LineWithDots,
                points: lines
                    .map(|line| (line.step.0 as f64, 100.0 * line.top1))
                    .collect(),
                band: Vec::new(),
            });
        }

        if let Some((name, top1)) = run.baseline() {
            curves.push(Curve {
                name: format!("{}: {name}", run.name),
                style: Style::LineWithDots,
                points: vec![(0.0, 100.0 * top1), (run.last_step as f64, 100.0 * top1)],
                band: Vec::new(),
            });
        }
    }
    curves
}

fn map(view: &FeatureView) -> Plot {
    let class = |(label, name): (usize, &String)| {
        let own = izip!(&view.points, &view.labels).filter(|&(_, &other)| other == label);
        Curve {
            name: name.clone(),
            style: Style::Dots,
            points: own.map(|(&point, _)| point).collect(),
            band: Vec::new(),
        }
    };

    let [first, second] = view.shares.map(|share| 100.0 * share);
    Plot {
        title: format!("Features of {}", view.name),
        x_title: format!("first two principal components, with {first:.0} % + {second:.0} % of the variance"),
        curves: view.classes.iter().enumerate().map(class).collect(),
        marks: Vec::new(),
    }
}

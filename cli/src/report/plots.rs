//! The report's charts and maps of features as files, for `--plots`. `svg` draws them.

mod svg;

use std::io::Write;
use std::path::Path;

use anyhow::Context;
use itertools::{Itertools, izip};
use m2t_common::UsageError;
use m2t_system::OutputKind;

use super::RunReport;
use super::axes::Scale;
use super::charts::{self, Chart, Line, Medium};
use super::feature_map::FeatureView;
use svg::{Curve, Plot};

const PLOT: OutputKind = OutputKind("a plot");

/// Writes the plots that have something to show, and returns their number.
pub(super) fn write(
    folder: &Path,
    runs: &[RunReport],
    scale: &Scale,
    views: &[FeatureView],
) -> anyhow::Result<u64> {
    std::fs::create_dir_all(folder).with_context(|| format!("could not create {}", folder.display()))?;

    let charts = charts::of(runs, Medium::Files);
    let mut plots = charts
        .iter()
        .map(|chart| of_chart(chart, runs, scale))
        .collect_vec();
    plots.extend(views.iter().map(map));
    plots.retain(|plot| plot.curves.iter().any(|curve| !curve.points.is_empty()));

    let files = plots.chunk_by(|one, next| one.name == next.name).collect_vec();
    let path_of = |panels: &[Plot]| folder.join(format!("{}.svg", panels[0].name.replace('/', "-")));
    for panels in &files {
        PLOT.check(&path_of(panels)).map_err(UsageError::of)?;
    }

    for panels in &files {
        let path = path_of(panels);
        let drawing = svg::draw(panels).with_context(|| format!("could not draw {}", path.display()))?;
        PLOT.write(&path, |file| file.write_all(drawing.as_bytes()))?;
    }
    Ok(files.len() as u64)
}

fn of_chart(chart: &Chart, runs: &[RunReport], scale: &Scale) -> Plot {
    let mut curves = Vec::new();
    let mut marks = Vec::new();
    for (number, run, lines) in izip!(0.., runs, &chart.lines) {
        let place = |step| scale.place(number, step);
        let drawn = lines.iter().filter(|line| !line.x.is_empty());
        curves.extend(drawn.map(|line| curve(chart, &run.name, line, place)));
        if !lines.is_empty() {
            marks.extend(run.regroups.iter().map(|regroup| place(regroup.step)));
            marks.extend(run.branch.iter().map(|point| place(point.step.0)));
        }
    }

    Plot {
        name: chart.name.clone(),
        title: [&chart.title].into_iter().chain(&chart.unit).join(", "),
        x_title: scale.unit.to_owned(),
        curves,
        marks,
    }
}

fn curve(chart: &Chart, run: &str, line: &Line, place: impl Fn(u64) -> f64) -> Curve {
    let factor: f64 = if chart.unit.is_some() { 100.0 } else { 1.0 };
    let points = |values: &[f64]| {
        let points = izip!(&line.x, values).map(|(&step, &value)| (place(step), factor * value));
        points.filter(|(_, value)| value.is_finite()).collect_vec()
    };

    let mut band = Vec::new();
    if izip!(&line.low, &line.high).any(|(low, high)| low < high) {
        band.extend(points(&line.low));
        band.extend(points(&line.high).into_iter().rev());
    }

    Curve {
        name: match line.kind.as_str() {
            "" => run.to_owned(),
            kind => format!("{run}: {kind}"),
        },
        has_line: true,
        has_dots: chart.has_dots,
        points: points(&line.y),
        band,
    }
}

fn map(view: &FeatureView) -> Plot {
    let class = |(label, name): (usize, &String)| {
        let own = izip!(&view.points, &view.labels).filter(|&(_, &other)| other == label);
        Curve {
            name: name.clone(),
            has_line: false,
            has_dots: true,
            points: own.map(|(&point, _)| point).collect(),
            band: Vec::new(),
        }
    };

    let [first, second] = view.shares.map(|share| 100.0 * share);
    Plot {
        name: format!("features-{}", view.name),
        title: format!("Features of {}", view.name),
        x_title: format!("first two principal components, with {first:.0} % + {second:.0} % of the variance"),
        curves: view.classes.iter().enumerate().map(class).collect(),
        marks: Vec::new(),
    }
}

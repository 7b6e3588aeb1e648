//! The report's charts and maps of features as files, for `--plots`. `svg` draws them.

mod svg;

use std::io::Write;
use std::path::Path;

use anyhow::Context;
use itertools::{Itertools, izip};

use super::RunReport;
use super::charts::{self, Chart, Line};
use super::feature_map::FeatureView;
use svg::{Curve, Plot};

/// Writes the plots that have something to show, and returns their number.
pub(super) fn write(folder: &Path, runs: &[RunReport], views: &[FeatureView]) -> anyhow::Result<u64> {
    std::fs::create_dir_all(folder).with_context(|| format!("could not create {}", folder.display()))?;

    let charts = charts::of(runs);
    let mut plots = charts.iter().map(|chart| over_steps(chart, runs)).collect_vec();
    plots.extend(views.iter().map(map));
    plots.retain(|plot| plot.curves.iter().any(|curve| !curve.points.is_empty()));

    for plot in &plots {
        let path = folder.join(format!("{}.svg", plot.name.replace('/', "-")));
        let drawing = svg::draw(plot).with_context(|| format!("could not draw {}", path.display()))?;
        m2t_system::replace_file(&path, |file| file.write_all(drawing.as_bytes()))
            .with_context(|| format!("could not write {}", path.display()))?;
    }
    Ok(plots.len() as u64)
}

fn over_steps(chart: &Chart, runs: &[RunReport]) -> Plot {
    let mut curves = Vec::new();
    for (run, lines) in izip!(runs, &chart.lines) {
        curves.extend(lines.iter().map(|line| curve(chart, &run.name, line)));
    }

    let regroups = runs.iter().flat_map(|run| &run.regroups);
    Plot {
        name: chart.name.clone(),
        title: [&chart.title].into_iter().chain(&chart.unit).join(", "),
        x_title: "step".to_owned(),
        curves,
        marks: regroups.map(|regroup| regroup.step as f64).collect(),
    }
}

fn curve(chart: &Chart, run: &str, line: &Line) -> Curve {
    let factor: f64 = if chart.unit.is_some() { 100.0 } else { 1.0 };
    let points = |values: &[f64]| {
        let points = izip!(&line.x, values).map(|(&step, &value)| (step as f64, factor * value));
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

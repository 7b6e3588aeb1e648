//! Draws a plot as SVG, with the crate plotters. Whoever shows the file supplies the font.

use std::ops::Range;

use itertools::Itertools;
use plotters::coord::Shift;
use plotters::prelude::*;

type Point = (f64, f64);

const SIZE: (u32, u32) = (960, 540);
const FONT: &str = "sans-serif";
/// One for each run that a report may have. A plot of more curves repeats them.
const COLOURS: [RGBColor; 12] = [
    RGBColor(36, 86, 196),
    RGBColor(184, 72, 10),
    RGBColor(20, 104, 60),
    RGBColor(138, 63, 176),
    RGBColor(15, 150, 165),
    RGBColor(200, 30, 90),
    RGBColor(190, 150, 0),
    RGBColor(60, 60, 60),
    RGBColor(120, 160, 240),
    RGBColor(240, 150, 100),
    RGBColor(110, 190, 110),
    RGBColor(200, 150, 220),
];
/// Lines of the legend that fit beside the plot. With more curves there is no legend.
const MAX_NAMED: usize = 24;
const LEGEND_LINE: i32 = 20;
/// Estimated width of a letter of the legend.
const LETTER: u32 = 8;

pub(super) struct Plot {
    /// Names the file.
    pub(super) name: String,
    pub(super) title: String,
    pub(super) x_title: String,
    pub(super) curves: Vec<Curve>,
    /// Places of vertical lines.
    pub(super) marks: Vec<f64>,
}

pub(super) struct Curve {
    pub(super) name: String,
    pub(super) has_line: bool,
    pub(super) has_dots: bool,
    pub(super) points: Vec<Point>,
    /// Outline of a light area behind the curve.
    pub(super) band: Vec<Point>,
}

/// Draws the plots below each other.
pub(super) fn draw(plots: &[Plot]) -> anyhow::Result<String> {
    let curves = plots.iter().flat_map(named);
    let n_letters = curves.map(|curve| curve.name.chars().count()).max();
    let legend_width = LETTER * (n_letters.unwrap_or(0) as u32 + 4);

    let mut text = String::new();
    // The drawing borrows the text until the end of this block.
    {
        let size = (SIZE.0 + legend_width, SIZE.1 * plots.len() as u32);
        let page = SVGBackend::with_string(&mut text, size).into_drawing_area();
        page.fill(&WHITE)?;
        for (plot, panel) in plots.iter().zip(page.split_evenly((plots.len(), 1))) {
            let (chart, legend) = panel.split_horizontally(SIZE.0);
            draw_chart(&chart, plot)?;
            draw_legend(&legend, named(plot))?;
        }
        page.present()?;
    }
    Ok(text)
}

/// Returns the curves of the legend.
fn named(plot: &Plot) -> &[Curve] {
    if plot.curves.len() <= MAX_NAMED {
        &plot.curves
    } else {
        &[]
    }
}

fn draw_chart(area: &DrawingArea<SVGBackend<'_>, Shift>, plot: &Plot) -> anyhow::Result<()> {
    let points = || {
        plot.curves
            .iter()
            .flat_map(|curve| curve.points.iter().chain(&curve.band))
    };
    let across = range(points().map(|point| point.0));
    let up = range(points().map(|point| point.1));

    let mut chart = ChartBuilder::on(area)
        .caption(printable(&plot.title), (FONT, 24))
        .margin(16)
        .x_label_area_size(48)
        .y_label_area_size(72)
        .build_cartesian_2d(across.clone(), up.clone())?;
    chart
        .configure_mesh()
        .max_light_lines(0)
        .bold_line_style(BLACK.mix(0.08))
        .label_style((FONT, 16))
        .x_label_formatter(&|&x| number(x, &across))
        .y_label_formatter(&|&y| number(y, &up))
        .x_desc(&plot.x_title)
        .draw()?;

    let marks = plot.marks.iter().filter(|x| across.contains(x));
    chart.draw_series(marks.map(|&x| PathElement::new([(x, up.start), (x, up.end)], BLACK.mix(0.35))))?;

    for (curve, colour) in plot.curves.iter().zip(COLOURS.iter().cycle()) {
        if !curve.band.is_empty() {
            chart.draw_series([Polygon::new(curve.band.clone(), colour.mix(0.2))])?;
        }
        if curve.has_line {
            chart.draw_series(LineSeries::new(curve.points.clone(), colour.stroke_width(2)))?;
        }
        if curve.has_dots || curve.points.len() == 1 {
            let dots = curve
                .points
                .iter()
                .map(|&point| Circle::new(point, 3, colour.filled()));
            chart.draw_series(dots)?;
        }
    }
    Ok(())
}

fn draw_legend(area: &DrawingArea<SVGBackend<'_>, Shift>, curves: &[Curve]) -> anyhow::Result<()> {
    for ((line, curve), colour) in (2..).zip(curves).zip(COLOURS.iter().cycle()) {
        let y = line * LEGEND_LINE;
        area.draw(&Circle::new((6, y + 5), 5, colour.filled()))?;
        area.draw(&Text::new(printable(&curve.name), (18, y), (FONT, 16)))?;
    }
    Ok(())
}

/// Returns the range of the values with a margin. It is never empty, because plotters finds no ticks in an empty one.
fn range(values: impl Iterator<Item = f64>) -> Range<f64> {
    let (low, high) = values.minmax().into_option().unwrap_or_default();
    let size = low.abs().max(high.abs());
    let margin = match high - low {
        _ if size == 0.0 => 1.0,
        width if width < 1e-6 * size => 0.1 * size,
        width => 0.03 * width,
    };
    low - margin..high + margin
}

/// Writes a tick without the rounding errors of its computation.
fn number(tick: f64, axis: &Range<f64>) -> String {
    if tick.abs() < 1e-9 * (axis.end - axis.start) {
        return "0".to_owned();
    }

    let rounded: f64 = format!("{tick:.8e}").parse().unwrap_or(tick);
    if !(1e-4..1e8).contains(&rounded.abs()) {
        return format!("{rounded:e}");
    }
    rounded.to_string()
}

/// XML has no way to write most control characters.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ticks_are_round() {
        let ticks = [0.1 + 0.2, 0.3 - 0.1 - 0.2, 250_000.0, 3e-6];
        assert_eq!(
            ticks.map(|tick| number(tick, &(-1.0..1.0))),
            ["0.3", "0", "250000", "3e-6"]
        );
    }
}

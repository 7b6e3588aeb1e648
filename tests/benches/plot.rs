//! Draws curves as SVG, for the option `--plot`.

use std::ops::Range;
use std::path::Path;

use anyhow::{Context, Result};
use plotters::coord::Shift;
use plotters::prelude::*;
use testbed::measurement::rounded;

const PANEL_PIXELS: (u32, u32) = (460, 340);
pub(crate) const ACCURACY: &str = "k-NN accuracy, %";
/// A curve with more points is only a line.
const MAX_MARKED: usize = 50;
const FONT: &str = "sans-serif";
/// Okabe and Ito's, which people with any kind of colour vision tell apart.
const COLOURS: [RGBColor; 5] = [
    RGBColor(0, 114, 178),
    RGBColor(213, 94, 0),
    RGBColor(0, 158, 115),
    RGBColor(204, 121, 167),
    RGBColor(230, 159, 0),
];
const GREY: RGBColor = RGBColor(110, 110, 110);

pub(crate) struct Panel {
    pub(crate) title: String,
    pub(crate) x_label: &'static str,
    pub(crate) y_label: &'static str,
    pub(crate) curves: Vec<Curve>,
    /// Values to compare with, as named horizontal lines.
    pub(crate) levels: Vec<(&'static str, f64)>,
}

pub(crate) struct Curve {
    pub(crate) name: String,
    pub(crate) points: Vec<Point>,
}

#[derive(Clone, Copy)]
pub(crate) struct Point {
    pub(crate) x: f64,
    pub(crate) y: f64,
    /// Half the length of the error bar.
    pub(crate) error: f64,
}

/// Draws the panels side by side, if a file is named.
pub(crate) fn write(file: Option<&Path>, panels: &[Panel]) -> Result<()> {
    let Some(file) = file else {
        return Ok(());
    };
    let mut svg = String::new();
    let (width, height) = PANEL_PIXELS;
    let page = SVGBackend::with_string(&mut svg, (width * panels.len() as u32, height)).into_drawing_area();
    page.fill(&WHITE)?;
    for (area, panel) in page.split_evenly((1, panels.len())).iter().zip(panels) {
        panel.draw(area)?;
    }
    page.present()?;
    drop(page);
    std::fs::write(file, svg).with_context(|| format!("cannot write {}", file.display()))
}

impl Panel {
    fn draw(&self, area: &DrawingArea<SVGBackend<'_>, Shift>) -> Result<()> {
        let end = 1.04 * self.points().map(|point| point.x).fold(0.0, f64::max);
        let mut chart = ChartBuilder::on(area)
            .caption(&self.title, (FONT, 18))
            .margin(10)
            .x_label_area_size(40)
            .y_label_area_size(45)
            .build_cartesian_2d(0.0..end, self.y_range())?;
        chart
            .configure_mesh()
            .max_light_lines(0)
            .bold_line_style(BLACK.mix(0.1))
            .x_labels(7)
            .y_labels(8)
            .x_label_formatter(&|x| rounded(*x).to_string())
            .y_label_formatter(&|y| rounded(*y).to_string())
            .label_style((FONT, 15))
            .x_desc(self.x_label)
            .y_desc(self.y_label)
            .draw()?;
        for &(name, y) in &self.levels {
            chart.draw_series(DashedLineSeries::new([(0.0, y), (end, y)], 5, 4, GREY.into()))?;
            // Curves rise from these levels, so the space below them is free.
            let label = Text::new(name, (6, 5), (FONT, 15).into_font().color(&GREY));
            chart.draw_series([EmptyElement::at((0.0, y)) + label])?;
        }
        for (curve, colour) in self.curves.iter().zip(COLOURS.into_iter().cycle()) {
            let stroke = colour.stroke_width(2);
            let line = LineSeries::new(curve.points.iter().map(|point| (point.x, point.y)), stroke);
            chart
                .draw_series(line)?
                .label(&curve.name)
                .legend(move |(x, y)| PathElement::new([(x, y), (x + 18, y)], stroke));
            if curve.points.len() > MAX_MARKED {
                continue;
            }
            chart.draw_series(curve.points.iter().map(|&Point { x, y, error }| {
                ErrorBar::new_vertical(x, y - error, y, y + error, colour.filled(), 6)
            }))?;
        }
        let mut legend = chart.configure_series_labels();
        legend.position(self.free_corner(end));
        legend.margin(2).label_font((FONT, 15));
        Ok(legend.background_style(WHITE.mix(0.9)).draw()?)
    }

    /// Returns a corner through which no curve runs, if it finds one.
    fn free_corner(&self, x_end: f64) -> SeriesLabelPosition {
        let Range { start, end } = self.y_range();
        let is_covered = |point: &Point| point.x > x_end / 2.0 && point.y < start + (end - start) / 3.0;
        let mut early = self.points().filter(|point| point.x < x_end / 4.0).peekable();
        let starts_high = early.peek().is_some() && early.all(|point| point.y > start.midpoint(end));

        if starts_high {
            SeriesLabelPosition::LowerLeft
        } else if self.points().any(is_covered) {
            SeriesLabelPosition::UpperLeft
        } else {
            SeriesLabelPosition::LowerRight
        }
    }

    fn points(&self) -> impl Iterator<Item = &Point> {
        self.curves.iter().flat_map(|curve| &curve.points)
    }

    /// Leaves room below for the legend.
    fn y_range(&self) -> Range<f64> {
        let ends = self
            .points()
            .flat_map(|point| [point.y - point.error, point.y + point.error]);
        let all: Vec<f64> = ends.chain(self.levels.iter().map(|level| level.1)).collect();
        let least = all.iter().copied().fold(f64::MAX, f64::min);
        let most = all.iter().copied().fold(f64::MIN, f64::max);
        let room = (most - least).max(1.0) / 10.0;
        least - 2.0 * room..most + room
    }
}

//! The losses of the run as a chart of block characters.

use itertools::Itertools;
use m2t_common::Step;
use m2t_run_files::MetricsLine;
use m2t_run_files::series::Series;

const BLOCKS: [char; 9] = [' ', '▁', '▂', '▃', '▄', '▅', '▆', '▇', '█'];

#[derive(Default)]
pub(super) struct LossChart(Series);

impl LossChart {
    /// Drops later steps, which a return to a checkpoint has undone.
    pub(super) fn add(&mut self, step: u64, loss: Option<f64>) {
        self.0.truncate_after(Step(step.saturating_sub(1)));
        self.0.add(&MetricsLine {
            step,
            loss,
            ..MetricsLine::default()
        });
    }

    /// Returns rows of a label of 14 columns and `width` bars, or none before two different losses.
    pub(super) fn draw(&self, width: usize, height: usize) -> Vec<String> {
        let bars = self.bars(width as u64);
        let range = bars.iter().filter(|loss| loss.is_finite()).minmax().into_option();
        let Some((low, high)) = range.filter(|(low, high)| low < high) else {
            return Vec::new();
        };

        let eighths = |loss: &f32| (1.0 + (loss - low) / (high - low) * (8 * height - 1) as f32) as usize;
        let row = |row: usize| {
            let label = match row {
                0 => format!("{low:.3}"),
                _ if row + 1 == height => format!("loss {high:.3}"),
                _ => String::new(),
            };
            let block = |loss| BLOCKS[eighths(loss).saturating_sub(8 * row).min(8)];
            format!("{label:>13} {}", bars.iter().map(block).join(""))
        };
        (0..height).rev().map(row).collect()
    }

    /// Returns the mean losses of `n` equal parts of the steps so far.
    fn bars(&self, n: u64) -> Vec<f32> {
        let columns = self.0.columns(Step(0));
        let Some(last) = columns.last.last() else {
            return Vec::new();
        };

        let bucket = |bar: u64| columns.last.partition_point(|step| step * n < bar * last);
        let mean = |losses: &[f32]| losses.iter().sum::<f32>() / losses.len() as f32;
        (0..n)
            .map(|bar| mean(&columns.values["loss"][bucket(bar)..=bucket(bar + 1)]))
            .collect()
    }
}

//! The measures of a run over its steps, in bounded memory.

use std::collections::BTreeMap;

use m2t_common::Step;
use m2t_common::quality::{is_of_loss, is_shown};
use serde::Serialize;

use crate::MetricsLine;

/// Points that a curve has at most, whether of a measure or of the steps.
pub const MAX_BUCKETS: usize = 1024;

/// A curve for each measure, by name. Its JSON is for charts, and has the [shown](Self::shown) ones.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MeasureSeries(pub BTreeMap<String, MeasureCurve>);

/// Values at ascending steps. A long curve is thinned out, and keeps its first and last point.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct MeasureCurve {
    pub steps: Vec<u64>,
    pub values: Vec<f64>,
    /// Least distance between the steps of all points but the last.
    #[serde(skip)]
    spacing: u64,
}

impl Serialize for MeasureSeries {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.shown())
    }
}

impl MeasureSeries {
    pub fn shown(&self) -> impl Iterator<Item = (&String, &MeasureCurve)> {
        self.0.iter().filter(|(name, _)| is_shown(name))
    }

    /// Returns the last step whose features were measured.
    pub(crate) fn last_measured(&self) -> Option<u64> {
        let of_features = self.0.iter().filter(|(name, _)| !is_of_loss(name));
        of_features
            .filter_map(|(_, curve)| curve.steps.last())
            .max()
            .copied()
    }

    /// Adds a step, which must be later than all before.
    pub fn add(&mut self, line: &MetricsLine) {
        for (step, measures) in [(0, &line.initial_measures), (line.step, &line.measures)] {
            for (name, value) in measures {
                self.0.entry(name.clone()).or_default().push(step, *value);
            }
        }
    }

    /// Removes the steps after `after`. The measures of step 0 belong to the line of step 1.
    pub fn truncate_after(&mut self, after: Step) {
        for curve in self.0.values_mut() {
            let n_kept = curve.steps.partition_point(|&step| step.max(1) <= after.0);
            curve.steps.truncate(n_kept);
            curve.values.truncate(n_kept);
        }
        self.0.retain(|_, curve| !curve.steps.is_empty());
    }
}

impl MeasureCurve {
    fn push(&mut self, step: u64, value: f64) {
        // The last point gives way to the new one if it lies too close to the one before it.
        if let [.., before, last] = self.steps[..]
            && last.saturating_sub(before) < self.spacing
        {
            self.steps.pop();
            self.values.pop();
        }

        if self.steps.len() == MAX_BUCKETS {
            self.steps = self.steps.iter().copied().step_by(2).collect();
            self.values = self.values.iter().copied().step_by(2).collect();
            self.spacing = step / self.steps.len() as u64;
        }

        self.steps.push(step);
        self.values.push(value);
    }
}

#[cfg(test)]
mod tests {
    use m2t_common::quality::Measures;

    use super::*;

    fn filled(n_steps: u64) -> MeasureSeries {
        let measures = |value| Measures::from([("any_name".to_owned(), value)]);
        let mut series = MeasureSeries::default();
        for step in 1..=n_steps {
            series.add(&MetricsLine {
                step,
                measures: measures(step as f64),
                initial_measures: if step == 1 {
                    measures(-1.0)
                } else {
                    Measures::new()
                },
                ..MetricsLine::default()
            });
        }
        series
    }

    #[test]
    fn a_long_curve_is_thinned_evenly_and_keeps_both_ends() {
        let series = filled(100_000);
        let MeasureCurve { steps, values, .. } = &series.0["any_name"];
        assert!((MAX_BUCKETS / 2..=MAX_BUCKETS).contains(&steps.len()));
        assert_eq!((steps[0], values[0]), (0, -1.0));
        assert_eq!(values.last(), Some(&100_000.0));
        assert!(steps.windows(2).all(|pair| pair[1] - pair[0] < 400), "{steps:?}");
    }

    #[test]
    fn steps_that_are_repeated_are_forgotten() {
        let mut series = filled(5);
        series.truncate_after(Step(2));
        assert_eq!(series.0["any_name"].steps, [0, 1, 2]);
        series.truncate_after(Step(0));
        assert_eq!(series, MeasureSeries::default());
    }
}

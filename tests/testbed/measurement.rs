//! The result of a benchmark, as a line of JSON. `cargo xtask bench --help` explains the fields.

use std::fmt;

use serde_json::{Value, json};

#[derive(Clone, Debug)]
pub struct Measurement {
    fields: Value,
    median: f64,
}

impl Measurement {
    /// In the unit "s" less is better, in all others more.
    pub fn new(bench: &str, case: &str, unit: &str, values: &[f64]) -> Self {
        let median = median(values);
        let mut fields = json!({
            "bench": bench,
            "case": case,
            "median": rounded(median),
            "unit": unit,
            "runs": values.len(),
            "machine": format!("{} cores, {}", n_cores(), processor("model name")),
        });
        if unit == "s" {
            fields["seconds"] = values.iter().copied().map(rounded).collect();
        }
        Self { fields, median }
    }

    /// Adds or replaces a field, unless the value is null.
    #[must_use]
    pub fn with(mut self, key: &str, value: impl Into<Value>) -> Self {
        match value.into() {
            Value::Null => {}
            value => self.fields[key] = value,
        }
        self
    }

    /// Adds a baseline, if it has values. The ratio is above 1 if m2t is better.
    #[must_use]
    pub fn against(self, baseline: &str, values: &[f64]) -> Self {
        if values.is_empty() {
            return self;
        }
        let (ours, theirs) = (self.median, median(values));
        let ratio = if self.fields["unit"] == "s" {
            theirs / ours
        } else {
            ours / theirs
        };
        self.with("baseline", baseline)
            .with("baseline_median", rounded(theirs))
            .with("baseline_runs", values.len())
            .with("ratio", rounded(ratio))
    }
}

impl fmt::Display for Measurement {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.fields.fmt(f)
    }
}

/// The mean of independent runs.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Mean {
    pub value: f64,
    /// `None` for a single run.
    pub standard_error: Option<f64>,
}

impl Mean {
    /// There must be at least one value.
    pub fn of(values: &[f64]) -> Self {
        let n = values.len() as f64;
        let value = values.iter().sum::<f64>() / n;
        let squares: f64 = values.iter().map(|one| (one - value).powi(2)).sum();
        let standard_error = (values.len() > 1).then(|| (squares / (n - 1.0) / n).sqrt());
        Self {
            value,
            standard_error,
        }
    }
}

/// Returns when a curve of seconds and values first reaches `level`, with straight lines between its points.
pub fn time_to_reach(curve: &[(f64, f64)], level: f64) -> Option<f64> {
    let index = curve.iter().position(|&(_, value)| value >= level)?;
    let (end, above) = curve[index];
    let Some(&(start, below)) = curve[..index].last() else {
        return Some(end);
    };
    Some(start + (end - start) * (level - below) / (above - below))
}

/// There must be at least one value.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    f64::midpoint(sorted[(sorted.len() - 1) / 2], sorted[sorted.len() / 2])
}

pub fn rounded(value: f64) -> f64 {
    (value * 1000.0).round() / 1000.0
}

pub fn n_cores() -> usize {
    std::thread::available_parallelism().map_or(1, usize::from)
}

/// Returns a field of `/proc/cpuinfo`.
pub fn processor(field: &str) -> String {
    let facts = std::fs::read_to_string("/proc/cpuinfo").unwrap_or_default();
    let found = facts
        .lines()
        .find_map(|line| line.strip_prefix(field)?.split_once(':'));
    found.map_or("unknown", |(_, value)| value.trim()).to_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_has_the_documented_keys() {
        let line = Measurement::new("recovery", "daemon", "s", &[2.0, 4.0, 3.0001]);
        let line = line.with("steps_lost", 3).with("absent", None::<u64>);
        let mut fields = line.against("torchrun", &[]).fields;
        assert!(fields["machine"].take().as_str().unwrap().contains("cores"));
        let expected = json!({
            "bench": "recovery", "case": "daemon", "unit": "s", "median": 3.0, "runs": 3,
            "seconds": [2.0, 4.0, 3.0], "steps_lost": 3, "machine": null,
        });
        assert_eq!(fields, expected);
    }

    #[test]
    fn a_ratio_above_one_says_that_we_are_better() {
        for (unit, ours, ratio) in [("s", 2.0, 22.5), ("images/s", 90.0, 2.0)] {
            let line = Measurement::new("b", "c", unit, &[ours]).against("torchrun", &[40.0, 50.0]);
            assert_eq!(line.fields["baseline"], "torchrun");
            assert_eq!(line.fields["baseline_median"], 45.0);
            assert_eq!(line.fields["ratio"], ratio);
        }
    }

    #[test]
    fn a_mean_has_an_error_from_two_runs_on() {
        let mean = Mean::of(&[1.0, 5.0]);
        assert_eq!((mean.value, mean.standard_error), (3.0, Some(2.0)));
        assert_eq!(Mean::of(&[7.0]).standard_error, None);
    }

    #[test]
    fn a_level_is_reached_between_two_points_and_never_before_the_first() {
        let curve = [(10.0, 30.0), (20.0, 40.0), (30.0, 35.0), (40.0, 50.0)];
        for (level, seconds) in [
            (20.0, Some(10.0)),
            (38.0, Some(18.0)),
            (44.0, Some(36.0)),
            (51.0, None),
        ] {
            assert_eq!(time_to_reach(&curve, level), seconds, "{level}");
        }
    }

    #[test]
    fn the_median_of_an_even_number_lies_between() {
        assert_eq!(median(&[4.0, 1.0, 3.0, 2.0]), 2.5);
        assert_eq!(median(&[9.0]), 9.0);
    }
}

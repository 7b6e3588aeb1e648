//! Metrics of a run's steps in at most [`MAX_BUCKETS`] buckets: fine at first, coarser as the run grows.
//!
//! A bucket covers `stride` steps. When there are too many, the stride doubles and neighbours are merged. A
//! million steps thus fit into 1024 buckets, and a spike stays visible as a bucket's extreme.

use std::collections::BTreeMap;

use m2t_common::Step;
use serde::Serialize;

use crate::measure_series::MAX_BUCKETS;
use crate::{MeasureSeries, MetricsLine};
use Summary::{Last, MeanAndExtremes};

/// What a bucket shows of its steps.
enum Summary {
    MeanAndExtremes,
    /// For schedules.
    Last,
}

type Quantity = (&'static str, Summary, fn(&MetricsLine) -> Option<f64>);

const QUANTITIES: [Quantity; 7] = [
    ("loss", MeanAndExtremes, |line| line.loss),
    ("gradient_norm", MeanAndExtremes, |line| line.gradient_norm),
    ("images_per_second", MeanAndExtremes, |line| {
        line.images_per_second
    }),
    ("data_wait", MeanAndExtremes, |line| line.data_wait),
    ("learning_rate", Last, |line| line.learning_rate),
    ("parameter_momentum", Last, |line| line.parameter_momentum),
    ("statistics_momentum", Last, |line| line.statistics_momentum),
];

/// The finite values of one quantity in one bucket. Without any, extremes and `last` are NaN.
#[derive(Clone, Copy, Debug)]
struct Values {
    n: f64,
    sum: f64,
    lowest: f64,
    highest: f64,
    last: f64,
}

impl Values {
    fn of(value: Option<f64>) -> Self {
        let finite = value.filter(|x| x.is_finite());
        let last = finite.unwrap_or(f64::NAN);
        Self {
            n: if finite.is_some() { 1.0 } else { 0.0 },
            sum: finite.unwrap_or(0.0),
            lowest: last,
            highest: last,
            last,
        }
    }
}

#[derive(Clone, Copy, Debug)]
struct SeriesBucket {
    first: u64,
    last: u64,
    values: [Values; QUANTITIES.len()],
}

impl SeriesBucket {
    fn of(line: &MetricsLine) -> Self {
        Self {
            first: line.step,
            last: line.step,
            values: QUANTITIES.map(|(_, _, of)| Values::of(of(line))),
        }
    }

    /// Merges the bucket that follows if both lie in the same stride, and returns whether they do.
    fn join(&mut self, next: &Self, level: u32) -> bool {
        // Steps count from 1.
        if self.first.saturating_sub(1) >> level != next.first.saturating_sub(1) >> level {
            return false;
        }

        self.last = next.last;
        for (values, next) in self.values.iter_mut().zip(next.values) {
            values.n += next.n;
            values.sum += next.sum;
            values.lowest = values.lowest.min(next.lowest);
            values.highest = values.highest.max(next.highest);
            values.last = next.last;
        }
        true
    }
}

#[derive(Debug, Default)]
pub struct Series {
    /// How often the stride has doubled.
    level: u32,
    buckets: Vec<SeriesBucket>,
    pub measures: MeasureSeries,
}

/// One column per quantity, one row per bucket, oldest first. Values are means unless named otherwise.
#[derive(Debug, Default, PartialEq, Serialize)]
pub struct SeriesColumns {
    /// Steps per bucket. When it changes, clients must request the whole series again.
    pub stride: u64,
    first: Vec<u64>,
    pub last: Vec<u64>,
    /// Whole, whatever step the columns begin at.
    pub measures: MeasureSeries,
    /// By the names in `metrics.jsonl`. Measured quantities also have `lowest_NAME` and `highest_NAME`.
    #[serde(flatten)]
    pub values: BTreeMap<String, Vec<f32>>,
}

impl Series {
    /// Adds a step, which must be later than all before.
    pub fn add(&mut self, line: &MetricsLine) {
        self.measures.add(line);

        let next = SeriesBucket::of(line);
        let last = self.buckets.last_mut();
        if !last.is_some_and(|last| last.join(&next, self.level)) {
            self.buckets.push(next);
        }

        while self.buckets.len() > MAX_BUCKETS {
            self.level += 1;
            self.buckets.dedup_by(|next, kept| kept.join(next, self.level));
        }
    }

    /// Removes the steps after `after`. A bucket that is cut keeps its means, and repeated steps add to them.
    pub fn truncate_after(&mut self, after: Step) {
        self.measures.truncate_after(after);
        self.buckets.retain(|bucket| bucket.first <= after.0);
        if let Some(last) = self.buckets.last_mut() {
            last.last = last.last.min(after.0);
        }
    }

    pub fn columns(&self, from: Step) -> SeriesColumns {
        let buckets = &self.buckets[self.buckets.partition_point(|bucket| bucket.last <= from.0)..];

        let mut values = BTreeMap::new();
        for (i, (name, summary, _)) in QUANTITIES.iter().enumerate() {
            let mut column = |prefix, of: fn(Values) -> f64| {
                let column = buckets.iter().map(|bucket| of(bucket.values[i]) as f32);
                values.insert(format!("{prefix}{name}"), column.collect());
            };
            match summary {
                Last => column("", |values| values.last),
                MeanAndExtremes => {
                    column("", |values| values.sum / values.n);
                    column("lowest_", |values| values.lowest);
                    column("highest_", |values| values.highest);
                }
            }
        }

        let (first, last) = buckets.iter().map(|bucket| (bucket.first, bucket.last)).unzip();
        SeriesColumns {
            stride: 1 << self.level,
            first,
            last,
            measures: self.measures.clone(),
            values,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn point(step: u64) -> MetricsLine {
        MetricsLine {
            step,
            loss: Some(step as f64),
            images_per_second: Some(8.0),
            data_wait: Some(0.25),
            ..MetricsLine::default()
        }
    }

    fn filled(n_steps: u64) -> Series {
        let mut series = Series::default();
        for step in 1..=n_steps {
            series.add(&point(step));
        }
        series
    }

    #[test]
    fn a_million_steps_are_few_buckets_that_miss_none() {
        let columns = filled(1_000_000).columns(Step(0));
        assert_eq!(columns.stride, 1024);
        assert_eq!(columns.first.len(), 977);
        assert_eq!((columns.first[0], columns.last[0]), (1, 1024));
        assert_eq!(columns.last.last(), Some(&1_000_000));
        for (last, first) in columns.last.iter().zip(&columns.first[1..]) {
            assert_eq!(last + 1, *first);
        }
        assert_eq!(
            (
                columns.values["lowest_loss"][1],
                columns.values["loss"][1],
                columns.values["highest_loss"][1]
            ),
            (1025.0, 1536.5, 2048.0)
        );
        assert_eq!(
            (
                columns.values["data_wait"][3],
                columns.values["images_per_second"][3]
            ),
            (0.25, 8.0)
        );
    }

    #[test]
    fn only_what_is_new_is_given_and_the_growing_bucket_again() {
        let series = filled(3000);
        let columns = series.columns(Step(2999));
        assert_eq!(
            (columns.stride, columns.first, columns.last),
            (4, vec![2997], vec![3000])
        );
        assert_eq!(series.columns(Step(3000)).first, Vec::<u64>::new());
    }

    #[test]
    fn what_is_cut_back_is_gone_and_comes_again() {
        let mut series = filled(10);
        series.truncate_after(Step(4));
        assert_eq!(series.columns(Step(0)).last, [1, 2, 3, 4]);
        series.add(&point(5));
        assert_eq!(series.columns(Step(3)).values["loss"], [4.0, 5.0]);
        let mut coarse = filled(3000);
        coarse.truncate_after(Step(2));
        coarse.add(&point(3));
        let columns = coarse.columns(Step(0));
        assert_eq!((columns.first, columns.last), (vec![1], vec![3]));
        series.truncate_after(Step(0));
        assert_eq!(series.columns(Step(0)).first, Vec::<u64>::new());
    }

    #[test]
    fn a_loss_that_is_no_number_is_a_gap() {
        let mut series = Series::default();
        series.add(&MetricsLine {
            loss: Some(f64::NAN),
            ..point(1)
        });
        let json = serde_json::to_value(series.columns(Step(0))).unwrap();
        assert_eq!(json["loss"], serde_json::json!([null]));
        // In a wider bucket it hides no other loss.
        (2..2000).for_each(|step| series.add(&point(step)));
        assert_eq!(series.columns(Step(0)).values["loss"][0], 2.0);
    }
}

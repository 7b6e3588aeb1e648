//! How a step changes the running statistics of BatchNorm layers: over the images of all slices
//! (`teacher_statistics = "global"`), or for each rank over its own (`"local"`).
//!
//! For the former, every slice turns its change into numbers, and their sums over all slices determine the new
//! statistics. Moments become Σ(x−c) and Σ(x−c)² for each view and channel, where c is the mean before the
//! step: a plain Σx² would cancel. Each kind of value of each layer is a segment with its own scale, so that
//! large layers cost small ones no digits. All layers are computed together, on the device and in float64.

use m2t_common::Slice;
use m2t_common::network::layout::LayoutPrefix;
use m2t_encoder::model::norm::{BatchMoments, Statistics};
use m2t_encoder::state::{RunningStatistics, StatisticsSet};
use m2t_torch::stream::constant;
use tch::{Kind, Tensor};

use super::scaled;
use crate::training::reduction::statistics::Segmented;

/// The changes that a slice's images make.
#[derive(Debug)]
pub struct StatisticsChanges {
    pub student: StatisticsChange,
    pub teacher: StatisticsChange,
}

/// The change of a network's statistics. All slices make changes of the same kind.
#[derive(Debug)]
pub enum StatisticsChange {
    /// Replaces them by these, or by the mean over all slices, weighted by their images.
    Replace(Statistics),
    /// Blends them with the mean moments of the views, where α is `weight`. For two: μ ← α·(m₁+m₂)/2 + (1−α)·μ and
    /// σ² ← α·(v₁+v₂)/2 + (1−α)·σ². The variance v is unbiased, times n/(n−1), as published.
    Blend { views: Vec<BatchMoments>, weight: f64 },
}

type Sums = std::vec::IntoIter<Tensor>;

impl StatisticsChanges {
    pub fn of(student: Statistics, teacher: StatisticsChange) -> Self {
        let student = StatisticsChange::Replace(student);
        Self { student, teacher }
    }

    /// Gives the student's new statistics also to a teacher that makes no forward pass.
    pub fn of_student(running: Statistics, teacher: LayoutPrefix) -> Self {
        let teacher = StatisticsChange::Replace(running.first(teacher));
        Self::of(running, teacher)
    }

    /// Returns the numbers to sum over all slices; none if every rank keeps its own statistics.
    pub fn numbers(&self, before: &RunningStatistics, slice: Slice) -> Vec<Segmented> {
        match before {
            RunningStatistics::Shared(before) => {
                let mut numbers = self.teacher.numbers(&before.teacher, slice);
                numbers.extend(self.student.numbers(&before.student, slice));
                numbers
            }
            RunningStatistics::PerRank(_) => Vec::new(),
        }
    }
}

/// Commits the changes of this device's slices. `sums` are those of [`StatisticsChanges::numbers`] over all
/// slices. The first `n_fixed` channels keep their statistics to the bit, whatever the changes say.
pub fn commit(
    statistics: &mut RunningStatistics,
    changes: Vec<(Slice, StatisticsChanges)>,
    sums: Vec<Tensor>,
    world: u32,
    n_fixed: i64,
) {
    match statistics {
        RunningStatistics::Shared(shared) => {
            let mut sums = sums.into_iter();
            let world = f64::from(world);
            let (slice, kind) = changes.first().expect("a device hosts at least one slice");
            change_all_but(n_fixed, shared, |shared| {
                kind.teacher
                    .commit_sums(&mut shared.teacher, &mut sums, *slice, world);
                kind.student
                    .commit_sums(&mut shared.student, &mut sums, *slice, world);
            });
        }
        RunningStatistics::PerRank(by_rank) => {
            for (slice, changes) in changes {
                let own = by_rank
                    .get_mut(&slice.first_rank())
                    .expect("a device has the statistics of its own ranks");
                change_all_but(n_fixed, own, |own| {
                    changes.teacher.commit(&mut own.teacher);
                    changes.student.commit(&mut own.student);
                });
            }
        }
    }
}

/// Calls `change`, and restores the first `n_fixed` channels.
fn change_all_but(n_fixed: i64, statistics: &mut StatisticsSet, change: impl FnOnce(&mut StatisticsSet)) {
    if n_fixed == 0 {
        return change(statistics);
    }

    let student = statistics.student.map(Tensor::copy);
    let teacher = statistics.teacher.map(Tensor::copy);
    change(statistics);
    statistics.student.copy_first(n_fixed, &student);
    statistics.teacher.copy_first(n_fixed, &teacher);
}

impl StatisticsChange {
    /// Returns its means and variances, `[ΣC]` each, sharing memory.
    pub fn vectors(&self) -> Vec<Tensor> {
        let all = match self {
            Self::Replace(running) => vec![running],
            Self::Blend { views, .. } => views.iter().map(|view| &view.batch).collect(),
        };
        let vectors = all
            .into_iter()
            .flat_map(|statistics| [&statistics.mean, &statistics.var]);
        vectors.map(Tensor::shallow_clone).collect()
    }

    fn numbers(&self, before: &Statistics, slice: Slice) -> Vec<Segmented> {
        let vectors = match self {
            Self::Replace(running) => {
                vec![[&running.mean, &running.var].map(|x| scaled(&x.to_kind(Kind::Double), slice.weight()))]
            }
            Self::Blend { views, .. } => views
                .iter()
                .map(|view| view_numbers(view, &before.mean))
                .collect(),
        };

        let segmented = |values| Segmented {
            values,
            lengths: before.widths(),
        };
        vectors.into_iter().flatten().map(segmented).collect()
    }

    fn commit_sums(&self, statistics: &mut Statistics, sums: &mut Sums, slice: Slice, world: f64) {
        match self {
            Self::Replace(_) => {
                statistics.mean.copy_(&(next(sums) / world));
                statistics.var.copy_(&(next(sums) / world));
            }
            Self::Blend { views, weight } => {
                let pooled = |view| pooled(sums, &(counts(view, slice.weight()) * world), statistics);
                let views = Vec::from_iter(views.iter().map(pooled));
                blend(statistics, &views, *weight);
                // The sums of a constant channel may cancel to less than zero.
                let _ = statistics.var.clamp_min_(0.0);
            }
        }
    }

    fn commit(self, statistics: &mut Statistics) {
        match self {
            Self::Replace(running) => *statistics = running,
            // Pooling over one rank is the same mathematics, but would round differently.
            Self::Blend { views, weight } => {
                blend(statistics, &Vec::from_iter(views.iter().map(own_moments)), weight);
            }
        }
    }
}

/// Returns the number of values of each channel, `[ΣC]`, divided by `weight`. With a slice's weight, that is the number
/// in a rank, which all devices must have to the bit.
fn counts(view: &BatchMoments, weight: f64) -> Tensor {
    let like = &view.batch.mean;
    let counts: Vec<f64> = view
        .counts
        .iter()
        .map(|&count| (count as f64 / weight).round())
        .collect();
    let widths = constant(&view.batch.widths(), like.device());
    constant(&counts, like.device()).repeat_interleave_self_tensor(&widths, 0, like.size()[0])
}

fn view_numbers(view: &BatchMoments, around: &Tensor) -> [Tensor; 2] {
    let n = counts(view, 1.0);
    let offset = view.batch.mean.to_kind(Kind::Double) - around;
    [&n * &offset, n * (&view.batch.var + &offset * &offset)]
}

/// Returns a view's moments over all slices, by the law of total variance around c.
fn pooled(sums: &mut Sums, n: &Tensor, before: &Statistics) -> Statistics {
    let first = next(sums);
    let second = next(sums);
    let freedom = n - 1.0;
    let unbiased = (second - &first * &first / n) / &freedom;
    before.with_values(&before.mean + first / n, unbiased * n / freedom)
}

/// Returns what [`pooled`] does, for a single rank. As there, the variance is corrected twice.
fn own_moments(view: &BatchMoments) -> Statistics {
    let mean = view.batch.mean.to_kind(Kind::Double);
    let var = view.batch.var.to_kind(Kind::Double);
    let n = counts(view, 1.0);
    let bessel_correction = &n / (&n - 1.0);
    view.batch.with_values(mean, var * bessel_correction.square())
}

fn blend(statistics: &mut Statistics, views: &[Statistics], weight: f64) {
    let blend = |old: &mut Tensor, of: fn(&Statistics) -> &Tensor| {
        let sum = views[2..]
            .iter()
            .fold(of(&views[0]) + of(&views[1]), |sum, view| sum + of(view));
        old.copy_(&(sum * (weight / views.len() as f64) + old.to_kind(Kind::Double) * (1.0 - weight)));
    };
    blend(&mut statistics.mean, |view| &view.mean);
    blend(&mut statistics.var, |view| &view.var);
}

fn next(sums: &mut Sums) -> Tensor {
    sums.next().expect("the sums have the vectors of the changes")
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve::{RecipeSource, resolve};
    use m2t_weights::state_spec::StateSpec;

    use super::*;

    #[test]
    fn sums_that_cancel_leave_no_negative_variance() {
        let recipe = resolve(RecipeSource::Preset("demo"), &[], None).unwrap();
        let spec = StateSpec::of(&recipe, None).unwrap();
        let mut statistics = Statistics::new(&spec.layout, spec.layout.prefix(), tch::kind::DOUBLE_CPU);
        let view = || BatchMoments {
            batch: statistics.map(Tensor::zeros_like),
            counts: vec![4; statistics.widths().len()],
        };
        let change = StatisticsChange::Blend {
            views: vec![view(), view()],
            weight: 1.0,
        };

        // Four values of 1, whose sum of squares was rounded down.
        let sums = [4.0, 4.0 - 1e-15, 4.0, 4.0 - 1e-15].map(|sum| statistics.mean.full_like(sum));
        change.commit_sums(
            &mut statistics,
            &mut Vec::from(sums).into_iter(),
            Slice::new(0..4, 4),
            1.0,
        );
        assert!(statistics.var.min().double_value(&[]) >= 0.0);
    }
}

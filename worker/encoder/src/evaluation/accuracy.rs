//! Counts correct classifications of held-out images, class by class.

use std::ops::AddAssign;

use m2t_common::quality::evaluation::{AccuracyContext, Outcomes};
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Kind, Tensor};

use super::duplicates::Copies;
use crate::model::to_vec;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Accuracy {
    /// By class.
    classes: Vec<Counts>,
    /// Whether each image that this device counted was right, in the order of counting.
    hits: Vec<bool>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Counts {
    pub n_images: u64,
    pub n_correct: u64,
    /// Images whose class is among the five most likely.
    pub n_correct5: u64,
}

impl Accuracy {
    pub fn none(n_classes: u32) -> Self {
        let classes = vec![Counts::default(); n_classes as usize];
        Self {
            classes,
            hits: Vec::new(),
        }
    }

    /// Counts an image. `ranked` has its classes, the most likely first.
    pub fn count(&mut self, ranked: &[u32], label: u32) {
        self.count_place(ranked.iter().position(|class| *class == label), label);
    }

    fn count_place(&mut self, place: Option<usize>, label: u32) {
        self.hits.push(place == Some(0));
        self.classes[label as usize] += Counts {
            n_images: 1,
            n_correct: u64::from(place == Some(0)),
            n_correct5: u64::from(place.is_some_and(|place| place < 5)),
        };
    }

    /// Counts images by their `scores` [n, classes]. Among equal scores, the lower class ranks first.
    pub fn add(&mut self, scores: &Tensor, labels: &[u32]) {
        let scores =
            scores
                .to_device(tch::Device::Cpu)
                .nan_to_num(f64::INFINITY, f64::INFINITY, f64::NEG_INFINITY);
        let own_classes = crate::model::labels(labels).unsqueeze(1);
        let own = scores.gather(1, &own_classes, false);
        let is_lower = Tensor::arange(scores.size()[1], tch::kind::INT64_CPU).lt_tensor(&own_classes);
        let is_before = scores
            .ge_tensor(&own)
            .where_self(&is_lower, &scores.gt_tensor(&own));

        let places = to_vec::<i64>(&is_before.sum_dim_intlist(1, false, Kind::Int64));
        for (place, label) in places.into_iter().zip(labels) {
            self.count_place(Some(place as usize), *label);
        }
    }

    /// Adds the counts of other images with the same classes.
    pub fn merge(&mut self, other: &Self) {
        for (own, other) in self.classes.iter_mut().zip(&other.classes) {
            *own += *other;
        }
        self.hits.extend(&other.hits);
    }

    pub fn hits(&self) -> &[bool] {
        &self.hits
    }

    /// Sums the counts of all devices.
    pub fn over(self, group: &dyn Collective) -> Result<Self, TorchError> {
        let numbers = |of: &Counts| [of.n_images, of.n_correct, of.n_correct5].map(u64::cast_signed);
        let own: Vec<i64> = self.classes.iter().flat_map(numbers).collect();
        let all = group.combine(&own, ReduceOp::Sum)?;

        let classes = all.chunks_exact(3).map(|sums| Counts {
            n_images: sums[0].cast_unsigned(),
            n_correct: sums[1].cast_unsigned(),
            n_correct5: sums[2].cast_unsigned(),
        });
        Ok(Self {
            classes: classes.collect(),
            hits: self.hits,
        })
    }

    /// Returns the counts over all classes.
    pub fn total(&self) -> Counts {
        let mut total = Counts::default();
        for class in &self.classes {
            total += *class;
        }
        total
    }

    /// Returns what is needed to judge the accuracy. Classes without a held-out image do not count.
    pub fn context(&self, outcomes: &Outcomes, copies: Copies) -> AccuracyContext {
        let total = self.total();
        let present: Vec<&Counts> = self.classes.iter().filter(|class| class.n_images > 0).collect();
        let sum: f64 = present.iter().map(|class| class.top1()).sum();
        let largest = present.iter().map(|class| class.n_images).max();

        AccuracyContext {
            standard_error: outcomes.standard_error(total.n_images).unwrap_or(0.0).min(1.0),
            // The sum of no numbers is −0.
            mean_class_top1: sum.abs() / present.len().max(1) as f64,
            largest_class_share: largest.unwrap_or(0) as f64 / total.n_images.max(1) as f64,
            n_also_trained: copies.n_also_trained.min(total.n_images),
            n_copies: copies.n_near,
            n_left_out: copies.n_left_out,
            n_in_several_classes: copies.n_in_several_classes,
            has_doubtful_classes: false,
        }
    }
}

impl Counts {
    pub fn top1(self) -> f64 {
        self.n_correct as f64 / self.n_images.max(1) as f64
    }

    pub fn top5(self) -> f64 {
        self.n_correct5 as f64 / self.n_images.max(1) as f64
    }
}

impl AddAssign for Counts {
    fn add_assign(&mut self, other: Self) {
        self.n_images += other.n_images;
        self.n_correct += other.n_correct;
        self.n_correct5 += other.n_correct5;
    }
}

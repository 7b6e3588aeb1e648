//! Where classifiers rank the classes of held-out images, and the accuracy that follows.
//!
//! An image's *place* is that of its own class in the ranking: 0 if it was classified correctly.

use itertools::Itertools;
use m2t_common::quality::evaluation::{AccuracyContext, Counts, EvaluationLine, Method, Outcomes};
use tch::{Kind, Tensor};

use super::grouping::Member;
use crate::model::to_vec;

/// The place of a class that got no vote. No accuracy tells later places apart.
pub const UNRANKED: usize = 5;

/// Returns the places of images with these `scores` [n, classes]. Among equal scores, the lower class ranks first.
pub fn places(scores: &Tensor, labels: &[u32]) -> Vec<usize> {
    let scores = scores.to_device(tch::Device::Cpu);
    let scores = scores.nan_to_num(f64::INFINITY, f64::INFINITY, f64::NEG_INFINITY);
    let own_classes = crate::model::labels(labels).unsqueeze(1);
    let own = scores.gather(1, &own_classes, false);
    let is_lower = Tensor::arange(scores.size()[1], tch::kind::INT64_CPU).lt_tensor(&own_classes);
    let is_before = scores
        .ge_tensor(&own)
        .where_self(&is_lower, &scores.gt_tensor(&own));

    let places = to_vec::<i64>(&is_before.sum_dim_intlist(1, false, Kind::Int64));
    places.into_iter().map(|place| place as usize).collect()
}

/// Returns the result of the images `members`, which got these `places`. `found` has what is known of their duplicates.
pub(super) fn result(
    method: Method,
    members: &[Member<'_>],
    places: &[usize],
    outcomes: Outcomes,
    found: AccuracyContext,
) -> EvaluationLine {
    let classes = members.iter().map(|member| member.class);
    let by_class = classes
        .zip(places.iter().copied())
        .into_group_map()
        .into_iter()
        .sorted();
    let by_class = Vec::from_iter(by_class.map(|(_, places)| Counts::of(&places)));
    let sum: f64 = by_class.iter().map(|class| class.top1()).sum();
    let largest = by_class.iter().map(|class| class.n_classified).max();

    let n_images = places.len() as u64;
    let context = AccuracyContext {
        standard_error: outcomes.standard_error(n_images).unwrap_or(0.0).min(1.0),
        // The sum of no numbers is −0.
        mean_class_top1: sum.abs() / by_class.len().max(1) as f64,
        largest_class_share: largest.unwrap_or(0) as f64 / n_images.max(1) as f64,
        n_also_trained: found.n_also_trained.min(n_images),
        ..found
    };
    EvaluationLine {
        context: Some(context),
        outcomes: Some(outcomes),
        ..EvaluationLine::new(method, Counts::of(places))
    }
}

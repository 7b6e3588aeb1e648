//! How good an encoder is: its accuracies, the measures that need no labels, and the verdict on both.

pub mod evaluation;
pub mod verdict;

use std::collections::BTreeMap;

use crate::Step;

// Named numbers that a step may carry beside its loss.
//
// Protocols, metrics, status, page, report, TensorBoard and Prometheus pass on whatever names they find. A new
// measure is one more entry in the map that the trainer reports.

/// Finite numbers by name. Names have up to 64 lower-case letters, digits and underscores.
pub type Measures = BTreeMap<String, f64>;
/// The measures of the features of each measured state, from step 0 on.
pub type MeasureLog = BTreeMap<Step, Measures>;

/// Root mean square distance of the teacher's unit-length features from their mean, 0 to 1. It equals √(1 − c), where c
/// is the mean cosine of all pairs.
pub const FEATURE_SPREAD: &str = "feature_spread";
/// RankMe (arXiv 2210.02885) of the teacher's features: the exponential of the entropy of their singular values,
/// divided by their sum. It lies between 1 and the number of features or images.
pub const EFFECTIVE_RANK: &str = "effective_rank";
/// The effective rank of a random encoder with the BatchNorm statistics that it is initialised with. Only step 0 has it, and
/// its other measures are then taken with statistics of the images.
pub const UNCALIBRATED_RANK: &str = "uncalibrated_rank";
/// The standard deviation, over the measured images, of their normalised pixels after scaling to 4 × 4. Only step 0 has it.
pub const IMAGE_SPREAD: &str = "image_spread";
/// The share of the images whose features are not finite. If there are any, it is the only measure of its step.
pub const NOT_FINITE: &str = "not_finite_features";
/// Of a distillation: the share of the frozen teacher's nearest neighbours that the encoder finds too, among images that it
/// does not train on. An image's neighbours are the nearest tenth of these images.
pub const TEACHER_NEIGHBOURS: &str = "teacher_neighbours";
/// The standard error of that share. At step 0, it is the largest of all sizes.
pub const TEACHER_NEIGHBOURS_ERROR: &str = "teacher_neighbours_error";

/// Names the same share of the untouched weights at another size than the run's. Only step 0 has it.
pub fn teacher_neighbours_at(pixels: u32) -> String {
    format!("{TEACHER_NEIGHBOURS}_at_{pixels}")
}

/// Begins the names of the parts of a loss: its terms, and its kinds of views. Every step has them.
pub const LOSS_PREFIX: &str = "loss_";

/// Whether `name` has the form that [`Measures`] promises.
pub fn is_name(name: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'_';
    (1..=64).contains(&name.len()) && name.bytes().all(is_allowed)
}

/// Whether a measure is a part of the loss, and so says nothing about the features.
pub fn is_of_loss(name: &str) -> bool {
    name.starts_with(LOSS_PREFIX)
}

/// Whether a measure has a course that is worth showing. The others only serve a verdict.
pub fn is_shown(name: &str) -> bool {
    let is_hidden =
        name.starts_with(TEACHER_NEIGHBOURS) || [UNCALIBRATED_RANK, IMAGE_SPREAD, NOT_FINITE].contains(&name);
    name == TEACHER_NEIGHBOURS || !is_hidden
}

/// Returns a measure for people: `feature spread 0.612`.
pub fn describe_measure(name: &str, value: f64) -> String {
    format!("{} {}", name.replace('_', " "), shown(value))
}

/// Returns a value with about three digits.
pub fn shown(value: f64) -> String {
    let decimals = if value.abs() < 10.0 { 3 } else { 1 };
    format!("{value:.decimals$}")
}

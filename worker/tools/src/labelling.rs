//! From a few labels to a classifier. Everything here works on features, whatever encoder made them.
//!
//! [`choice`] says which images to label. [`classifier`] fits one linear layer to the labels, alone or after `spreading`
//! them over the other images. [`expectation`] says how good that layer is, and which labels are doubtful.

pub mod choice;
pub mod classifier;
pub mod expectation;
mod spreading;
pub mod unseen;

use m2t_encoder::model::unit;
use tch::Tensor;

/// Choosing and spreading look at so many images at most, drawn at random. That bounds their time and memory, and a
/// class of one image in a hundred is still there a hundred times.
pub const N_CONSIDERED: u64 = 10_000;

/// Rows of a matrix of cosines or scores that are computed at a time.
const BLOCK: i64 = 512;

/// Labelled images.
#[derive(Debug)]
pub struct Examples {
    /// float32 [n, D], all finite.
    pub features: Tensor,
    pub classes: Vec<u32>,
    pub n_classes: u32,
}

/// Returns unit vectors whose cosines compare the images. What all images share is removed, since it would make all alike.
fn directions(features: &Tensor) -> Tensor {
    let directions = unit(features);
    unit(&(&directions - directions.mean_dim(0, true, None)))
}

/// Returns by how much the best of the `scores` [n, classes] exceeds the second, `[n]`.
fn margins(scores: &Tensor) -> Tensor {
    let (best, _) = scores.topk(2, 1, true, true);
    best.select(1, 0) - best.select(1, 1)
}

/// Returns the rows of a tensor at these places.
pub fn rows_at(all: &Tensor, places: &[usize]) -> Tensor {
    let places: Vec<i64> = places.iter().map(|place| *place as i64).collect();
    all.index_select(0, &Tensor::from_slice(&places))
}

#[cfg(test)]
mod tests;

//! Finds held-out images that are copies of training images, and so make an accuracy look better than it is.
//!
//! Images are compared by the pixels that the evaluation sees, so a copy counts whatever its name and format. A hash
//! finds equal images. Thumbnails find those that were saved again, resized, or taken a frame later.

use std::collections::BTreeSet;

use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Kind, Tensor};

use super::neighbours::{DeviceFeatures, NeighbourSearch};
use crate::embedding::{CHUNK, ChunkImages};
use crate::model::unit;

/// Thumbnails with this cosine show the same picture. Of the held-out images of CIFAR-10 and of photographs of clothing,
/// less than 0.5 % reach it; of pictures that moved by a sixty-fourth of their width, 93 %.
const NEAR: f64 = 0.95;
const THUMBNAIL: i64 = 16;
/// Numbers in a thumbnail.
const THUMBNAIL_WIDTH: i64 = 3 * THUMBNAIL * THUMBNAIL;
/// Thumbnails are summed as whole multiples of one over this, so that the sum does not depend on the placement.
const RESOLUTION: f64 = 4096.0;

/// Numbers of held-out images.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copies {
    /// Those that pretraining sees, too.
    pub n_also_trained: u64,
    /// Those with a near copy among the images on which the classifier is based.
    pub n_near: u64,
}

/// Hashes of the images that this device has read.
#[derive(Debug)]
pub struct Overlap {
    training: BTreeSet<i64>,
    /// By position; 0 for an image that another device has, or that cannot be decoded.
    held_out: Vec<i64>,
}

impl Overlap {
    pub fn new(n_held_out: u64) -> Self {
        Self {
            training: BTreeSet::new(),
            held_out: vec![0; n_held_out as usize],
        }
    }

    pub fn add_training(&mut self, images: &ChunkImages) {
        self.training.extend(images.hashes.iter().flatten());
    }

    pub fn add_held_out(&mut self, chunk: u64, images: &ChunkImages) {
        let places = &mut self.held_out[(chunk * CHUNK) as usize..];
        for (place, hash) in places.iter_mut().zip(&images.hashes) {
            *place = hash.unwrap_or(0);
        }
    }

    /// Counts the equal images over all devices. Every device of the group must call this.
    pub fn count(&self, group: &dyn Collective) -> Result<u64, TorchError> {
        let held_out = group.combine(&self.held_out, ReduceOp::Sum)?;
        let own: Vec<i64> = held_out
            .iter()
            .map(|hash| i64::from(self.training.contains(hash)))
            .collect();
        let found = group.combine(&own, ReduceOp::Max)?;
        Ok(found.iter().sum::<i64>().cast_unsigned())
    }
}

/// Returns the thumbnails [n, 768] of images [n, 3, H, W], each without its mean colour.
pub fn thumbnails(images: &Tensor) -> Tensor {
    let small = images.adaptive_avg_pool2d([THUMBNAIL, THUMBNAIL]);
    let colours = small.mean_dim([2, 3].as_slice(), true, Kind::Float);
    (small - colours).flatten(1, -1)
}

/// Subtracts the mean thumbnail of all devices, which is what all images share, such as a backdrop, and scales each to
/// unit length. Every device of the group must call this.
pub fn standardise(thumbnails: &mut [&mut Tensor], group: &dyn Collective) -> Result<(), TorchError> {
    // The last number counts the thumbnails.
    let mut sums = Tensor::zeros([THUMBNAIL_WIDTH + 1], tch::kind::INT64_CPU);
    for rows in thumbnails.iter() {
        let whole = (&**rows * RESOLUTION).round().to_kind(Kind::Int64);
        let counted = Tensor::cat(&[&whole, &whole.narrow(1, 0, 1).ones_like()], 1);
        sums += counted.sum_dim_intlist([0].as_slice(), false, Kind::Int64);
    }
    group.all_reduce_blocking(&mut sums, ReduceOp::Sum)?;
    let n_thumbnails = sums.int64_value(&[THUMBNAIL_WIDTH]).max(1) as f64;
    let mean = sums.narrow(0, 0, THUMBNAIL_WIDTH).to_kind(Kind::Double) / (RESOLUTION * n_thumbnails);
    let mean = mean.to_kind(Kind::Float);
    for rows in thumbnails {
        **rows = unit(&(&**rows - &mean));
    }
    Ok(())
}

/// Counts the held-out images with a near copy among the others. Every device of the group must call this.
pub fn count_near_copies(thumbnails: &DeviceFeatures, group: &dyn Collective) -> Result<u64, TorchError> {
    let mut n_own = 0i64;
    NeighbourSearch::new(thumbnails, 1, group).for_each(|nearest, _| {
        n_own += i64::from(nearest.first().is_some_and(|near| near.cosine >= NEAR));
    })?;
    Ok(group.combine(&[n_own], ReduceOp::Sum)?[0].cast_unsigned())
}

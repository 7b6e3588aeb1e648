//! Finds held-out images that are copies of training images, and so make an accuracy look better than it is.
//!
//! Images are compared by the pixels that the evaluation sees, so a copy counts whatever its name and format. A hash
//! finds equal images. Thumbnails find those that were saved again, resized, or taken a frame later.

use std::collections::HashSet;

use itertools::Itertools;
use m2t_data::loader::CenterCrop;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Kind, Tensor};

use super::neighbours::{ChunkFeatures, DeviceFeatures, NeighbourSearch, on_every_device};
use crate::embedding::{CHUNK, ChunkImages, ImageSet, Pass, PassError};
use crate::model::{to_vec, unit};

/// Thumbnails with this cosine show the same picture. Of the held-out images of CIFAR-10 and of photographs of clothing,
/// less than 0.5 % reach it; of pictures that moved by a sixty-fourth of their width, 93 %.
const NEAR: f64 = 0.95;
/// Thumbnails with this cosine come from one picture, which may have been resized or saved again.
const SAME: f64 = 0.985;
const THUMBNAIL: i64 = 16;
/// Numbers in a thumbnail.
const THUMBNAIL_WIDTH: i64 = 3 * THUMBNAIL * THUMBNAIL;
/// Thumbnails are summed as whole multiples of one over this, so that the sum does not depend on the placement.
const RESOLUTION: f64 = 4096.0;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Copies {
    /// Held-out images that pretraining sees, too.
    pub n_also_trained: u64,
    /// Held-out images with a near copy among the images on which the classifier is based.
    pub n_near: u64,
    pub n_in_several_classes: u64,
}

/// Hashes of the images with known classes, and of the held-out ones. An image that another device has, or that cannot be
/// decoded, has 0.
#[derive(Debug)]
pub struct Overlap<'a> {
    sets: [&'a ImageSet; 2],
    hashes: [Vec<i64>; 2],
}

impl<'a> Overlap<'a> {
    pub fn new(sets: [&'a ImageSet; 2]) -> Self {
        let hashes = sets.map(|set| vec![0; set.n_images() as usize]);
        Self { sets, hashes }
    }

    pub fn add(&mut self, set: usize, chunk: u64, images: &ChunkImages) {
        let places = &mut self.hashes[set][(chunk * CHUNK) as usize..];
        for (place, hash) in places.iter_mut().zip(&images.hashes) {
            *place = hash.unwrap_or(0);
        }
    }

    /// Counts the equal images over all devices. Every device of the group must call this.
    pub fn count(&self, group: &dyn Collective) -> Result<Copies, TorchError> {
        let all = group.combine(&self.hashes.concat(), ReduceOp::Sum)?;
        let (known, held_out) = all.split_at(self.hashes[0].len());
        let known: HashSet<&i64> = known.iter().filter(|hash| **hash != 0).collect();

        let classes = self
            .sets
            .iter()
            .flat_map(|set| set.index().entries())
            .map(|entry| entry.class);
        let labelled = all.iter().zip(classes).filter(|(hash, _)| **hash != 0).unique();

        Ok(Copies {
            n_also_trained: held_out.iter().filter(|hash| known.contains(hash)).count() as u64,
            n_near: 0,
            n_in_several_classes: labelled.map(|(hash, _)| hash).duplicates().count() as u64,
        })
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

/// Counts the images that are near copies of an earlier one, by their [`thumbnails`].
pub fn count_repeated(mut thumbnails: Tensor) -> Result<u64, TorchError> {
    standardise(&mut [&mut thumbnails], Pass::alone().group)?;

    let n = thumbnails.size()[0];
    let mut n_repeated = 0;
    for first in (0..n).step_by(CHUNK as usize) {
        let some = thumbnails.narrow(0, first, (n - first).min(CHUNK as i64));
        let is_near = some
            .matmul(&thumbnails.tr())
            .tril(first - 1)
            .ge(NEAR)
            .any_dim(1, false);
        n_repeated += is_near.sum(Kind::Int64).int64_value(&[]).cast_unsigned();
    }
    Ok(n_repeated)
}

/// Counts the held-out images with a near copy among the others. Every device of the group must call this.
pub fn count_near_copies(thumbnails: &DeviceFeatures, group: &dyn Collective) -> Result<u64, TorchError> {
    let mut n_own = 0i64;
    NeighbourSearch::new(thumbnails, 1, group).for_each(|nearest, _| {
        n_own += i64::from(nearest.first().is_some_and(|near| near.cosine >= NEAR));
    })?;
    Ok(group.combine(&[n_own], ReduceOp::Sum)?[0].cast_unsigned())
}

/// Counts the `labelled` images with a copy among the `trained` ones, of which no device holds more than a chunk. Every
/// device of the group must call this.
pub fn count_copied(
    labelled: &ImageSet,
    trained: &ImageSet,
    mut view: CenterCrop,
    pass: Pass<'_>,
) -> Result<u64, PassError> {
    view.pixels = 4 * THUMBNAIL as u32;

    let mut own = Vec::new();
    pass.for_each_chunk(&[labelled], view, |_, chunk, loaded| {
        own.push(ChunkFeatures::of(chunk, &loaded, thumbnails(&loaded.images)));
        Ok(())
    })?;
    let (wanted, decoded) = on_every_device(&own, labelled.n_images(), pass.group)?;
    if decoded.is_empty() {
        return Ok(0);
    }

    let mean = wanted.mean_dim(0, false, None);
    let wanted = unit(&(wanted - &mean));
    let mut is_copied = Tensor::zeros([decoded.len() as i64], tch::kind::INT64_CPU);
    pass.for_each_chunk(&[trained], view, |_, _, loaded| {
        let (rows, _) = loaded.labels.known(&thumbnails(&loaded.images));
        let is_same = wanted.matmul(&unit(&(rows - &mean)).tr()).ge(SAME);
        is_copied = is_copied.maximum(&is_same.any_dim(1, false).to_kind(Kind::Int64));
        crate::progress::made();
        Ok(())
    })?;

    let on_any = pass.group.combine(&to_vec::<i64>(&is_copied), ReduceOp::Max)?;
    Ok(on_any.iter().sum::<i64>().cast_unsigned())
}

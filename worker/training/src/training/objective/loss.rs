//! The losses of pretraining. They compare unit vectors [B, z], whose rows are the images of one slice.

use std::ops::Add;

use tch::{Kind, Tensor};

use super::scaled;

#[derive(Debug)]
pub struct ImageLosses {
    pub mean: Tensor,
    /// `[B]`, without a gradient. The records need it for a slice that is not a whole rank.
    pub by_image: Tensor,
}

impl ImageLosses {
    pub(super) fn of(by_image: &Tensor) -> Self {
        Self {
            mean: by_image.mean(None),
            by_image: by_image.detach(),
        }
    }

    pub(super) fn scaled(&self, factor: f64) -> Self {
        Self {
            mean: scaled(&self.mean, factor),
            by_image: scaled(&self.by_image, factor),
        }
    }
}

impl Add for ImageLosses {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            mean: self.mean + other.mean,
            by_image: self.by_image + other.by_image,
        }
    }
}

/// Returns 2 − 2·q·k: the squared distance of unit vectors (arXiv 2101.07525, section 3).
pub(super) fn distance(prediction: &Tensor, target: &Tensor) -> Tensor {
    let cosine = (prediction * target).sum_dim_intlist([1].as_slice(), false, None); // [B]
    2.0 - 2.0 * cosine
}

/// Blends a loss of the images with one of their patches, whose rows are in the order of the images.
pub(super) fn with_patches(pooled: ImageLosses, patches: ImageLosses, share: f64) -> ImageLosses {
    let by_image = patches
        .by_image
        .view([pooled.by_image.size()[0], -1])
        .mean_dim(1, false, None);
    ImageLosses {
        mean: pooled.mean * (1.0 - share) + patches.mean * share,
        by_image: pooled.by_image * (1.0 - share) + by_image * share,
    }
}

/// Returns InfoNCE (arXiv 2002.05709, equation 1), `[B]`: the cross-entropy of finding an image's other view among both views of
/// the other images. Arguments of [n, B, z] give [n, B].
pub(super) fn info_nce(
    prediction: &Tensor,
    [same_view, other_view]: [&Tensor; 2],
    temperature: f64,
) -> Tensor {
    let scaled = prediction / temperature;
    let n_images = scaled.size()[scaled.dim() - 2];
    let is_itself = Tensor::eye(n_images, (Kind::Bool, prediction.device()));
    let to_same = scaled
        .matmul(&same_view.transpose(-2, -1))
        .masked_fill(&is_itself, f64::NEG_INFINITY);
    let logits = Tensor::cat(&[scaled.matmul(&other_view.transpose(-2, -1)), to_same], -1); // [B, 2B]

    -logits.log_softmax(-1, None).diagonal(0, -2, -1)
}

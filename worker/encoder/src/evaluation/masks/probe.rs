//! The linear probe that classifies the patches of a feature map, and predicts a mask from them.

use m2t_data::annotated::{IGNORE, SIDE};
use tch::{Kind, Tensor};

use crate::evaluation::logistic::Logistic;
use crate::model::to_vec;

/// An annotated image as an encoder sees it.
pub struct MappedImage {
    /// Its place in its split.
    pub number: usize,
    pub image: Tensor,   // [3, H, W]
    pub patches: Tensor, // [side², C]
    pub side: usize,
    /// The classes of [`SIDE`]² pixels.
    pub mask: Vec<u16>,
}

pub(super) struct Probe {
    regression: Logistic,
    /// The classes that its training masks have, in the order of its logits.
    classes: Vec<i64>,
}

impl MappedImage {
    /// Returns the share of each patch that each class covers, [side², K].
    pub(super) fn shares(&self, n_classes: usize) -> Tensor {
        let side = self.side;
        let patch = |pixel: usize| (2 * pixel + 1) * side / (2 * SIDE);

        let mut counts = vec![0f32; side * side * n_classes];
        for (pixel, class) in self
            .mask
            .iter()
            .enumerate()
            .filter(|(_, class)| **class != IGNORE)
        {
            counts[(patch(pixel / SIDE) * side + patch(pixel % SIDE)) * n_classes + usize::from(*class)] +=
                1.0;
        }
        Tensor::from_slice(&counts).view([-1, n_classes as i64]) * (side as f64 / SIDE as f64).powi(2)
    }
}

impl Probe {
    pub(super) fn fit(features: Tensor, shares: &Tensor) -> Self {
        let present = shares
            .sum_dim_intlist(0, false, Kind::Float)
            .nonzero()
            .flatten(0, 1);
        Self {
            regression: Logistic::fit(features, &shares.index_select(1, &present)),
            classes: to_vec::<i64>(&present),
        }
    }

    /// Returns the class of each pixel, and the number of pixels whose label is among the five most likely.
    pub(super) fn predict(&self, image: &MappedImage) -> (Vec<u16>, i64) {
        let side = image.side as i64;
        let logits = self
            .regression
            .logits(&image.patches)
            .reshape([1, side, side, -1])
            .permute([0, 3, 1, 2]);
        let logits = logits.upsample_bilinear2d([SIDE as i64; 2], false, None, None);
        let logits = to_vec::<f32>(&logits.permute([0, 2, 3, 1]).reshape([-1]));

        let mut predicted = Vec::with_capacity(image.mask.len());
        let mut n_among_five = 0;
        for (logits, label) in logits.chunks(self.classes.len()).zip(&image.mask) {
            let best = (1..logits.len()).fold(
                0,
                |best, place| if logits[place] > logits[best] { place } else { best },
            );
            predicted.push(self.classes[best] as u16);
            if let Ok(own) = self.classes.binary_search(&i64::from(*label)) {
                n_among_five += i64::from(logits.iter().filter(|logit| **logit > logits[own]).count() < 5);
            }
        }
        (predicted, n_among_five)
    }
}

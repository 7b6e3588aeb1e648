//! The forward passes of the heads on an encoder.

use m2t_common::network::heads::{Classifier, Head, Linear, Norm, PatchHead};
use m2t_torch::norm::{Affine, Epilogue};
use tch::Tensor;

use super::norm::Normalise;
use super::product;
use crate::progress;

/// Maps [B, in] to [B, out].
pub fn forward(head: Head, x: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
    let mut hidden = x.shallow_clone();
    for layer in std::iter::once(head.first).chain(head.middle) {
        let y = linear(layer.linear, &hidden, weights); // [B, h]
        hidden = match layer.norm {
            Some(its_norm) => normalise(its_norm, y, weights, norm, Epilogue::Relu),
            None => y.gelu("none"),
        };
    }

    let y = linear(head.last.linear, &hidden, weights);
    match head.last.norm {
        Some(its_norm) => normalise(its_norm, y, weights, norm, Epilogue::Nothing),
        None => y,
    }
}

/// Maps the parts of a feature map to [B, s, s, p], on the grid of the first. Enlarging a part after its linear layer is cheaper.
pub fn predict_patches(
    heads: &[PatchHead],
    map: &[Tensor],
    weights: &[Tensor],
    norm: &mut impl Normalise,
) -> Tensor {
    let side = map[0].size()[1];
    let mut predictions = Vec::new();
    for (head, part) in heads.iter().zip(map) {
        let normalised = normalise(
            head.norm,
            part.permute([0, 3, 1, 2]),
            weights,
            norm,
            Epilogue::Nothing,
        );
        let predicted = linear(head.linear, &normalised.permute([0, 2, 3, 1]), weights);
        predictions.push(super::resized_map(&predicted, side));
    }
    predictions.into_iter().sum()
}

/// Maps features [B, d] to logits [B, classes].
pub fn classify(
    classifier: &Classifier,
    features: &Tensor,
    weights: &[Tensor],
    norm: &mut impl Normalise,
) -> Tensor {
    let logits = linear(classifier.linear, features, weights);
    normalise(classifier.norm, logits, weights, norm, Epilogue::Nothing)
}

fn linear(layer: Linear, x: &Tensor, weights: &[Tensor]) -> Tensor {
    product::linear(x, &weights[layer.weight.0], Some(&weights[layer.bias.0]))
}

fn normalise(
    layer: Norm,
    x: Tensor,
    weights: &[Tensor],
    norm: &mut impl Normalise,
    epilogue: Epilogue<'_>,
) -> Tensor {
    let affine = Affine {
        weight: &weights[layer.weight.0],
        bias: &weights[layer.bias.0],
    };
    progress::made();
    norm.normalise(layer.layer, x, affine, epilogue)
}

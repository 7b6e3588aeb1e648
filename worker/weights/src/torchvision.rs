//! Where torchvision's form of a network differs from m2t's, which is timm's: in names, shapes and the ε of BatchNorm.
//!
//! Another ε is absorbed by the norm's weight, so that the network computes the same in evaluation mode.

use m2t_common::network::{LayerName, Model};
use safetensors::Dtype;

use crate::snapshot::NamedBytes;
use crate::values::floats;

/// A layer with tensors.
pub(crate) struct NamedLayer {
    pub(crate) name: LayerName,
    pub(crate) is_norm: bool,
}

/// Returns the layers of `model` that torchvision calls otherwise.
pub(crate) fn renamed_layers(model: &Model) -> Vec<NamedLayer> {
    let mut all = Vec::new();
    for convolution in model.convolutions() {
        all.push(NamedLayer {
            name: convolution.name,
            is_norm: false,
        });
        if let Some(name) = convolution.norm {
            all.push(NamedLayer { name, is_norm: true });
        }
    }

    all.retain(|layer| layer.name.own != layer.name.torchvision);
    all
}

/// Returns γ·√(σ² + ε₁)/√(σ² + ε₀) in float64: the weight with which a norm of ε₁ equals one of ε₀. `None` unless both
/// tensors are floats of one shape.
pub(crate) fn for_other_epsilon(
    weight: &NamedBytes,
    variance: &NamedBytes,
    [from, to]: [f64; 2],
) -> Option<NamedBytes> {
    if weight.shape != variance.shape {
        return None;
    }

    let pairs = floats(weight)?.into_iter().zip(floats(variance)?);
    let scaled = pairs.map(|(weight, variance)| weight * ((variance + to) / (variance + from)).sqrt());
    Some(NamedBytes {
        dtype: Dtype::F64,
        shape: weight.shape.clone(),
        bytes: scaled.flat_map(f64::to_le_bytes).collect(),
    })
}

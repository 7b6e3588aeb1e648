//! Recognises the networks other than ResNets by comparing a source with their descriptions, and translates their tensors
//! from torchvision's form.

use m2t_common::network::{Arch, EPSILON, LayerName, Model, Stem};

use super::tensors::{SourceTensor, SourceTensors};
use crate::torchvision::{NamedLayer, for_other_epsilon, renamed_layers};

/// Four times the published width.
const MOST_CHANNELS: u32 = 256;

/// Returns the network of which the source has the most convolutions, by name and shape, and more than half. `name` picks a
/// library's names, which the source has after `prefix`.
pub(super) fn network(tensors: &SourceTensors, prefix: &str, name: fn(&LayerName) -> &str) -> Option<Model> {
    let share = |model: &Model| {
        let all = model.convolutions();
        let found = all.iter().filter(|convolution| {
            let sides = convolution.shape.sides().map(|side| side as usize);
            let tensor = tensors.get(&format!("{prefix}{}.weight", name(&convolution.name)));
            tensor.is_some_and(|tensor| tensor.shape == sides || tensor.shape == sides[..2])
        });
        found.count() as f64 / all.len() as f64
    };
    let of_any_width = |arch: &Arch| {
        let (arch, step) = (*arch, arch.traits().channel_step);
        (1..=MOST_CHANNELS / step).map(move |n| Model {
            arch,
            channels: n * step,
            stem: Stem::Imagenet,
            hidden_dim: 0,
            low_dim: 0,
        })
    };
    let others = Arch::ALL.iter().filter(|arch| arch.resnet().is_none());
    let shares = others.flat_map(of_any_width).map(|model| (share(&model), model));
    let (share, best) = shares.max_by(|one, other| one.0.total_cmp(&other.0))?;
    (share > 0.5).then_some(best)
}

/// Gives the tensors of such a network from torchvision their names, shapes and ε in m2t. Returns whether they are of one.
pub(super) fn from_torchvision(tensors: &mut SourceTensors) -> bool {
    let Some(model) = network(tensors, "", |name| &name.torchvision) else {
        return false;
    };
    let epsilons = [model.arch.traits().torchvision_epsilon, EPSILON];
    for NamedLayer { name, is_norm } in renamed_layers(&model) {
        let mut layer = super::tensors::take_prefix(tensors, &format!("{}.", name.torchvision));
        let variance = layer.get("running_var").filter(|_| is_norm).cloned();
        if let Some(weight) = layer.get_mut("weight") {
            let (read, mut shape) = (weight.read.clone(), weight.shape.clone());
            if name.is_linear_there {
                shape.extend([1, 1]);
            }
            *weight = SourceTensor::new(shape.clone(), move || {
                let mut own = read()?;
                if let Some(variance) = &variance {
                    // The import refuses whatever is left as it was.
                    own = for_other_epsilon(&own, &(variance.read)()?, epsilons).unwrap_or(own);
                }
                own.shape.clone_from(&shape);
                Ok(own)
            });
        }
        tensors.extend(
            layer
                .into_iter()
                .map(|(part, tensor)| (format!("{}.{part}", name.own), tensor)),
        );
    }
    true
}

/// Users replace the layer after a MobileNet's pooling along with its classifier, or save the convolutions alone. It then
/// becomes one whose first outputs are its inputs, and what the source has in its place counts as a classifier. Returns
/// whether that happened.
pub(super) fn complete(tensors: &mut SourceTensors) -> bool {
    let model = network(tensors, "", |name| &name.own);
    let Some(last) = model.and_then(|model| model.convolutions().pop()) else {
        return false;
    };
    let name = &last.name.own;
    let shape = last.shape.sides().map(|side| side as usize);
    if tensors
        .get(&format!("{name}.weight"))
        .is_some_and(|weight| weight.shape == shape)
    {
        return false;
    }

    let own = super::tensors::take_prefix(tensors, &format!("{name}."));
    tensors.extend(
        own.into_iter()
            .map(|(part, tensor)| (format!("classifier.0.{part}"), tensor)),
    );

    let [n_outputs, n_inputs, ..] = shape;
    let weight = SourceTensor::computed(shape.into(), move || {
        let ones = (0..n_outputs * n_inputs).map(|at| f32::from(at / n_inputs == at % n_inputs));
        Ok(ones.flat_map(f32::to_le_bytes).collect())
    });
    let bias = SourceTensor::computed(vec![n_outputs], move || Ok(vec![0; size_of::<f32>() * n_outputs]));
    tensors.extend([(format!("{name}.weight"), weight), (format!("{name}.bias"), bias)]);
    true
}

//! Initial parameters, drawn from the seed alone and not by libtorch, so that they are equal on all devices.
//!
//! Convolutions: Kaiming normal, fan_out; bias 0. Linear layers: uniform ±1/√fan_in, PyTorch's
//! default. Normalisation: weight 1, bias 0, also in the last layer of a block. Linear head: normal with σ 0.01, bias 0.
//! The keys `initial_filters` and `initial_blocks` then change parts of a ResNet or MobileNet. ViTs and ConvNeXts start as in timm.
//! A user's module trains from the weights of its
//! file, and gets these only for trial steps.

mod cosine;
mod dirac;

use m2t_common::network::{Convolution, Layer, LayerName, Model};
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::{InitialBlocks, InitialFilters, Recipe};
use m2t_weights::backbone::{Backbone, Initial};
use m2t_weights::layout::{Parameter, ParameterLayout, ParameterRole};
use tch::{Device, Kind, Tensor};

use super::view;

/// Views of the parameters in a flat vector, by the names of their layers.
struct NamedParameters<'a> {
    layout: &'a ParameterLayout,
    flat: &'a Tensor,
}

impl NamedParameters<'_> {
    fn weight(&self, convolution: &Convolution) -> Tensor {
        self.get(&convolution.name, "weight")
    }

    fn get(&self, layer: &LayerName, tensor: &str) -> Tensor {
        let name = format!("{}.{tensor}", layer.own);
        let parameter = self
            .layout
            .parameters
            .iter()
            .find(|parameter| parameter.name == name);
        view::parameter(
            self.flat,
            parameter.expect("the layout has every layer of the encoder"),
        )
    }
}

pub fn parameters(layout: &ParameterLayout, seed: u64, options: (Kind, Device)) -> Tensor {
    let flat = Tensor::zeros([layout.prefix().n_elements], options);
    for (number, parameter) in (0..).zip(&layout.parameters) {
        fill(&flat, parameter, [seed, number], |stream| {
            value(parameter, stream)
        });
    }
    flat
}

fn fill(flat: &Tensor, parameter: &Parameter, seeds: [u64; 2], draw: impl Fn(&mut RandomStream) -> f64) {
    let mut stream = RandomStream::new("initial parameter", &seeds);
    let values: Vec<f32> = (0..parameter.len()).map(|_| draw(&mut stream) as f32).collect();
    view::parameter(flat, parameter).copy_(&Tensor::from_slice(&values).view(parameter.shape.as_slice()));
}

/// Applies the family's initialisation, or `initial_filters` and `initial_blocks`, to the random parameters of a network.
pub fn structure_encoder(recipe: &Recipe, layout: &ParameterLayout, flat: &Tensor) {
    if let Some(backbone) = Backbone::of(&recipe.model) {
        for (number, initial) in backbone.initialisation().into_iter().flatten().enumerate() {
            fill(
                flat,
                &layout.parameters[number],
                [recipe.training.seed, number as u64],
                |stream| match initial {
                    Initial::Random => 0.02 * stream.normal(),
                    Initial::Constant(value) => value,
                },
            );
        }
        return;
    }

    let parameters = NamedParameters { layout, flat };
    if recipe.training.initial_filters == InitialFilters::Cosine {
        cosine::fill(&parameters.weight(&recipe.model.convolutions()[0]));
    }

    if recipe.training.initial_blocks != InitialBlocks::Random {
        zero_branches(&recipe.model, layout, flat);
    }
    if recipe.training.initial_blocks == InitialBlocks::Dirac {
        dirac::fill(&recipe.model.layers(), &parameters);
    }
}

/// Makes the identity of each block of the encoder that can be one.
pub(super) fn zero_branches(model: &Model, layout: &ParameterLayout, flat: &Tensor) {
    for layer in model.layers() {
        if let Layer::Residual {
            branch,
            shortcut: None,
            ..
        } = layer
            && let Some(Layer::Convolution(Convolution { norm: Some(norm), .. })) = branch.last()
        {
            let _ = NamedParameters { layout, flat }.get(norm, "weight").zero_();
        }
    }
}

fn value(parameter: &Parameter, stream: &mut RandomStream) -> f64 {
    let shape = &parameter.shape;
    match parameter.role {
        ParameterRole::Convolution => {
            stream.normal() * (2.0 / (shape[0] * shape[2] * shape[3]) as f64).sqrt()
        }
        ParameterRole::Linear => uniform(stream, shape[1]),
        ParameterRole::LinearBias { fan_in } => uniform(stream, fan_in),
        ParameterRole::ClassifierWeight => 0.01 * stream.normal(),
        ParameterRole::NormWeight => 1.0,
        // It may be a factor or an exponent, where 0 would hide a branch.
        ParameterRole::Other if shape.len() <= 1 => stream.uniform(0.5, 1.0),
        ParameterRole::Other => uniform(stream, parameter.len() / shape[0]),
        ParameterRole::ConvolutionBias | ParameterRole::ClassifierBias | ParameterRole::NormBias => 0.0,
    }
}

fn uniform(stream: &mut RandomStream, fan_in: i64) -> f64 {
    let bound = 1.0 / (fan_in as f64).sqrt();
    stream.uniform(-bound, bound)
}

#[cfg(test)]
mod tests;

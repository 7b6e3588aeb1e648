//! Initial parameters as a flat vector.
//!
//! The keys `initial_filters` and `initial_blocks` change parts of a ResNet or MobileNet, and the former a ViT's patch embedding.
//! A user's module trains from the weights of its file, and gets these only for trial steps.

mod cosine;
mod dirac;

use m2t_common::network::layout::{Parameter, ParameterLayout};
use m2t_common::network::{Convolution, Layer, LayerName, Model};
use m2t_common::recipe::{InitialBlocks, InitialFilters, Recipe};
use m2t_weights::initial::values;
use m2t_weights::state_spec::StateSpec;
use tch::{Device, Kind, Tensor};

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
        super::view_of_parameter(
            self.flat,
            parameter.expect("the layout has every layer of the encoder"),
        )
    }
}

pub fn parameters(layout: &ParameterLayout, seed: u64, options: (Kind, Device)) -> Tensor {
    let flat = Tensor::zeros([layout.prefix().n_elements], options);
    for (number, parameter) in layout.parameters.iter().enumerate() {
        fill(&flat, parameter, &values(parameter, number, seed, None));
    }
    flat
}

fn fill(flat: &Tensor, parameter: &Parameter, values: &[f32]) {
    super::view_of_parameter(flat, parameter)
        .copy_(&Tensor::from_slice(values).view(parameter.shape.as_slice()));
}

/// Applies the family's initialisation, or `initial_filters` and `initial_blocks`, to the random parameters of a network.
pub fn structure_encoder(recipe: &Recipe, spec: &StateSpec, flat: &Tensor) {
    let Some(network) = &spec.network else { return };
    let layout = &spec.layout;
    if !network.is_list_of_layers() {
        for (number, initial) in network.initialisation().into_iter().flatten().enumerate() {
            let parameter = &layout.parameters[number];
            fill(
                flat,
                parameter,
                &values(parameter, number, recipe.training.seed, Some(initial)),
            );
        }
        if recipe.training.initial_filters == InitialFilters::Cosine && recipe.model.is_vit() {
            cosine::fill_patches(&super::view_of_parameter(flat, &layout.parameters[0]));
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

#[cfg(test)]
mod tests;

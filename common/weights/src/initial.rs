//! Initial parameters, drawn from the seed alone and not by libtorch, so that they are equal on all devices.
//!
//! Convolutions: Kaiming normal, fan_out; bias 0. Linear layers: uniform ±1/√fan_in, PyTorch's default. Normalisation: weight 1,
//! bias 0, also in the last layer of a block. Linear head: normal with σ 0.01, bias 0. ViTs and ConvNeXts start as in timm.

use std::collections::BTreeMap;

use m2t_common::network::DEFINITION;
use m2t_common::network::graph::builder::Initial;
use m2t_common::network::layout::{Parameter, ParameterRole};
use m2t_common::network::tensors::converted;
use m2t_common::recipe::Recipe;
use m2t_common::recipe::random::RandomStream;
use safetensors::Dtype;

use crate::snapshot::{NamedBytes, Snapshot};
use crate::state_spec::StateSpec;
use crate::tensor_table::{self, entries, rank_prefixes};

/// How a vector of the state begins.
#[derive(Clone, Copy)]
enum Start {
    Drawn,
    Constant(f32),
}

/// Gives an imported `state` the tensors that it lacks, with the values that they have before a run's first step.
///
/// `initial_filters` and `initial_blocks` do not apply, because they are meant for an encoder that has no weights yet.
pub fn complete(state: &mut Snapshot, recipe: &Recipe, spec: &StateSpec) {
    let [zeros, ones] = [0.0, 1.0].map(Start::Constant);
    let loss_scale = Start::Constant(recipe.training.initial_loss_scale as f32);
    let statistics = rank_prefixes(recipe).map(|prefix| (prefix, [zeros, ones, zeros, ones]));
    let rows = tensor_table::rows(
        spec,
        [Start::Drawn; 2],
        spec.buffers.iter().map(|name| (*name, zeros)),
        statistics.collect(),
        [spec.has_loss_scale.then_some(loss_scale), Some(zeros)],
    );

    let parameters = &spec.layout.parameters;
    let numbers = BTreeMap::from_iter(parameters.iter().map(|own| own.name.as_str()).zip(0..));
    let family = spec.network.as_ref().filter(|own| !own.is_list_of_layers());
    let of_family = family.and_then(|own| own.initialisation()).unwrap_or_default();
    let drawn = |name: &str| {
        let (_, name) = name
            .split_once('.')
            .expect("a parameter's name begins with its network");
        let number: usize = numbers[name];
        let rule = if spec.loss_parameters.contains(&number) {
            Some(Initial::Constant(0.0))
        } else {
            of_family.get(number).copied()
        };
        values(&parameters[number], number, recipe.training.seed, rule)
    };

    for entry in entries(&spec.layout, &rows) {
        if state.tensors.contains_key(&entry.name) {
            continue;
        }
        let elements = match rows[entry.row].vector {
            Start::Drawn => drawn(&entry.name),
            Start::Constant(value) => vec![value; entry.n_elements()],
        };
        let tensor = NamedBytes {
            dtype: Dtype::F32,
            shape: entry.sides(),
            bytes: elements.into_iter().flat_map(f32::to_le_bytes).collect(),
        };
        let tensor = converted(&tensor, tensor_table::dtype(recipe)).expect("both types are floats");
        state.tensors.insert(entry.name, tensor);
    }

    if let Some(definition) = spec.definition() {
        let definition = NamedBytes::clone(definition);
        state.tensors.insert(DEFINITION.to_owned(), definition);
    }
}

/// Returns the elements of the parameter with this `number` in its layout. Without a rule of its family, its role decides.
pub fn values(parameter: &Parameter, number: usize, seed: u64, of_family: Option<Initial>) -> Vec<f32> {
    let mut stream = RandomStream::new("initial parameter", &[seed, number as u64]);
    let mut draw = || match of_family {
        Some(Initial::Random) => 0.02 * stream.normal(),
        Some(Initial::Constant(value)) => value,
        None => value(parameter, &mut stream),
    };
    (0..parameter.len()).map(|_| draw() as f32).collect()
}

fn value(parameter: &Parameter, stream: &mut RandomStream) -> f64 {
    let shape = &parameter.shape;
    match parameter.role {
        ParameterRole::Convolution => {
            stream.normal() * (2.0 / (shape[0] * shape[2] * shape[3]) as f64).sqrt()
        }
        ParameterRole::Linear => uniform(stream, shape[1]),
        ParameterRole::LinearBias { fan_in } => uniform(stream, fan_in),
        ParameterRole::DinoWeight => 0.02 * stream.normal(),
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

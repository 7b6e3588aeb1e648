//! Checks an encoder's arithmetic before a run relies on it: against the CPU's float32, and for the range of float16.

use std::path::Path;
use std::sync::Arc;

use anyhow::Context;
use itertools::izip;
use m2t_common::recipe::{CpuKernels, Dtype};
use m2t_common::{Rank, Recipe};
use m2t_encoder::embedding::{Choice, Encoder};
use m2t_encoder::model::Networks;
use m2t_encoder::model::norm::BatchNorm;
use m2t_encoder::state::{State, activations};
use m2t_weights::state_spec::StateSpec;
use serde::Serialize;
use tch::{Device, Kind, Tensor};

use crate::training::slice_images::generated_views;

/// Each error is a share of the norm of the CPU's tensor.
#[derive(Clone, Debug, Serialize)]
pub struct Deviation {
    pub features: f64,
    /// The largest error of a weight's gradient.
    pub gradient: f64,
    /// The name of that weight.
    pub weight: String,
}

/// Compares the recipe's encoder on `device` with libtorch's kernels on the CPU, in float32.
pub fn against_cpu(recipe: &Recipe, spec: &Arc<StateSpec>, device: Device) -> anyhow::Result<Deviation> {
    let mut reference = recipe.clone();
    reference.training.dtype = Dtype::Float32;
    reference.training.cpu_kernels = CpuKernels::Libtorch;

    let mut errors = Vec::new();
    for (own, expected) in izip!(
        results(recipe, spec, device),
        results(&reference, spec, Device::Cpu)
    ) {
        let error = (own.to_device(Device::Cpu) - &expected).norm() / expected.norm().clamp_min(1e-30);
        // JSON has no NaN.
        errors.push(error.double_value(&[]).min(f64::MAX));
    }

    // The gradient of some biases is zero but for its rounding.
    let of_weights =
        izip!(&spec.layout.parameters, &errors[1..]).filter(|(parameter, _)| parameter.shape.len() > 1);
    let (weight, &gradient) = of_weights
        .max_by(|one, other| one.1.total_cmp(other.1))
        .context("the encoder trains no weight")?;
    Ok(Deviation {
        features: errors[0],
        gradient,
        weight: weight.name.clone(),
    })
}

/// Whether pretrained weights give finite features in float16. Those that were trained in bfloat16 may exceed its range.
pub fn fits_float16(source: &Path, pixels: u32) -> anyhow::Result<bool> {
    let choice = Choice {
        pixels: Some(pixels),
        ..Choice::default()
    };
    let encoder = Encoder::open(source, choice)?
        .encoder
        .cast(Kind::Half, Kind::Float, Device::Cpu);

    // One image is fine stripes and one is nearly flat. Both reach further than normalised photographs.
    let sides = [3, pixels.into(), pixels.into()];
    let images = Tensor::stack(&[waves(&sides, 1.0), waves(&sides, 1e-4)], 0) * 3;
    Ok(encoder.features(&images).isfinite().all().int64_value(&[]) != 0)
}

/// Returns the features of generated images, and then the gradient of each of the encoder's parameters.
fn results(recipe: &Recipe, spec: &Arc<StateSpec>, device: Device) -> Vec<Tensor> {
    let state = State::initial(recipe, spec, &[Rank(0)], device);
    let cast = state.student.cast(&spec.layout, activations(recipe));
    let of_encoder = cast[..spec.encoder.n_parameters].iter();
    let weights = Vec::from_iter(of_encoder.map(|weight| weight.detach().set_requires_grad(true)));

    let images = &generated_views(recipe, Rank(0), device)[0];
    let mut norm = BatchNorm::new(&state.statistics.for_rank(Rank(0)).student);
    let features = Networks::new(recipe, spec).features(images, &weights, &mut norm);

    // The heads' BatchNorm would magnify the rounding of nearly equal features, so the loss is linear.
    let loss = (&features * waves(&features.size(), 1.0).to_device(device)).sum(None);
    let mut results = vec![features.detach()];
    results.extend(Tensor::run_backward(&[loss], &weights, false, false));
    results
}

fn waves(sides: &[i64], frequency: f64) -> Tensor {
    let places = Tensor::arange(sides.iter().product::<i64>(), (Kind::Float, Device::Cpu));
    (places * frequency).sin().view(sides)
}

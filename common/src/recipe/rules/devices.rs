//! `dtype`, `reduction`, `run.mixed_arithmetic`, `run.elastic`, and the threads of trainers and loaders.

use crate::recipe::draft::Draft;
use crate::recipe::facts::Processor;
use crate::recipe::{Dtype, MixedArithmetic, Recipe, Reduction, key};

/// Multiply-adds per activation below which a convnet is bound by memory. A MobileNetV3 has about 50, and a ResNet-50 370.
const LEAST_INTENSITY: f64 = 100.0;

pub(super) fn apply(draft: &mut Draft<'_>) {
    choose_reduction(draft);
    choose_elastic(draft);
    choose_threads(draft);
}

/// Precedes the batch, whose memory depends on `dtype`.
pub(super) fn choose_arithmetic(draft: &mut Draft<'_>) -> Option<()> {
    let processor = draft.automatic()?.devices.processor;
    if draft.facts.overflows_float16 {
        let reason = "the pretrained weights overflow in float16";
        draft.choose(key::dtype, Dtype::Float32, reason);
    }
    if processor == Processor::CpuWithBfloat16 && is_bound_by_memory(&draft.recipe) {
        let reason = "on CPUs, bfloat16 is slower for this network";
        draft.choose(key::dtype, Dtype::Float32, reason);
    }
    let reason = "for the devices' instructions";
    draft.choose(key::dtype, processor.fastest_dtype(), reason);

    let reason = "so that the run continues on other hardware";
    draft.choose(key::run::mixed_arithmetic, MixedArithmetic::Allow, reason);
    Some(())
}

/// Such a convnet gains little from bfloat16's matrix products, and loses m2t's kernels, which need float32.
fn is_bound_by_memory(Recipe { model, training, .. }: &Recipe) -> bool {
    let pixels = training.pixels;
    !model.has_layer_norm() && model.multiply_adds(pixels) < LEAST_INTENSITY * model.n_activations(pixels)
}

fn choose_reduction(draft: &mut Draft<'_>) -> Option<()> {
    let devices = draft.automatic()?.devices;
    let is_float64 = draft.recipe.training.dtype == Dtype::Float64;
    let fits_16_bits = draft.world() <= Reduction::MOST_RANKS_IN_16_BITS.into();
    let is_deterministic = draft.recipe.run.deterministic;

    if devices.n_machines > 1 && fits_16_bits && !is_float64 {
        let reason = "to halve the traffic between machines";
        draft.choose(key::reduction, Reduction::Exact16, reason);
    } else if devices.processor.is_gpu() && !is_deterministic {
        let reason = "GPUs are not deterministic, so exact sums would not help";
        draft.choose(key::reduction, Reduction::Float, reason);
    } else if !is_float64 {
        let reason = "as accurate as float32, and independent of the placement";
        draft.choose(key::reduction, Reduction::Exact32, reason);
    }
    Some(())
}

/// GPUs are not bit-reproducible unless the run is deterministic, so fixed ranks would only cost speed.
fn choose_elastic(draft: &mut Draft<'_>) -> Option<()> {
    let is_gpu = draft.automatic()?.devices.processor.is_gpu();
    let is_deterministic = draft.recipe.run.deterministic;

    if is_gpu && !is_deterministic && draft.recipe.needs_whole_ranks().is_none() {
        draft.choose(key::run::elastic, true, "so that a lost GPU costs only its share");
    }
    Some(())
}

fn choose_threads(draft: &mut Draft<'_>) -> Option<()> {
    let devices = draft.automatic()?.devices;
    if !devices.processor.is_gpu() {
        let reason = "for the cores of a device";
        draft.choose(key::threads_per_device, devices.n_cores.min(1024), reason);
        draft.choose(
            key::run::loader_threads,
            (devices.n_cores / 2).clamp(1, 32),
            reason,
        );
    }
    Some(())
}

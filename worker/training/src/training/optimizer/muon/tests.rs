//! Blocks and jobs against the published iteration. `worker/trainer/tests/parity.rs` compares whole steps.

use std::ops::Range;

use itertools::iproduct;
use m2t_common::network::layout::ParameterLayout;
use m2t_common::recipe::resolve::{RecipeSource, resolve};
use m2t_encoder::model::view_of_parameter;

use super::*;

/// Wide and tall with blocks of two sizes, joined, and a convolution.
const SHAPES: [&[i64]; 7] = [
    &[194, 200],
    &[195, 200],
    &[200, 194],
    &[200, 195],
    &[24, 8],
    &[8, 20],
    &[8, 4, 3, 3],
];

fn muon(most_tiles: i64, kernels: CpuKernels) -> (MatrixSteps, ParameterLayout) {
    let mut layout = ParameterLayout::default();
    for shape in SHAPES {
        layout.parameter(String::new(), shape, ParameterRole::Linear);
    }

    let mut stacks = Vec::from_iter(layout.parameters.iter().flat_map(blocks_of));
    stacks.sort_by_key(|stack| stack.short);
    let muon = MatrixSteps {
        jobs: jobs(&stacks, most_tiles, 12),
        n_elements: layout.prefix().n_elements,
        momentum: 0.5,
        kernels,
    };
    (muon, layout)
}

fn steps(muon: &MatrixSteps, images: Range<u64>, gradient: &Tensor) -> Tensor {
    let inputs = Inputs {
        gradient,
        clipping: &Clipping::None,
        momentum: &gradient.zeros_like(),
        learning_rate: 0.1,
    };
    muon.steps(|image| images.contains(&image), inputs)
}

fn published(matrix: &Tensor) -> Tensor {
    let (n_rows, n_columns) = matrix.size2().unwrap();
    if n_rows == 3 * n_columns {
        return Tensor::cat(&Vec::from_iter(matrix.chunk(3, 0).iter().map(published)), 0);
    } else if n_rows > n_columns {
        return published(&matrix.tr()).tr();
    } else if n_rows > 192 {
        return Tensor::cat(&Vec::from_iter(matrix.chunk(2, 0).iter().map(published)), 0);
    }

    let mut x = matrix / matrix.norm();
    for _ in 0..5 {
        let gram = x.mm(&x.tr());
        x = &x * 3.4445 + (&gram * -4.775 + gram.mm(&gram) * 2.0315).mm(&x);
    }
    x * (0.1 * 0.2 * (n_columns as f64).sqrt())
}

#[test]
fn blocks_follow_the_published_iteration_also_with_a_low_rank() {
    let random = |size: &[i64]| Tensor::randn(size, (Kind::Double, Device::Cpu));
    let ways = [(0, CpuKernels::M2t2), (GPU_JOB_TILES, CpuKernels::Libtorch)];
    for ((most_tiles, kernels), rank) in iproduct!(ways, [2, 200]) {
        let (muon, layout) = muon(most_tiles, kernels);
        let gradient = random(&[muon.n_elements]);
        for own in &layout.parameters {
            let matrix = random(&[own.shape[0], rank]).mm(&random(&[rank, own.len() / own.shape[0]]));
            view_of_parameter(&gradient, own).copy_(&matrix.view(&own.shape[..]));
        }

        for (kind, tolerance) in [(Kind::Double, 1e-9), (Kind::Float, 3e-2)] {
            let found = steps(&muon, 0..12, &gradient.to_kind(kind));
            for own in &layout.parameters {
                let expected = published(&view_of_parameter(&gradient, own).flatten(1, -1));
                let error =
                    (view_of_parameter(&found, own).flatten(1, -1) - &expected).norm() / expected.norm();
                assert!(
                    error.double_value(&[]) < tolerance,
                    "{own:?} {kind:?} {rank}: {error}"
                );
            }
        }
    }
}

#[test]
fn the_steps_of_slices_add_up_to_the_bits_of_one_device() {
    let (muon, _) = muon(0, CpuKernels::M2t2);
    let gradient = Tensor::randn([muon.n_elements], (Kind::Float, Device::Cpu));
    let [whole, first, second] =
        [0..12, 0..5, 5..12].map(|images| steps(&muon, images, &gradient).view_dtype(Kind::Int));

    assert!(!first.equal(&whole) && !second.equal(&whole));
    assert!((first + second).equal(&whole));
}

#[test]
fn gradients_of_zero_and_with_overflowing_squares_take_no_step() {
    let (muon, _) = muon(0, CpuKernels::M2t2);
    for value in [0.0, 1e30] {
        let gradient = Tensor::full([muon.n_elements], value, (Kind::Float, Device::Cpu));
        assert_eq!(steps(&muon, 0..12, &gradient).any().int64_value(&[]), 0);
    }
}

#[test]
fn stem_depthwise_filters_frozen_layers_and_heads_stay_with_adamw() {
    for (sets, n_matrices) in [
        ("arch=resnet18", 19),
        ("arch=resnet18 frozen_share=0.5", 4),
        ("arch=vit_tiny", 12 * 6),
        ("arch=convnext_atto", 12 * 2 + 3),
    ] {
        let sets = Vec::from_iter(sets.split(' ').chain(["optimizer=muon"]).map(str::to_owned));
        let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, None).unwrap();
        let spec = m2t_encoder::state::spec(&recipe);
        assert_eq!(matrices(&recipe.training, &spec).len(), n_matrices, "{sets:?}");
    }
}

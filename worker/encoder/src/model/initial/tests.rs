//! Cosine filters and Dirac blocks, for each kind of network.

use m2t_common::recipe::resolve::{RecipeSource, resolve};
use tch::kind::FLOAT_CPU;

use super::*;
use crate::model::to_vec;

/// Returns the initial tensors of a narrow network by their names.
fn initialised(sets: &str) -> std::collections::BTreeMap<String, Tensor> {
    let source = RecipeSource::Experiment {
        name: "initial",
        toml: "arch = 'resnet18'\nchannels = 8\nhidden_dim = 8\nlow_dim = 8",
    };
    let sets = Vec::from_iter(sets.split_whitespace().map(str::to_owned));
    let recipe = resolve(source, &sets, None).unwrap();

    let layout = crate::state::spec(&recipe).layout.clone();
    let flat = parameters(&layout, 0, FLOAT_CPU);
    structure_encoder(&recipe, &crate::state::spec(&recipe), &flat);
    let all = layout.parameters.iter();
    all.map(|p| (p.name.clone(), crate::model::view_of_parameter(&flat, p)))
        .collect()
}

fn changed_by(set: &str, others: &str) -> Vec<String> {
    let before = initialised(others);
    let mut after = initialised(&format!("{others} {set}"));
    after.retain(|name, tensor| !tensor.equal(&before[name]));
    after.into_keys().collect()
}

#[test]
fn cosine_filters_replace_only_the_first_convolution() {
    for (network, first) in [
        ("channels=1", "conv1.weight"),
        ("channels=7 stem=small", "conv1.weight"),
        ("channels=2 arch=resnet50", "conv1.weight"),
        ("channels=16 arch=mobilenet_v3_small", "conv_stem.weight"),
    ] {
        assert_eq!(changed_by("initial_filters=cosine", network), [first]);
    }
}

#[test]
fn a_vit_gets_orthogonal_cosine_filters_in_its_patch_embedding() {
    let vit = "arch=vit_tiny channels=64 pixels=32";
    let changed = changed_by("initial_filters=cosine", vit);
    assert_eq!(changed.len(), 1);

    let weight = &initialised(&format!("{vit} initial_filters=cosine"))[&changed[0]];
    assert_eq!(weight.size(), [192, 3, 16, 16]);
    let rows = weight.flatten(1, -1);
    let rows = &rows / rows.norm_scalaropt_dim(2, [1], true);
    assert!(
        rows.mm(&rows.tr())
            .allclose(&Tensor::eye(192, FLOAT_CPU), 0.0, 1e-5, false)
    );
}

#[test]
fn cosine_filters_are_orthonormal_pairs_and_leave_further_channels_alone() {
    for (kernel, n_pairs) in [(3, 27), (7, 75)] {
        let weight = Tensor::full([2 * n_pairs + 1, 3, kernel, kernel], 9.0, FLOAT_CPU);
        cosine::fill(&weight);

        let rows = weight.flatten(1, -1);
        let positive = rows.slice(0, 0, 2 * n_pairs, 2);
        let products = positive.mm(&positive.tr());
        assert!(products.allclose(&Tensor::eye(n_pairs, FLOAT_CPU), 0.0, 1e-5, false));
        assert!(rows.slice(0, 1, 2 * n_pairs, 2).equal(&-positive));
        assert_eq!(rows.get(2 * n_pairs).min().double_value(&[]), 9.0);
    }
}

/// A stored run that goes back to step 0 must get its own weights again, on any machine.
#[test]
fn structured_weights_keep_their_bits() {
    let mut hasher = blake3::Hasher::new();
    for tensor in initialised("channels=16 initial_filters=cosine initial_blocks=dirac").values() {
        for value in to_vec::<f32>(tensor) {
            hasher.update(&value.to_le_bytes());
        }
    }
    assert_eq!(&hasher.finalize().to_hex()[..16], "913101f38278e084");
}

#[test]
fn dirac_blocks_pass_each_channel_on() {
    let tensors = initialised("initial_blocks=dirac");
    for (stage, convolution) in itertools::iproduct!(2..=4, 1..=2) {
        let weight = &tensors[&format!("layer{stage}.0.conv{convolution}.weight")];
        let gains = weight.sum_dim_intlist([2, 3].as_slice(), false, None); // [out, in]
        assert_eq!(
            to_vec::<i64>(&gains.argmax(0, false)),
            Vec::from_iter(0..weight.size()[1])
        );
    }
}

#[test]
fn dirac_equals_identity_without_basic_blocks() {
    for network in ["channels=2 arch=resnet50", "channels=16 arch=mobilenet_v3_small"] {
        let identity = format!("{network} initial_blocks=identity");
        assert!(
            changed_by("initial_blocks=dirac", &identity).is_empty(),
            "{network}"
        );
    }
}

//! Tensors that the loops would read beyond their end, or in the wrong order, are errors.

use tch::{Device, Kind, Tensor};

use super::super::{Affine, Epilogue, Statistics, batch_norm, moments, normalise};
use super::{EPSILON, MOMENTUM};
use crate::TorchError;

const SHAPE: [i64; 4] = [2, 3, 4, 5];

fn ones(shape: &[i64]) -> Tensor {
    Tensor::ones(shape, (Kind::Float, Device::Cpu))
}

/// Weight, bias, mean and variance for three channels.
fn vectors() -> [Tensor; 4] {
    [(); 4].map(|()| ones(&[3]))
}

/// Returns the results of [`normalise`] and of [`batch_norm`].
fn both(x: &Tensor, vectors: &[Tensor; 4], epilogue: Epilogue<'_>) -> [Result<Tensor, TorchError>; 2] {
    let [weight, bias, mean, variance] = vectors;
    let affine = Affine { weight, bias };
    let statistics = Statistics { mean, variance };
    [
        normalise(x.detach().copy(), affine, statistics, EPSILON, epilogue),
        batch_norm(x, affine, statistics, (MOMENTUM, EPSILON), epilogue),
    ]
}

fn assert_refused<T: std::fmt::Debug>(result: Result<T, TorchError>, words: &str) {
    let error = result.expect_err(words).to_string();
    assert!(error.contains(words), "{words}: {error}");
}

#[test]
fn a_vector_needs_one_value_per_channel() {
    for (place, name) in ["weight", "bias", "mean", "variance"].into_iter().enumerate() {
        for wrong in [ones(&[2]), ones(&[4]), ones(&[0]), ones(&[3, 1]), Tensor::new()] {
            let mut vectors = vectors();
            vectors[place] = wrong;
            for result in both(&ones(&SHAPE), &vectors, Epilogue::Relu) {
                assert_refused(result, &format!("the {name} must be [3]"));
            }
        }
    }
}

#[test]
fn a_residual_needs_the_shape_and_kind_of_the_activation() {
    let x = ones(&SHAPE);
    for result in both(&x, &vectors(), Epilogue::AddRelu(&ones(&SHAPE))) {
        assert_eq!(result.unwrap().size(), SHAPE);
    }
    for wrong in [
        ones(&[1, 3, 4, 5]),
        ones(&[2, 3, 5, 4]),
        x.to_kind(Kind::BFloat16),
        x.to_kind(Kind::Double),
        Tensor::new(),
    ] {
        for result in both(&x, &vectors(), Epilogue::AddRelu(&wrong)) {
            assert_refused(result, "the residual must be [2, 3, 4, 5] of Float");
        }
    }
}

#[test]
fn an_activation_has_two_or_four_dimensions() {
    for x in [ones(&[3]), ones(&[2, 3, 4]), ones(&[2, 3, 4, 5, 6])] {
        assert_refused(moments(&x), "[B, C] or [B, C, H, W]");
        for result in both(&x, &vectors(), Epilogue::Nothing) {
            assert_refused(result, "[B, C] or [B, C, H, W]");
        }
    }
}

#[test]
fn statistics_need_values() {
    assert_refused(moments(&ones(&[0, 3])), "values per channel");
    for batch in [0, 1] {
        let [normalised, trained] = both(&ones(&[batch, 3]), &vectors(), Epilogue::Nothing);
        assert_eq!(normalised.unwrap().size(), [batch, 3]);
        assert_refused(trained, "fewer than 2 values per channel");
    }
}

#[test]
fn a_weight_that_shrinks_before_the_backward_pass_is_an_error() {
    let mut vectors = vectors();
    vectors[0] = ones(&[3]).set_requires_grad(true);
    let [_, y] = both(&ones(&SHAPE), &vectors, Epilogue::Relu);
    vectors[0].set_data(&ones(&[1]));
    let passed = y.unwrap().sum(Kind::Float).f_backward();
    assert_refused(passed.map_err(TorchError::from), "the weight must be [3]");
}

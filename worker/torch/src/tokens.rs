//! Linear layers and attention for transformers, with backward passes.
//!
//! A CPU computes them in float32, with the loops of `cpp/cpu/`. No bit of an image's output then depends on the number of threads, or
//! on the other images of its batch.

use tch::Tensor;

use crate::TorchError;
use crate::shim::{checked, m2t_attend, m2t_linear};

/// What a linear layer first applies to its input.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Prologue {
    Nothing = 0,
    /// The backward pass computes it again. Keeping its output would take a fifth of a transformer's activations.
    Gelu = 1,
}

/// Maps `x`, `[…, from]`, to `[…, to]` on any device.
pub fn linear(
    x: &Tensor,
    weight: &Tensor,
    bias: Option<&Tensor>,
    prologue: Prologue,
) -> Result<Tensor, TorchError> {
    let bias = bias.map_or(std::ptr::null(), Tensor::as_ptr);
    let mut y = Tensor::new();
    // SAFETY: all tensors are live, the shim checks their shapes and types, and it replaces the one that nobody else uses.
    checked(unsafe { m2t_linear(x.as_ptr(), weight.as_ptr(), bias, prologue as u8, y.as_mut_ptr()) })?;
    Ok(y)
}

/// Computes attention without a mask on a CPU. All tensors are `[B, heads, tokens, width]`, and `scale` must be positive.
pub fn attend(query: &Tensor, key: &Tensor, value: &Tensor, scale: f64) -> Result<Tensor, TorchError> {
    let mut y = Tensor::new();
    // SAFETY: as in `linear`.
    checked(unsafe {
        m2t_attend(
            query.as_ptr(),
            key.as_ptr(),
            value.as_ptr(),
            scale,
            y.as_mut_ptr(),
        )
    })?;
    Ok(y)
}

#[cfg(test)]
mod tests {
    use itertools::iproduct;
    use tch::{Device, Kind};

    use super::*;

    fn random(sides: &[i64]) -> Tensor {
        Tensor::randn(sides, (Kind::Float, Device::Cpu))
    }

    /// Compares output and gradients with those of `reference` in float64.
    fn assert_agrees(
        inputs: &[Tensor],
        own: impl Fn(&[Tensor]) -> Tensor,
        reference: impl Fn(&[Tensor]) -> Tensor,
    ) {
        let direction = own(inputs).randn_like();
        let results = |kind, function: &dyn Fn(&[Tensor]) -> Tensor| {
            let leaves = Vec::from_iter(
                inputs
                    .iter()
                    .map(|x| x.to_kind(kind).detach().set_requires_grad(true)),
            );
            let y = function(&leaves);
            let mut all = Tensor::run_backward(&[(&y * &direction).sum(None)], &leaves, false, false);
            all.push(y);
            all
        };

        for (found, expected) in results(Kind::Float, &own)
            .iter()
            .zip(results(Kind::Double, &reference))
        {
            let error = ((found - &expected).abs().max() / (expected.abs().max() + 1.0)).double_value(&[]);
            assert!(error < 5e-5, "{inputs:?}: {error}");
        }
    }

    #[test]
    fn linear_layers_agree_with_libtorch() {
        let shapes = [[1, 1, 1], [7, 5, 3], [101, 64, 70], [50, 300, 17]];
        for ([n, from, to], prologue, n_inputs) in
            iproduct!(shapes, [Prologue::Nothing, Prologue::Gelu], [2, 3])
        {
            let inputs = [
                random(&[n, 2, from]).transpose(0, 1) * 4,
                random(&[to, from]),
                random(&[to]),
            ];
            assert_agrees(
                &inputs[..n_inputs],
                |of| linear(&of[0], &of[1], of.get(2), prologue).unwrap(),
                |of| match prologue {
                    Prologue::Nothing => of[0].linear(&of[1], of.get(2)),
                    Prologue::Gelu => of[0].gelu("none").linear(&of[1], of.get(2)),
                },
            );
        }
    }

    #[test]
    fn attention_agrees_with_libtorch() {
        let shapes = [[1, 1, 1], [1, 17, 8], [16, 16, 70], [197, 197, 64], [75, 300, 5]];
        for ([n_queries, n_keys, width], scale) in iproduct!(shapes, [0.1, 2.0]) {
            assert_agrees(
                &[n_queries, n_keys, n_keys].map(|n| random(&[2, n, 3, width]).transpose(1, 2)),
                |of| attend(&of[0], &of[1], &of[2], scale).unwrap(),
                |of| {
                    (of[0].matmul(&of[1].transpose(2, 3)) * scale)
                        .softmax(-1, None)
                        .matmul(&of[2])
                },
            );
        }
    }

    #[test]
    fn values_that_are_not_finite_reach_the_output() {
        for value in [f64::NAN, f64::INFINITY] {
            let ones = random(&[1, 1, 9, 4]).ones_like();
            let x = ones.copy();
            let _ = x.view(-1).get(5).fill_(value);

            for y in [
                attend(&ones, &x, &ones, 1.0),
                linear(&x, &random(&[4, 4]), None, Prologue::Gelu),
            ] {
                assert!(!y.unwrap().sum(None).double_value(&[]).is_finite());
            }
        }
    }

    #[test]
    fn wrong_shapes_and_types_are_errors() {
        let x = random(&[1, 2, 3, 4]);
        assert!(attend(&x, &x, &random(&[1, 2, 2, 4]), 1.0).is_err());
        assert!(attend(&x, &x.to_kind(Kind::Half), &x, 1.0).is_err());
        assert!(linear(&x, &random(&[4, 5]), None, Prologue::Nothing).is_err());
        assert!(linear(&x, &random(&[4, 4]), Some(&random(&[3])), Prologue::Nothing).is_err());
    }
}

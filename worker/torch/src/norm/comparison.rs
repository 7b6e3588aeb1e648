//! Compares an operation of [`crate::norm`] with its formula, written in libtorch's operations of a wider type.

use tch::{Device, Kind, Tensor};

use super::kernels::Operation;
use super::{Affine, Blend, Epilogue, Statistics};
use crate::TorchError;

const EPSILON: f64 = 1e-5;
const MOMENTUM: f64 = 0.1;
const MEAN_SHARE: f64 = 0.3;
const VARIANCE_SHARE: f64 = 0.4;
/// Largest error of arithmetic in float32, as a share of the largest value of a result.
const OF_FLOAT32: f64 = 1e-5;

const SUMS: [&str; 2] = ["gradient of the weight", "gradient of the bias"];

/// What follows the normalisation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    Nothing,
    Relu,
    AddRelu,
    Silu,
}

/// The inputs of a layer, and the gradient of its output.
#[derive(Debug)]
pub struct Case {
    pub x: Tensor,
    residual: Tensor,
    dy: Tensor,
    /// The gradient of the output's second use, if it has one.
    dy_of_fork: Option<Tensor>,
    /// Weight, bias, mean and variance.
    vectors: [Tensor; 4],
    ending: Ending,
}

/// The results of an operation with their names, the output first.
pub type Results = Vec<(&'static str, Tensor)>;

/// The result that is furthest from the formula.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Deviation {
    pub result: &'static str,
    /// As a multiple of what rounding explains. Infinite if a value is NaN.
    pub size: f64,
}

/// Returns half a unit in the last place of a 16-bit type, as a share of the value.
fn half_a_unit(kind: Kind) -> Option<f64> {
    match kind {
        Kind::BFloat16 => Some(1.0 / 256.0),
        Kind::Half => Some(1.0 / 2048.0),
        _ => None,
    }
}

impl Ending {
    pub const ALL: [Self; 4] = [Self::Nothing, Self::Relu, Self::AddRelu, Self::Silu];
}

impl Deviation {
    pub fn is_rounding(self) -> bool {
        self.size <= 1.0
    }
}

impl Case {
    /// Makes up activations of the shape `[B, C]` or `[B, C, H, W]`, with their channels last.
    pub fn new(shape: &[i64], ending: Ending, (kind, device): (Kind, Device), seed: u32) -> Self {
        let n_channels = shape[1];
        let noise = |n, stream: u32| noise(n, f64::from(seed) + 0.1 * f64::from(stream), device);
        let rows = |stream| noise(shape.iter().product(), stream).view([-1, n_channels]);
        let activation = |rows: Tensor| match *shape {
            [b, c, h, w] => rows.to_kind(kind).view([b, h, w, c]).permute([0, 3, 1, 2]),
            _ => rows.to_kind(kind),
        };

        let level = noise(n_channels, 0) * 2.0;
        Self {
            x: activation(rows(1) * (noise(n_channels, 2) + 2.0) + &level),
            residual: activation(rows(3)),
            // Sums of a gradient around zero would hide a missing row.
            dy: activation(rows(4) + 0.5),
            dy_of_fork: None,
            vectors: [
                noise(n_channels, 5) * 2.0,
                noise(n_channels, 6),
                noise(n_channels, 7) + level,
                noise(n_channels, 8) + 1.5,
            ],
            ending,
        }
    }

    /// Gives the output a second use, as the shortcut of the next block is.
    pub fn forked(self) -> Self {
        // In 16 bits the sum of these two is exact.
        let dy = (&self.dy * 32.0).round() / 32.0;
        let dy_of_fork = Some((&self.residual * 32.0).round() / 32.0);
        Self {
            dy,
            dy_of_fork,
            ..self
        }
    }

    /// Returns an equal case in memory of its own, which one call of [`Self::run`] may use up.
    pub fn copy(&self) -> Self {
        self.converted(self.x.kind(), Kind::Float)
    }

    /// Computes the operation, and its backward pass if it has one.
    pub fn run(self, operation: Operation) -> Result<Results, TorchError> {
        let case = self.with_gradients_for(operation);
        let [weight, bias, mean, variance] = &case.vectors;
        let affine = Affine { weight, bias };
        let statistics = Statistics { mean, variance };
        let epilogue = match case.ending {
            Ending::Nothing => Epilogue::Nothing,
            Ending::Relu => Epilogue::Relu,
            Ending::Silu => Epilogue::Silu,
            Ending::AddRelu => Epilogue::AddRelu(&case.residual),
        };

        let x = case.x.shallow_clone();
        let own = || [mean, variance].map(Tensor::shallow_clone);
        let (y, moments) = match operation {
            Operation::Normalise => (super::normalise(x, affine, statistics, EPSILON, epilogue)?, own()),
            Operation::BlendedNorm => {
                let blend = Blend {
                    base: own(),
                    mean_share: MEAN_SHARE,
                    variance_share: VARIANCE_SHARE,
                };
                super::blended_norm(x, affine, blend, EPSILON, epilogue)?
            }
            Operation::BatchNorm => (
                super::batch_norm(&x, affine, statistics, (MOMENTUM, EPSILON), epilogue)?,
                own(),
            ),
            Operation::FixedNorm => (
                super::fixed_norm(&x, affine, statistics, EPSILON, epilogue)?,
                own(),
            ),
        };

        let gradients = case.gradients(&y)?;
        Ok(results(y, moments, gradients))
    }

    /// Runs the operation, and compares all its results with the formula in the type `exact`.
    pub fn deviation(&self, operation: Operation, exact: Kind) -> Result<Deviation, TorchError> {
        let found = self.copy().run(operation)?;
        let (expected, gain) = self.converted(exact, exact).formula(operation, &found[0].1)?;

        let mut sizes = Vec::new();
        for ((name, found), (_, expected)) in found.iter().zip(&expected) {
            // Even a result that is all but zero has the rounding of its terms, which are about `gain`.
            let n_terms = if SUMS.contains(name) {
                self.x.numel() / found.numel()
            } else {
                1
            };
            let mut allowed = expected.abs().max().maximum(&(&gain * n_terms as f64)) * OF_FLOAT32;
            if let Some(share) = half_a_unit(found.kind()) {
                allowed = expected.abs() * share + allowed;
            }

            let errors = (found.to_kind(exact) - expected).abs() / allowed;
            sizes.push(errors.nan_to_num(f64::INFINITY, f64::INFINITY, None).max());
        }

        let sizes = Vec::<f64>::try_from(Tensor::stack(&sizes, 0).to_kind(Kind::Double))?;
        let all = found
            .iter()
            .zip(sizes)
            .map(|(&(result, _), size)| Deviation { result, size });
        Ok(all
            .max_by(|a, b| a.size.total_cmp(&b.size))
            .expect("an operation has an output"))
    }

    /// Returns the results, and the largest factor by which the layer magnifies its input, at least 1.
    ///
    /// `found` is the output to compare. Rounding decides on which side of the ReLU a value near zero falls, and with it
    /// a whole gradient, so the formula's backward pass takes the sides from `found`.
    fn formula(self, operation: Operation, found: &Tensor) -> Result<(Results, Tensor), TorchError> {
        let case = self.with_gradients_for(operation);
        let [weight, bias, mean, variance] = &case.vectors;
        let (others, spread): (&[i64], &[i64]) = match case.x.dim() {
            4 => (&[0, 2, 3], &[-1, 1, 1]),
            _ => (&[0], &[-1]),
        };

        let batch_mean = case.x.mean_dim(others, false, None);
        let batch_variance = (&case.x - batch_mean.view(spread))
            .square()
            .mean_dim(others, false, None);
        let n = (case.x.numel() / mean.numel()) as f64;

        let own = || [mean, variance].map(Tensor::shallow_clone);
        let ([by_mean, by_variance], moments) = match operation {
            Operation::Normalise | Operation::FixedNorm => (own(), own()),
            Operation::BlendedNorm => {
                let by = [
                    mean + &batch_mean * MEAN_SHARE,
                    variance + &batch_variance * VARIANCE_SHARE,
                ];
                (by, [batch_mean, batch_variance])
            }
            Operation::BatchNorm => {
                let unbiased = &batch_variance * (n / (n - 1.0));
                let running = [
                    mean.lerp(&batch_mean, MOMENTUM),
                    variance.lerp(&unbiased, MOMENTUM),
                ];
                ([batch_mean, batch_variance], running)
            }
        };

        let inverse = (by_variance + EPSILON).rsqrt();
        let gain = inverse.detach().max().clamp_min(1.0);
        let scale = weight * inverse;
        let mut y = (&case.x - by_mean.view(spread)) * scale.view(spread) + bias.view(spread);
        if case.ending == Ending::AddRelu {
            y += &case.residual;
        }
        if case.ending == Ending::Silu {
            y = y.silu();
        }

        if matches!(case.ending, Ending::Nothing | Ending::Silu) {
            let gradients = case.gradients(&y)?;
            return Ok((results(y, moments, gradients), gain));
        }
        let gradients = case.gradients(&(&y * found.gt(0.0)))?;
        Ok((results(y.relu(), moments, gradients), gain))
    }

    fn converted(&self, activations: Kind, vectors: Kind) -> Self {
        let copy = |x: &Tensor, kind| x.to_dtype(kind, false, true);
        Self {
            x: copy(&self.x, activations),
            residual: copy(&self.residual, activations),
            dy: copy(&self.dy, activations),
            dy_of_fork: self.dy_of_fork.as_ref().map(|dy| copy(dy, activations)),
            vectors: self.vectors.each_ref().map(|vector| copy(vector, vectors)),
            ending: self.ending,
        }
    }

    fn with_gradients_for(self, operation: Operation) -> Self {
        for leaf in self.leaves() {
            let _ = leaf.set_requires_grad(operation.has_backward());
        }
        self
    }

    fn leaves(&self) -> Vec<&Tensor> {
        let mut leaves = vec![&self.x, &self.vectors[0], &self.vectors[1]];
        leaves.extend((self.ending == Ending::AddRelu).then_some(&self.residual));
        leaves
    }

    fn gradients(&self, y: &Tensor) -> Result<Vec<Tensor>, TorchError> {
        if !y.requires_grad() {
            return Ok(Vec::new());
        }

        let second = super::fork(y)?;
        let mut outputs = vec![[y, &self.dy]];
        outputs.extend(self.dy_of_fork.as_ref().map(|dy| [&second, dy]));
        crate::autograd::gradients(&outputs, &self.leaves())
    }
}

fn results(y: Tensor, [mean, variance]: [Tensor; 2], gradients: Vec<Tensor>) -> Results {
    let names = [
        "gradient of the input",
        SUMS[0],
        SUMS[1],
        "gradient of the residual",
    ];

    let forward = [("output", y), ("mean", mean), ("variance", variance)];
    let all = forward.into_iter().chain(names.into_iter().zip(gradients));
    all.map(|(name, tensor)| (name, tensor.detach())).collect()
}

/// Returns numbers between −1 and 1 without a pattern. It leaves libtorch's generator alone.
fn noise(n: i64, seed: f64, device: Device) -> Tensor {
    let i = Tensor::ones([n], (Kind::Double, device)).cumsum(0, Kind::Double);
    ((&i * 0.618_033_988_749_895 + 100.0 * seed) * i)
        .sin()
        .to_kind(Kind::Float)
}

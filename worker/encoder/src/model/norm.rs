//! The normalisation of the student, of the teacher with momentum statistics, and of evaluations.
//!
//! None of them changes the state. The caller keeps the statistics of a forward pass until the step commits.

pub mod groups;

use std::sync::Arc;

pub use m2t_common::network::EPSILON;
use m2t_common::network::layout::{LayoutPrefix, NormId, NormLayer, ParameterLayout};
use m2t_torch::norm::{self, Affine, Blend, Epilogue};
use tch::{Device, Kind, Tensor};

/// Momentum of the running statistics of a [`BatchNorm`].
pub const RUNNING_MOMENTUM: f64 = m2t_common::Recipe::RUNNING_MOMENTUM;

pub trait Normalise {
    /// `x` is `[B, C]` or `[B, C, H, W]`, the affine parameters are `[C]`. Applies the epilogue, too.
    fn normalise(&mut self, layer: NormId, x: Tensor, affine: Affine<'_>, epilogue: Epilogue<'_>) -> Tensor;
}

/// Mean and variance of every channel of a network, as two flat vectors `[ΣC]`.
#[derive(Debug)]
pub struct Statistics {
    pub mean: Tensor,
    pub var: Tensor,
    layers: Arc<[NormLayer]>,
}

impl Statistics {
    /// Starts with mean 0 and variance 1 for the layers of `prefix`.
    pub fn new(layout: &ParameterLayout, prefix: LayoutPrefix, options: (Kind, Device)) -> Self {
        Self {
            mean: Tensor::zeros([prefix.n_channels], options),
            var: Tensor::ones([prefix.n_channels], options),
            layers: layout.norms[..prefix.n_norms].into(),
        }
    }

    /// Applies `change` to the mean, then to the variance.
    pub fn map(&self, change: impl Fn(&Tensor) -> Tensor) -> Self {
        self.with_values(change(&self.mean), change(&self.var))
    }

    /// Uses other vectors for the same layers.
    pub fn with_values(&self, mean: Tensor, var: Tensor) -> Self {
        let layers = Arc::clone(&self.layers);
        Self { mean, var, layers }
    }

    /// Returns a copy of the layers of `prefix`.
    #[must_use]
    pub fn first(&self, prefix: LayoutPrefix) -> Self {
        Self {
            layers: self.layers[..prefix.n_norms].into(),
            ..self.map(|all| all.narrow(0, 0, prefix.n_channels).copy())
        }
    }

    /// Takes the values of the first `n_channels` from `other`.
    pub fn copy_first(&mut self, n_channels: i64, other: &Self) {
        for (own, other) in [(&self.mean, &other.mean), (&self.var, &other.var)] {
            own.narrow(0, 0, n_channels)
                .copy_(&other.narrow(0, 0, n_channels));
        }
    }

    /// Returns the number of channels of each layer.
    pub fn widths(&self) -> Vec<i64> {
        self.layers.iter().map(|layer| layer.channels).collect()
    }

    pub fn epsilon(&self, layer: NormId) -> f64 {
        self.layers[layer.0].epsilon
    }

    /// Returns views of a layer's mean and variance, `[C]` each.
    pub fn layer(&self, layer: NormId) -> [Tensor; 2] {
        let NormLayer { offset, channels, .. } = self.layers[layer.0];
        [&self.mean, &self.var].map(|all| all.narrow(0, offset, channels))
    }
}

/// Normalises by the statistics of the rank's own images, and updates its pending running statistics.
pub struct BatchNorm {
    pub running: Statistics,
}

impl BatchNorm {
    /// Begins with a copy of the running statistics.
    pub fn new(history: &Statistics) -> Self {
        let running = history.map(Tensor::copy);
        Self { running }
    }
}

impl Normalise for BatchNorm {
    fn normalise(&mut self, layer: NormId, x: Tensor, affine: Affine<'_>, epilogue: Epilogue<'_>) -> Tensor {
        let [mean, var] = self.running.layer(layer);
        let running = statistics(&mean, &var);
        norm::batch_norm(
            &x,
            affine,
            running,
            (RUNNING_MOMENTUM, self.running.epsilon(layer)),
            epilogue,
        )
        .expect(SHAPES)
    }
}

/// Statistics that a rank's teacher measures on one view, kept for the commit.
#[derive(Debug)]
pub struct BatchMoments {
    /// Mean and *biased* variance of each channel.
    pub batch: Statistics,
    /// Values per channel, for each layer.
    pub counts: Vec<i64>,
}

/// Normalises with momentum statistics: the batch's moments blended with the history (paper, section 3.2).
///
/// The mean is α·m + (1−α)·μ, and the variance α·v·n/(n−1) + (1−α)·σ², where v is already unbiased. The
/// second n/(n−1) is the published behaviour. One value serves one forward pass.
pub struct TeacherNorm {
    /// (1−α)·μ and (1−α)·σ². Each layer adds the share of its batch.
    blended: Statistics,
    /// α(i) of the schedule.
    alpha: f64,
    /// Moments of the batch, by layer.
    means: Vec<Tensor>,
    variances: Vec<Tensor>,
    counts: Vec<i64>,
}

impl TeacherNorm {
    pub fn new(history: &Statistics, alpha: f64) -> Self {
        Self {
            blended: history.map(|x| x * (1.0 - alpha)),
            alpha,
            means: history.mean.split_with_sizes(history.widths(), 0),
            variances: history.var.split_with_sizes(history.widths(), 0),
            counts: vec![0; history.layers.len()],
        }
    }

    /// Returns what the pass measured. A layer that it did not reach has the values of the history.
    pub fn into_moments(self) -> BatchMoments {
        let [mean, var] = [self.means, self.variances].map(|layers| Tensor::cat(&layers, 0));
        BatchMoments {
            batch: self.blended.with_values(mean, var),
            counts: self.counts,
        }
    }
}

impl Normalise for TeacherNorm {
    fn normalise(&mut self, layer: NormId, x: Tensor, affine: Affine<'_>, epilogue: Epilogue<'_>) -> Tensor {
        let n = values_a_channel(&x);
        let blend = Blend {
            base: self.blended.layer(layer),
            mean_share: self.alpha,
            variance_share: self.alpha * twice_unbiased(n),
        };
        let (y, moments) =
            norm::blended_norm(x, affine, blend, self.blended.epsilon(layer), epilogue).expect(SHAPES);

        [self.means[layer.0], self.variances[layer.0]] = moments;
        self.counts[layer.0] = n;
        y
    }
}

/// Normalises with fixed statistics, for evaluation.
pub struct FrozenNorm<'a> {
    pub statistics: &'a Statistics,
}

impl Normalise for FrozenNorm<'_> {
    fn normalise(&mut self, layer: NormId, x: Tensor, affine: Affine<'_>, epilogue: Epilogue<'_>) -> Tensor {
        let [mean, var] = self.statistics.layer(layer);
        norm::normalise(
            x,
            affine,
            statistics(&mean, &var),
            self.statistics.epsilon(layer),
            epilogue,
        )
        .expect(SHAPES)
    }
}

/// Normalises by the moments of the batch, and stores them.
pub struct MeasuringNorm {
    pub statistics: Statistics,
}

impl Normalise for MeasuringNorm {
    fn normalise(&mut self, layer: NormId, x: Tensor, affine: Affine<'_>, epilogue: Epilogue<'_>) -> Tensor {
        let [mut mean, mut var] = self.statistics.layer(layer);
        let [batch_mean, batch_var] = norm::moments(&x).expect(SHAPES);
        mean.copy_(&batch_mean);
        var.copy_(&batch_var);

        norm::normalise(
            x,
            affine,
            statistics(&mean, &var),
            self.statistics.epsilon(layer),
            epilogue,
        )
        .expect(SHAPES)
    }
}

/// Normalises the first layers of a network by fixed statistics, and leaves the others to `rest`.
pub struct PartlyFixedNorm<'a, N> {
    pub n_fixed: usize,
    pub fixed: &'a Statistics,
    pub rest: N,
}

impl<N: Normalise> Normalise for PartlyFixedNorm<'_, N> {
    fn normalise(&mut self, layer: NormId, x: Tensor, affine: Affine<'_>, epilogue: Epilogue<'_>) -> Tensor {
        if layer.0 >= self.n_fixed {
            return self.rest.normalise(layer, x, affine, epilogue);
        }

        let [mean, var] = self.fixed.layer(layer);
        by_fixed(
            x,
            affine,
            statistics(&mean, &var),
            self.fixed.epsilon(layer),
            epilogue,
        )
    }
}

/// Normalises by statistics without a gradient, and records a backward pass if any operand needs one.
fn by_fixed(
    x: Tensor,
    affine: Affine<'_>,
    by: norm::Statistics<'_>,
    epsilon: f64,
    epilogue: Epilogue<'_>,
) -> Tensor {
    let operands = [&x, affine.weight, affine.bias].into_iter();
    if operands.chain(epilogue.residual()).any(Tensor::requires_grad) {
        norm::fixed_norm(&x, affine, by, epsilon, epilogue).expect(SHAPES)
    } else {
        norm::normalise(x, affine, by, epsilon, epilogue).expect(SHAPES)
    }
}

/// Normalisation can fail only because of shapes, which the network determines.
const SHAPES: &str = "a layer has the statistics of its channels";

fn statistics<'a>(mean: &'a Tensor, variance: &'a Tensor) -> norm::Statistics<'a> {
    norm::Statistics { mean, variance }
}

/// Returns (n/(n−1))²: one factor makes a biased variance unbiased, the other is the published n/(n−1).
fn twice_unbiased(n: i64) -> f64 {
    (n as f64 / (n - 1) as f64).powi(2)
}

/// Returns B·H·W for `[B, C, H, W]` and B for `[B, C]`.
fn values_a_channel(x: &Tensor) -> i64 {
    let size = x.size();
    size.iter().product::<i64>() / size[1]
}

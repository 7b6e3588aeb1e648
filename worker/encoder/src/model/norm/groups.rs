//! BatchNorm over other images than those of one pass: over a part of them, or over those of all devices.
//!
//! A synchronised norm has the mathematics of PyTorch's `SyncBatchNorm`, and exchanges one row per device in each direction:
//!
//! ```text
//! forward:   count, mean and variance  ─►  the moments of the batch  ─►  y = x̂·weight + bias, as if they were constants
//! backward:  Σg and Σg·x̂               ─►  their means over the batch  ─►  ∂x −= weight/σ·(mean(g) + x̂·mean(g·x̂))
//! ```
//! The two sums are the gradients of bias and weight, so the fused kernels for fixed statistics serve both directions.

use std::fmt::Debug;
use std::sync::Arc;

use m2t_torch::cuda::catch_failure;
use m2t_torch::norm::{self, Affine, Epilogue};
use m2t_torch::stream::constant;
use m2t_torch::{TorchError, autograd};
use tch::{Kind, Tensor};

use super::{
    BatchMoments, BatchNorm, NormId, Normalise, RUNNING_MOMENTUM, SHAPES, Statistics, TeacherNorm,
    statistics, values_a_channel,
};

/// The devices with which a norm is synchronised. All must call it in one order.
///
/// A failure does not end the pass, which may be inside autograd. The owner of the peers must drop the results afterwards.
pub trait NormPeers: Debug + Send + Sync {
    /// Returns the `row` of each device, [devices, n].
    fn gather(&self, row: Tensor) -> Tensor;

    fn fail(&self, error: TorchError);
}

/// The images that share their statistics in the passes of one network.
#[derive(Debug)]
pub enum NormGroups {
    /// The images of a pass, in consecutive groups whose sizes have these proportions.
    Own(Vec<i64>),
    /// Those of all devices.
    All(Arc<dyn NormPeers>),
}

/// BatchNorm with running statistics, for any [`NormGroups`].
pub enum RunningNorm {
    Own(Grouped<BatchNorm>),
    All(SynchronisedNorm),
}

/// Gives each group of a pass's images its own norm.
pub struct Grouped<N> {
    sizes: Vec<i64>,
    norms: Vec<N>,
}

pub struct SynchronisedNorm {
    running: Statistics,
    peers: Arc<dyn NormPeers>,
}

/// What the backward pass of a synchronised norm needs.
struct Saved {
    x: Tensor,
    weight: Tensor,
    /// Mean and biased variance of the whole batch, and its values per channel.
    moments: [Tensor; 2],
    count: Tensor,
    epsilon: f64,
}

impl RunningNorm {
    /// Begins with a copy of the running statistics.
    pub fn new(history: &Statistics, groups: &NormGroups) -> Self {
        match groups {
            NormGroups::Own(sizes) => Self::Own(Grouped::new(sizes, || BatchNorm::new(history))),
            NormGroups::All(peers) => Self::All(SynchronisedNorm {
                running: history.map(Tensor::copy),
                peers: Arc::clone(peers),
            }),
        }
    }

    /// Returns the running statistics. Those of several groups are averaged, as those of slices are.
    pub fn into_running(self) -> Statistics {
        match self {
            Self::All(norm) => norm.running,
            Self::Own(mut grouped) if grouped.norms.len() == 1 => grouped.norms.remove(0).running,
            Self::Own(Grouped { sizes, norms }) => {
                let all = Vec::from_iter(norms.iter().map(|norm| &norm.running));
                let [counts, means, variances] = side_by_side(&sizes, &all);
                let [mean, var] = [means, variances].map(|values| weighted_mean(&counts, &values));
                all[0].with_values(mean, var)
            }
        }
    }
}

impl Normalise for RunningNorm {
    fn normalise(&mut self, layer: NormId, x: Tensor, affine: Affine<'_>, epilogue: Epilogue<'_>) -> Tensor {
        match self {
            Self::Own(norm) => norm.normalise(layer, x, affine, epilogue),
            Self::All(norm) => norm.normalise(layer, x, affine, epilogue),
        }
    }
}

impl<N> Grouped<N> {
    pub fn new(sizes: &[i64], norm: impl Fn() -> N) -> Self {
        Self {
            sizes: sizes.to_vec(),
            norms: sizes.iter().map(|_| norm()).collect(),
        }
    }
}

impl Grouped<TeacherNorm> {
    /// Returns the moments over all groups.
    pub fn into_moments(self) -> BatchMoments {
        let mut groups = Vec::from_iter(self.norms.into_iter().map(TeacherNorm::into_moments));
        if groups.len() == 1 {
            return groups.remove(0);
        }

        let all = Vec::from_iter(groups.iter().map(|group| &group.batch));
        let [counts, means, variances] = side_by_side(&self.sizes, &all);
        let [mean, var] = pooled(&counts, &means, &variances);
        let of_layer = |layer: usize| groups.iter().map(|group| group.counts[layer]).sum();
        BatchMoments {
            batch: all[0].with_values(mean, var),
            counts: (0..groups[0].counts.len()).map(of_layer).collect(),
        }
    }
}

impl<N: Normalise> Normalise for Grouped<N> {
    fn normalise(&mut self, layer: NormId, x: Tensor, affine: Affine<'_>, epilogue: Epilogue<'_>) -> Tensor {
        if let [only] = &mut self.norms[..] {
            return only.normalise(layer, x, affine, epilogue);
        }

        // A backbone may have several rows for each image.
        let n_rows = x.size()[0] / self.sizes.iter().sum::<i64>();
        let lengths = Vec::from_iter(self.sizes.iter().map(|size| size * n_rows));
        let residuals = epilogue.residual().map(|all| all.split_with_sizes(&lengths, 0));

        let mut outputs = Vec::new();
        for (group, (norm, x)) in self
            .norms
            .iter_mut()
            .zip(x.split_with_sizes(&lengths, 0))
            .enumerate()
        {
            let epilogue = match (epilogue, &residuals) {
                (Epilogue::Add(_), Some(all)) => Epilogue::Add(&all[group]),
                (Epilogue::AddRelu(_), Some(all)) => Epilogue::AddRelu(&all[group]),
                (other, _) => other,
            };
            outputs.push(norm.normalise(layer, x, affine, epilogue));
        }
        Tensor::cat(&outputs, 0)
    }
}

impl Normalise for SynchronisedNorm {
    fn normalise(&mut self, layer: NormId, x: Tensor, affine: Affine<'_>, epilogue: Epilogue<'_>) -> Tensor {
        let [mean, var] = norm::moments(&x).expect(SHAPES);
        let n_channels = mean.size()[0];
        let count = Tensor::full([1], values_a_channel(&x), (mean.kind(), mean.device()));
        let table = self.peers.gather(Tensor::cat(&[&count, &mean, &var], 0));

        let columns = table
            .to_kind(Kind::Double)
            .split_with_sizes([1, n_channels, n_channels], 1);
        let count = columns[0].sum(None);
        let [mean, var] = pooled(&columns[0], &columns[1], &columns[2]).map(|all| all.to_kind(table.kind()));

        let [mut running_mean, mut running_var] = self.running.layer(layer);
        let _ = running_mean.lerp_(&mean, RUNNING_MOMENTUM);
        let _ = running_var.lerp_(&(&var * (&count / (&count - 1.0))), RUNNING_MOMENTUM);

        let epsilon = self.running.epsilon(layer);
        let by = statistics(&mean, &var);
        let mut operands = [&x, affine.weight, affine.bias].map(Tensor::shallow_clone);
        if x.requires_grad() {
            let saved = Saved {
                x: x.detach(),
                weight: affine.weight.detach(),
                moments: [&mean, &var].map(Tensor::shallow_clone),
                count,
                epsilon,
            };
            let peers = Arc::clone(&self.peers);
            operands = autograd::intercept(operands, move |gradients| {
                let corrected = catch_failure(|| saved.input_gradient(&gradients, &*peers));
                let corrected = corrected.unwrap_or_else(|error| Err(error.into()));
                corrected.map_err(|error| peers.fail(error)).ok()
            });
        }

        let [x, weight, bias] = operands;
        super::by_fixed(
            x,
            Affine {
                weight: &weight,
                bias: &bias,
            },
            by,
            epsilon,
            epilogue,
        )
    }
}

impl Saved {
    /// Adds the paths through the batch's mean and variance to the gradient of x.
    fn input_gradient(
        &self,
        [of_x, of_weight, of_bias]: &[Tensor; 3],
        peers: &dyn NormPeers,
    ) -> Result<Tensor, TorchError> {
        let [mean, var] = &self.moments;
        let sums = peers.gather(Tensor::cat(&[of_weight, of_bias], 0));
        let sums = sums.sum_dim_intlist(0, false, None).view([2, -1]);

        let factors = sums * (&self.weight * (var + self.epsilon).rsqrt() / -&self.count);
        let correction = Affine {
            weight: &factors.get(0),
            bias: &factors.get(1),
        };
        norm::normalise(
            self.x.copy(),
            correction,
            statistics(mean, var),
            self.epsilon,
            Epilogue::Add(of_x),
        )
    }
}

/// Returns the sizes [groups, 1], and the means and variances [groups, ΣC].
fn side_by_side(sizes: &[i64], groups: &[&Statistics]) -> [Tensor; 3] {
    let means = Tensor::stack(&Vec::from_iter(groups.iter().map(|group| &group.mean)), 0);
    let variances = Tensor::stack(&Vec::from_iter(groups.iter().map(|group| &group.var)), 0);
    [constant(sizes, means.device()).unsqueeze(1), means, variances]
}

/// Returns mean and biased variance over all rows, by the law of total variance. Sums of squares would cancel.
fn pooled(counts: &Tensor, means: &Tensor, variances: &Tensor) -> [Tensor; 2] {
    let mean = weighted_mean(counts, means);
    let var = weighted_mean(counts, &(variances + (means - &mean).square()));
    [mean, var]
}

fn weighted_mean(counts: &Tensor, rows: &Tensor) -> Tensor {
    (rows * counts).sum_dim_intlist(0, false, None) / counts.sum(None)
}

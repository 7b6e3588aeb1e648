//! A linear probe in closed form: ridge regression from an encoder's features to the classes of its images.
//!
//! The probe has no learning rate, and no state that a regroup could lose, because each evaluation solves it
//! again. Its sums are exact in any order, so the result does not depend on the placement. Features have unit
//! length and are rounded to multiples of 2⁻¹⁶. Their products are multiples of 2⁻³², which float64 adds
//! without rounding for up to two million images.

use anyhow::ensure;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Device, Kind, Tensor};

use crate::feature_cache::labels;

/// Features are rounded to multiples of 1 / `FINENESS`.
const FINENESS: f64 = 65_536.0;
/// Regularisation λ, as a share of the mean variance of a feature.
pub const RIDGE: f64 = 0.01;

/// Sums over the images with known classes.
#[derive(Debug)]
pub struct RidgeSums {
    /// Σ x·xᵀ, [D, D].
    products: Tensor,
    /// Σ x of each class, [classes, D].
    sums: Tensor,
    /// Images of each class, `[classes]`.
    counts: Tensor,
}

/// Maps features to one score per class.
#[derive(Debug)]
pub struct RidgeProbe {
    /// [D, classes].
    weight: Tensor,
    /// `[classes]`.
    bias: Tensor,
}

impl RidgeSums {
    pub fn none(width: i64, n_classes: u32) -> Self {
        let zeros = |size: &[i64]| Tensor::zeros(size, (Kind::Double, Device::Cpu));
        let n_classes = i64::from(n_classes);
        Self {
            products: zeros(&[width, width]),
            sums: zeros(&[n_classes, width]),
            counts: zeros(&[n_classes]),
        }
    }

    /// Adds images with unit-length features [n, D].
    pub fn add(&mut self, rows: &Tensor, classes: &[u32]) {
        let (rows, labels) = (rounded(rows), labels(classes));
        let ones = rows.new_ones([rows.size()[0]], (Kind::Double, Device::Cpu));
        self.products += rows.tr().matmul(&rows);
        let _ = self.sums.index_add_(0, &labels, &rows);
        let _ = self.counts.index_add_(0, &labels, &ones);
    }

    /// Sums over the images of all devices.
    pub fn over(mut self, group: &dyn Collective) -> Result<Self, TorchError> {
        for sum in [&mut self.products, &mut self.sums, &mut self.counts] {
            group.all_reduce_blocking(sum, ReduceOp::Sum)?;
        }
        Ok(self)
    }

    /// Solves W = (cov(x) + λ)⁻¹ cov(x, y), where y is 1 for an image's class and 0 for the others. λ is
    /// `ridge` times the mean variance of a feature. Fails if features are not finite.
    pub fn solve(&self, ridge: f64) -> anyhow::Result<RidgeProbe> {
        let (n, width) = (self.counts.sum(Kind::Double), self.products.size()[0]);
        let shares = &self.counts / &n; // [classes]
        let mean = self.sums.sum_dim_intlist([0].as_slice(), false, Kind::Double) / &n; // [D]
        let covariance: Tensor = &self.products / &n - mean.outer(&mean); // [D, D]
        let with_classes: Tensor = &self.sums / &n - shares.outer(&mean); // [classes, D]
        let lambda: Tensor = covariance.trace() * (ridge / width as f64) + 1e-12;
        ensure!(
            lambda.double_value(&[]).is_finite(),
            "the features of the encoder are not finite"
        );
        let regular = covariance + Tensor::eye(width, (Kind::Double, Device::Cpu)) * lambda;
        let factor = regular.f_linalg_cholesky(false)?;
        let weight = with_classes.tr().f_cholesky_solve(&factor, false)?; // [D, classes]
        let bias = shares - mean.unsqueeze(0).matmul(&weight).squeeze_dim(0);
        Ok(RidgeProbe { weight, bias })
    }
}

impl RidgeProbe {
    /// Returns one score per class for each row, [n, classes].
    pub fn scores(&self, rows: &Tensor) -> Tensor {
        rounded(rows).matmul(&self.weight) + &self.bias
    }
}

/// Converts to float64 on the CPU, in multiples of 2⁻¹⁶.
fn rounded(rows: &Tensor) -> Tensor {
    (rows.to_device(Device::Cpu).to_kind(Kind::Double) * FINENESS).round() / FINENESS
}

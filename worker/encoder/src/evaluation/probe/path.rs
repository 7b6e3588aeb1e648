//! Chooses the regularisation of the probe by leave-one-out cross-validation, without any further fit.

use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Kind, Tensor};

use super::{FINENESS, Moments, RidgeSums, rounded};
use crate::model::{labels, linear, to_vec};
use crate::progress;

/// Regularisations λ to choose from, as shares of the mean variance of a feature.
pub(super) const RIDGES: [f64; 11] = [0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0, 30.0, 100.0];
/// The most that one image adds to an error, so that sums stay far below 2⁶³.
const LARGEST_ERROR: f64 = 1e3;

/// The regression along the principal axes of the features, where each ridge is only a factor per axis.
#[derive(Debug)]
pub struct RidgePath<'a> {
    sums: &'a RidgeSums,
    moments: Moments,
    /// [D, D], an axis per column.
    axes: Tensor,
    /// 1 / (variance + λ), [ridges, D].
    inverses: Tensor,
    classes: Classes,
}

/// What the errors need of W [classes, D], the covariance of each class with each axis.
#[derive(Debug)]
enum Classes {
    /// W, in float32.
    Few(Tensor),
    /// With more classes than features: WᵀW in float32, and the mean of W's rows over the images.
    Many { products: Tensor, mean: Tensor },
}

/// Leave-one-out errors of the ridges, in multiples of 1 / `FINENESS`, so that they add up alike in any order.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RidgeErrors(pub(super) [i64; RIDGES.len()]);

impl<'a> RidgePath<'a> {
    /// Fails if features are not finite.
    pub fn new(sums: &'a RidgeSums) -> anyhow::Result<Self> {
        let _long = progress::long_call();
        let (moments, covariance) = sums.moments()?;
        let (variances, axes) = covariance.f_linalg_eigh("L")?;
        drop(covariance);
        let penalties = Tensor::from_slice(&RIDGES.map(|ridge| moments.penalty(ridge)));
        let inverses = (variances.clamp_min(0.0) + penalties.unsqueeze(1)).reciprocal();

        let blocks = sums.blocks_of_classes();
        let along_axes = |classes: &Tensor| sums.with_classes(&moments, classes).matmul(&axes);
        let classes = if moments.shares.numel() <= moments.mean.numel() {
            Classes::Few(along_axes(&Tensor::cat(&blocks, 0)).to_kind(Kind::Float))
        } else {
            let mut products = Tensor::zeros(axes.size(), tch::kind::FLOAT_CPU);
            let mut mean = moments.mean.zeros_like();
            for block in &blocks {
                let columns = along_axes(block).tr();
                mean += columns.mv(&moments.shares.index_select(0, block));
                let columns = columns.to_kind(Kind::Float).contiguous();
                products += linear(&columns, &columns, None);
            }
            Classes::Many { products, mean }
        };
        Ok(Self {
            sums,
            moments,
            axes,
            inverses,
            classes,
        })
    }

    /// Returns the squared error with which each ridge predicts the classes of training images [n, D], each by the
    /// probe that was fitted without it. The residual of an image grows by 1 / (1 − h) then, where h is its leverage.
    pub fn errors(&self, rows: &Tensor, classes: &[u32]) -> RidgeErrors {
        let along_axes = (rounded(rows) - &self.moments.mean).matmul(&self.axes); // [n, D]
        let leverages = (self.inverses.matmul(&along_axes.square().tr()) + 1.0) / self.moments.n; // [ridges, n]
        let kept: Tensor = 1.0 - leverages;

        let scaled = along_axes.to_kind(Kind::Float) * self.inverses.to_kind(Kind::Float).unsqueeze(1);
        let squares = self.squared_residuals(&scaled, &labels(classes)) / kept.clamp_min(1e-9).square();
        let whole = (squares.clamp(0.0, LARGEST_ERROR) * FINENESS)
            .round()
            .to_kind(Kind::Int64);
        progress::made();

        let mut errors = RidgeErrors::default();
        errors
            .0
            .copy_from_slice(&to_vec(&whole.sum_dim_intlist(1, false, None)));
        errors
    }

    /// Returns ‖t − W·s‖², [ridges, n], for each s in `scaled` [ridges, n, D]. t is the image's centred class.
    fn squared_residuals(&self, scaled: &Tensor, labels: &Tensor) -> Tensor {
        let shares = &self.moments.shares;
        let sum = |terms: Tensor| terms.sum_dim_intlist(-1, false, None).to_kind(Kind::Double);
        match &self.classes {
            Classes::Few(weight) => {
                let targets = labels.one_hot(shares.size()[0]) - shares;
                sum((linear(scaled, weight, None) - targets.to_kind(Kind::Float)).square_())
            }
            Classes::Many { products, mean } => {
                let of_targets = shares.dot(shares) + 1.0 - shares.index_select(0, labels) * 2.0;
                let along_targets = self.sums.with_classes(&self.moments, labels).matmul(&self.axes) - mean;
                let mut terms = linear(scaled, products, None);
                terms -= along_targets.to_kind(Kind::Float) * 2.0;
                terms *= scaled;
                sum(terms) + of_targets
            }
        }
    }
}

impl RidgeErrors {
    pub fn add(&mut self, other: Self) {
        for (own, other) in self.0.iter_mut().zip(other.0) {
            *own += other;
        }
    }

    /// Sums over the images of all devices.
    pub fn over(mut self, group: &dyn Collective) -> Result<Self, TorchError> {
        let sums = group.combine(&self.0, ReduceOp::Sum)?;
        self.0.copy_from_slice(&sums);
        Ok(self)
    }

    /// Returns the ridge with the least error; the largest of equally good ones.
    pub fn best_ridge(self) -> f64 {
        let best = self
            .0
            .into_iter()
            .zip(RIDGES)
            .rev()
            .min_by_key(|(error, _)| *error);
        best.expect("there are ridges").1
    }
}

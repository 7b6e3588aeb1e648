//! A linear probe in closed form: ridge regression from an encoder's features to the classes of its images.
//!
//! The probe has no learning rate, and no state that a regroup could lose, because each evaluation solves it
//! again. Its sums are exact in any order, so the result does not depend on the placement. Features have unit
//! length and are rounded to multiples of 2⁻¹⁶. Their products are multiples of 2⁻³², which float64 adds
//! without rounding for up to two million images. So a GPU, which sums the products, gets the bits of a CPU.
//!
//! No one regularisation suits both few and many labels, so leave-one-out cross-validation on the training images
//! chooses it.

mod fit;
mod path;

use anyhow::ensure;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Device, Kind, Tensor};

use crate::model::{labels, linear};
use crate::progress;

pub use fit::RidgeFit;
pub use path::{RidgeErrors, RidgePath};

/// Features are rounded to multiples of 1 / `FINENESS`.
const FINENESS: f64 = 65_536.0;
/// About so many training images suffice to choose a ridge.
pub const N_CHOOSING: u64 = 10_000;
/// Images, features or classes in one product.
const BLOCK: i64 = 256;

/// Sums over the images with known classes.
#[derive(Debug)]
pub struct RidgeSums {
    /// The lower triangle of Σ x·xᵀ, [D, D]. Only this one may be on a GPU, because it takes nearly all the time.
    products: Tensor,
    /// Σ x of each class, [classes, D].
    sums: Tensor,
    /// Images of each class, `[classes]`.
    counts: Tensor,
    /// More than D if the rows are coordinates in a part of the features' space.
    n_features: i64,
}

/// The means that follow from [`RidgeSums`].
#[derive(Debug)]
struct Moments {
    /// Number of images.
    n: f64,
    /// Of each class among them, `[classes]`.
    shares: Tensor,
    /// Of the features, `[D]`.
    mean: Tensor,
    mean_variance: f64,
}

/// Maps features to one score per class.
#[derive(Debug)]
pub struct RidgeProbe {
    /// float32 [classes, D].
    pub weight: Tensor,
    /// float32 `[classes]`.
    pub bias: Tensor,
}

impl RidgeSums {
    pub fn none(width: i64, n_classes: u32) -> Self {
        let zeros = |size: &[i64]| Tensor::zeros(size, (Kind::Double, Device::Cpu));
        let n_classes = i64::from(n_classes);
        Self {
            products: zeros(&[width, width]),
            sums: zeros(&[n_classes, width]),
            counts: zeros(&[n_classes]),
            n_features: width,
        }
    }

    /// Lets `device` sum the products.
    pub fn on(mut self, device: Device) -> Self {
        self.products = self.products.to_device(device);
        self
    }

    /// Adds images with features [n, D] of about unit length.
    pub fn add(&mut self, rows: &Tensor, classes: &[u32]) {
        self.add_products(rows, 1.0);
        self.add_to_classes(rows, classes, 1.0);
    }

    /// A `sign` of −1 takes the images out again, exactly.
    fn add_products(&mut self, rows: &Tensor, sign: f64) {
        let rows = rounded(rows).to_device(self.products.device());
        let signed = (&rows * sign).tr();
        for (band, of_band) in (1..).zip(self.products.split(BLOCK, 0).iter().zip(signed.split(BLOCK, 0))) {
            let (products, features) = of_band;
            let mut up_to_diagonal = products.slice(1, 0, band * BLOCK, 1);
            up_to_diagonal += features.matmul(&rows.slice(1, 0, band * BLOCK, 1));
        }
        progress::made();
    }

    fn add_to_classes(&mut self, rows: &Tensor, classes: &[u32], sign: f64) {
        let labels = labels(classes);
        let signs = Tensor::full(labels.size(), sign, (Kind::Double, Device::Cpu));
        let _ = self.sums.index_add_(0, &labels, &(rounded(rows) * sign));
        let _ = self.counts.index_add_(0, &labels, &signs);
    }

    /// Sums over the images of all devices.
    pub fn over(mut self, group: &dyn Collective) -> Result<Self, TorchError> {
        for sum in [&mut self.products, &mut self.sums, &mut self.counts] {
            group.all_reduce_blocking(sum, ReduceOp::Sum)?;
        }
        Ok(self)
    }

    /// Returns W = (cov(x) + λ)⁻¹ cov(x, y), where y is 1 for an image's class and 0 for the others. λ is `ridge` times
    /// the mean variance of a feature. Fails if features are not finite.
    pub fn probe(&self, ridge: f64) -> anyhow::Result<RidgeProbe> {
        let _long = progress::long_call();
        let (moments, covariance) = self.moments()?;
        let mut variances = covariance.diagonal(0, 0, 1);
        variances += moments.penalty(ridge);
        let factor = covariance.f_linalg_cholesky(false)?;

        let probe = RidgeProbe {
            weight: Tensor::empty(self.sums.size(), tch::kind::FLOAT_CPU),
            bias: moments.shares.to_kind(Kind::Float),
        };
        for classes in self.blocks_of_classes() {
            let weight = self
                .with_classes(&moments, &classes)
                .tr()
                .f_cholesky_solve(&factor, false)?
                .tr();
            let offsets = weight.mv(&moments.mean).to_kind(Kind::Float);
            let _ = probe
                .weight
                .shallow_clone()
                .index_copy_(0, &classes, &weight.to_kind(Kind::Float));
            let _ = probe.bias.shallow_clone().index_add_(0, &classes, &-offsets);
        }
        Ok(probe)
    }

    /// Also returns the lower triangle of the covariance, [D, D].
    fn moments(&self) -> anyhow::Result<(Moments, Tensor)> {
        let n = self.counts.sum(Kind::Double).double_value(&[]);
        let mean = self.sums.sum_dim_intlist(0, false, None) / n;
        let mut covariance = self.products.to_device(Device::Cpu) / n;
        let _ = covariance.addr_(&-&mean, &mean);

        let mean_variance = covariance.trace().double_value(&[]) / self.n_features as f64;
        ensure!(
            mean_variance.is_finite(),
            "the features of the encoder are not finite"
        );
        let shares = &self.counts / n;
        Ok((
            Moments {
                n,
                shares,
                mean,
                mean_variance,
            },
            covariance,
        ))
    }

    fn blocks_of_classes(&self) -> Vec<Tensor> {
        Tensor::arange(self.counts.size()[0], tch::kind::INT64_CPU).split(BLOCK, 0)
    }

    /// Returns the covariance of each of these `classes` with the features, [classes, D].
    fn with_classes(&self, moments: &Moments, classes: &Tensor) -> Tensor {
        self.sums.index_select(0, classes) / moments.n
            - moments.shares.index_select(0, classes).outer(&moments.mean)
    }
}

impl Moments {
    /// Returns λ.
    fn penalty(&self, ridge: f64) -> f64 {
        ridge * self.mean_variance.max(0.0) + 1e-12
    }
}

impl RidgeProbe {
    /// Returns one score per class for each row, [n, classes].
    pub fn scores(&self, rows: &Tensor) -> Tensor {
        progress::made();
        linear(
            &rounded(rows).to_kind(Kind::Float),
            &self.weight,
            Some(&self.bias),
        )
    }
}

/// Converts to float64 on the CPU, in multiples of 2⁻¹⁶.
fn rounded(rows: &Tensor) -> Tensor {
    let mut whole = (rows.to_device(Device::Cpu).to_kind(Kind::Double) * FINENESS).round_();
    whole /= FINENESS;
    whole
}

#[cfg(test)]
mod tests;

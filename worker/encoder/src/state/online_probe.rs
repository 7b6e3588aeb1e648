//! The online linear probe: a classifier that learns from the detached features of each step, as in BYOL's own code.
//!
//! It standardises the features with a BatchNorm without weights, and trains a linear layer with Adam, whose step size suits
//! any encoder without tuning. Checkpoints and peer recovery carry it with the state, but no digest covers it, so a run has
//! the same digest with and without it.

use std::f64::consts::FRAC_PI_2;

use tch::{Device, Kind, Tensor};

use crate::model::linear;

/// The peak learning rate, times the square root of the number of features.
const LEARNING_RATE: f64 = 0.05;
const BETAS: [f64; 2] = [0.9, 0.99];
const ADAM_EPSILON: f64 = 1e-6;
const NORM_MOMENTUM: f64 = 0.05;
const NORM_EPSILON: f64 = 1e-5;
/// The rows of the table that hold the running mean and variance.
const N_STATISTICS: i64 = 2;

#[derive(Debug)]
pub struct OnlineProbe {
    /// [2 + 3·classes, d + 1]: running mean and variance, then the weights and Adam's two moments. The last column is the bias.
    pub table: Tensor,
}

impl OnlineProbe {
    /// Returns a probe that has learnt nothing.
    pub fn new(n_classes: u32, n_features: i64, options: (Kind, Device)) -> Self {
        let table = Tensor::zeros([N_STATISTICS + 3 * i64::from(n_classes), n_features + 1], options);
        let _ = table.get(1).fill_(1.0);
        Self { table }
    }

    /// Returns a probe without values, to be overwritten by a checkpoint or another device.
    pub fn blank(shape: [i64; 2], options: (Kind, Device)) -> Self {
        let table = Tensor::zeros(shape, options);
        Self { table }
    }

    pub fn shape(&self) -> [i64; 2] {
        let (n_rows, n_columns) = self.table.size2().expect("the table is a matrix");
        [n_rows, n_columns]
    }

    /// Takes one step on `examples` [n, d + 1]. A row has the features and then the class, counted from 1, or 0 for an image
    /// without one. `share_left` is the share of the run's schedule that lies ahead, along which the rate falls on a cosine.
    pub fn learn(&mut self, examples: &Tensor, share_left: f64) {
        let n_features = self.shape()[1] - 1;
        let [mut weights, mut first, mut second] = self.weights_and_moments();
        let inputs = self.standardise(examples, Mode::Training); // [n, d + 1]
        let classes = examples.narrow(1, n_features, 1); // [n, 1]

        // The gradient of the cross entropy. Adam ignores its scale, so it is a sum and not a mean.
        let options = (weights.kind(), weights.device());
        let targets = classes.eq_tensor(&Tensor::arange_start(1, weights.size()[0] + 1, options));
        let mut errors = linear(&inputs, &weights, None).softmax(1, None); // [n, classes]
        errors *= classes.sign();
        errors -= targets.to_kind(weights.kind());
        let gradient = linear(&errors.tr(), &inputs.tr(), None);

        // With these betas, leaving out the bias correction at most doubles the first steps.
        let _ = first.lerp_(&gradient, 1.0 - BETAS[0]);
        let _ = second.lerp_(&gradient.square(), 1.0 - BETAS[1]);
        let rate = LEARNING_RATE / (n_features as f64).sqrt() * (FRAC_PI_2 * share_left).sin().powi(2);
        let mut update = second.sqrt();
        update += ADAM_EPSILON;
        weights -= (first / update) * rate;
    }

    /// Returns the logits [n, classes] of features [n, d].
    pub fn logits(&self, features: &Tensor) -> Tensor {
        let [weights, ..] = self.weights_and_moments();
        let rows = features.to_kind(weights.kind()).to_device(weights.device());
        let inputs = self.standardise(&rows.constant_pad_nd([0, 1]), Mode::Evaluation);
        linear(&inputs, &weights, None)
    }

    /// Replaces the last column by ones, for the bias. Training also updates the running statistics.
    fn standardise(&self, rows: &Tensor, mode: Mode) -> Tensor {
        let (inputs, ..) = rows.native_batch_norm(
            None,
            None,
            Some(self.table.get(0)),
            Some(self.table.get(1)),
            mode == Mode::Training,
            NORM_MOMENTUM,
            NORM_EPSILON,
        );
        let _ = inputs.select(1, -1).fill_(1.0);
        inputs
    }

    /// Returns views [classes, d + 1] of the table.
    fn weights_and_moments(&self) -> [Tensor; 3] {
        let n_classes = (self.shape()[0] - N_STATISTICS) / 3;
        [0, 1, 2].map(|part| self.table.narrow(0, N_STATISTICS + part * n_classes, n_classes))
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Mode {
    Training,
    Evaluation,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::to_vec;

    const CPU: (Kind, Device) = (Kind::Double, Device::Cpu);

    /// Three classes that differ by a hundredth of their common offset, and an image without a class.
    fn examples() -> Tensor {
        Tensor::from_slice2(&[
            [101.0, 50.0, 1.0],
            [100.0, 50.5, 2.0],
            [100.0, 50.0, 3.0],
            [100.0, 50.0, 0.0],
        ])
    }

    #[test]
    fn it_separates_classes_whatever_the_scale_of_the_features() {
        let mut probe = OnlineProbe::new(3, 2, CPU);
        for step in 0..300 {
            probe.learn(&examples(), 1.0 - f64::from(step) / 300.0);
        }

        let logits = probe.logits(&examples().narrow(1, 0, 2));
        assert_eq!(to_vec::<i64>(&logits.argmax(1, false)), [0, 1, 2, 2]);
    }

    #[test]
    fn its_gradient_is_that_of_the_cross_entropy_of_the_labelled_images() {
        let mut probe = OnlineProbe::new(3, 2, CPU);
        probe.learn(&examples(), 1.0);
        let [weights, before, _] = probe.weights_and_moments().map(|part| part.copy());

        let weights = weights.set_requires_grad(true);
        let inputs = OnlineProbe::new(3, 2, CPU).standardise(&examples(), Mode::Training);
        let logits = inputs.narrow(0, 0, 3).matmul(&weights.tr());
        (-logits.log_softmax(1, None).trace()).backward();

        probe.learn(&examples(), 1.0);
        let expected = before.lerp(&weights.grad(), 1.0 - BETAS[0]);
        assert!(probe.weights_and_moments()[1].allclose(&expected, 1e-12, 1e-12, false));
    }
}

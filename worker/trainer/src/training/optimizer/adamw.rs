//! AdamW (arXiv 1711.05101) with PyTorch's β₂ and ε.

use m2t_common::recipe::{Training, WeightDecayOn};
use m2t_torch::flat::{self, AdamUpdate};
use m2t_weights::layout::ParameterRole;

use super::{Optimizer, Part, Update};

const BETA2: f64 = 0.999;
const EPSILON: f64 = 1e-8;

/// p ← (1 − lr·wd)·p − lr·m̂ / (√v̂ + ε), where m̂ and v̂ are unbiased averages of the gradient and of its square.
#[derive(Debug)]
pub struct AdamW {
    beta1: f64,
    weight_decay: f64,
    weight_decay_on: WeightDecayOn,
}

impl AdamW {
    pub fn new(training: &Training) -> Self {
        Self {
            beta1: training.momentum,
            weight_decay: training.weight_decay,
            weight_decay_on: training.weight_decay_on,
        }
    }

    /// Folds the corrections of the averages' bias into rate and ε. `number` counts updates from 1.
    fn factors(&self, learning_rate: f64, number: u64) -> AdamUpdate {
        // Unlike `powf`, `powi` does not depend on a machine's C library.
        let number = i32::try_from(number).unwrap_or(i32::MAX);
        let of_mean = 1.0 - self.beta1.powi(number);
        let of_root = (1.0 - BETA2.powi(number)).sqrt();

        AdamUpdate {
            beta1: self.beta1,
            beta2: BETA2,
            epsilon: EPSILON * of_root,
            rate: learning_rate * of_root / of_mean,
            retained: 1.0 - learning_rate * self.weight_decay,
        }
    }
}

impl Optimizer for AdamW {
    fn update(&self, update: Update<'_>) {
        for part in &update.parts {
            let Some(share) = part.share else { continue };

            let mut factors = self.factors(update.learning_rate * share, part.n_earlier_updates + 1);
            if self.weight_decay_on == WeightDecayOn::Weights && self.weight_decay > 0.0 {
                decay_weights(&update, part, factors.retained);
                factors.retained = 1.0;
            }

            let changed = [
                &mut part.of(update.parameters),
                &mut part.of(update.buffers[0]),
                &mut part.of(update.buffers[1]),
            ];
            flat::adam_update(changed, &part.of(update.gradient), factors)
                .expect("parameters, buffers and gradient are flat vectors of one layout");
        }
    }
}

fn decay_weights(update: &Update<'_>, part: &Part, retained: f64) {
    for parameter in &update.layout.parameters[part.parameters.clone()] {
        if matches!(
            parameter.role,
            ParameterRole::Convolution | ParameterRole::Linear | ParameterRole::ClassifierWeight
        ) {
            let mut weight = update.parameters.narrow(0, parameter.offset, parameter.len());
            weight *= retained;
        }
    }
}

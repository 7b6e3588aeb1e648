//! AdamW (arXiv 1711.05101) with PyTorch's ε.

use std::ops::Range;

use m2t_common::network::layout::{ALIGNMENT, Parameter, ParameterRole};
use m2t_common::recipe::{Training, WeightDecayOn};
use m2t_torch::flat::{self, AdamUpdate};

use super::{Optimizer, Update, n_rows};

const EPSILON: f64 = 1e-8;

/// p ← (1 − lr·wd)·p − lr·m̂ / (√v̂ + ε), where m̂ and v̂ are unbiased averages of the gradient and of its square.
#[derive(Debug)]
pub struct AdamW {
    beta1: f64,
    beta2: f64,
    weight_decay: f64,
    weight_decay_on: WeightDecayOn,
}

impl AdamW {
    pub fn new(training: &Training) -> Self {
        Self {
            beta1: training.momentum,
            beta2: training.adam_beta2,
            weight_decay: training.weight_decay,
            weight_decay_on: training.weight_decay_on,
        }
    }

    /// Returns the elements of `parameters` that decay, and the others.
    fn split_by_decay(&self, parameters: &[Parameter]) -> [Vec<Range<i64>>; 2] {
        let is_exempt = |parameter: &Parameter| match self.weight_decay_on {
            WeightDecayOn::All => false,
            WeightDecayOn::Weights => !is_weight(parameter),
            WeightDecayOn::Matrices => parameter.shape.len() < 2,
        };

        let mut groups: [Vec<Range<i64>>; 2] = Default::default();
        for parameter in parameters {
            let ranges = &mut groups[usize::from(self.weight_decay > 0.0 && is_exempt(parameter))];
            let end = parameter.offset + n_rows(parameter) * ALIGNMENT;
            match ranges.last_mut() {
                Some(last) if last.end == parameter.offset => last.end = end,
                _ => ranges.push(parameter.offset..end),
            }
        }
        groups
    }

    /// Folds the corrections of the averages' bias into rate and ε. `number` counts updates from 1.
    fn factors(&self, learning_rate: f64, number: u64) -> AdamUpdate {
        // Unlike `powf`, `powi` does not depend on a machine's C library.
        let number = i32::try_from(number).unwrap_or(i32::MAX);
        let of_mean = 1.0 - self.beta1.powi(number);
        let of_root = (1.0 - self.beta2.powi(number)).sqrt();

        AdamUpdate {
            beta1: self.beta1,
            beta2: self.beta2,
            epsilon: EPSILON * of_root,
            rate: learning_rate * of_root / of_mean,
            retained: 1.0 - learning_rate * self.weight_decay,
        }
    }
}

impl Optimizer for AdamW {
    fn update(&self, mut update: Update<'_>) {
        let [mean, square] = &mut update.buffers[..] else {
            unreachable!("AdamW has two buffers")
        };

        for part in &update.parts {
            let Some(share) = part.share else { continue };

            let factors = self.factors(update.learning_rate * share, part.n_earlier_updates + 1);
            let [decaying, exempt] = self.split_by_decay(&update.layout.parameters[part.parameters.clone()]);
            for (ranges, retained) in [(decaying, factors.retained), (exempt, 1.0)] {
                let vectors = [&mut *update.parameters, mean, square, update.gradient];
                flat::adam_update(
                    vectors,
                    &ranges,
                    AdamUpdate { retained, ..factors },
                    &update.clipping,
                )
                .expect("parameters, buffers and gradient are flat vectors of one layout");
            }
        }
    }
}

fn is_weight(parameter: &Parameter) -> bool {
    matches!(
        parameter.role,
        ParameterRole::Convolution | ParameterRole::Linear | ParameterRole::ClassifierWeight
    )
}

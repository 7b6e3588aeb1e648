//! AdamW (arXiv 1711.05101) with PyTorch's β₂ and ε.

use std::cell::OnceCell;

use m2t_common::network::layout::{ALIGNMENT, Parameter, ParameterRole};
use m2t_common::recipe::{Training, WeightDecayOn};
use m2t_torch::flat::{self, AdamUpdate};
use m2t_torch::stream::upload;
use tch::Tensor;

use super::{Optimizer, Part, Update, n_rows, rows};

const BETA2: f64 = 0.999;
const EPSILON: f64 = 1e-8;

/// p ← (1 − lr·wd)·p − lr·m̂ / (√v̂ + ε), where m̂ and v̂ are unbiased averages of the gradient and of its square.
#[derive(Debug)]
pub struct AdamW {
    beta1: f64,
    weight_decay: f64,
    weight_decay_on: WeightDecayOn,
    /// Whether each of the [`rows`] belongs to a weight.
    weight_rows: OnceCell<Tensor>,
}

impl AdamW {
    pub fn new(training: &Training) -> Self {
        Self {
            beta1: training.momentum,
            weight_decay: training.weight_decay,
            weight_decay_on: training.weight_decay_on,
            weight_rows: OnceCell::new(),
        }
    }

    fn decay_weights(&self, update: &Update<'_>, part: &Part, retained: f64) {
        let weight_rows = self.weight_rows.get_or_init(|| {
            let parameters = update.layout.parameters.iter();
            let flags = parameters.flat_map(|parameter| (0..n_rows(parameter)).map(|_| is_weight(parameter)));
            upload(&Vec::from_iter(flags), update.parameters.device()).unsqueeze(1)
        });

        let mut values = rows(&part.of(update.parameters));
        let decays = weight_rows.narrow(0, part.elements.start / ALIGNMENT, values.size()[0]);
        values *=
            Tensor::ones(decays.size(), (values.kind(), values.device())).masked_fill_(&decays, retained);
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
                self.decay_weights(&update, part, factors.retained);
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

fn is_weight(parameter: &Parameter) -> bool {
    matches!(
        parameter.role,
        ParameterRole::Convolution | ParameterRole::Linear | ParameterRole::ClassifierWeight
    )
}

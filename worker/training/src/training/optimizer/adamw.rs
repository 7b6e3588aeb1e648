//! AdamW (arXiv 1711.05101) with PyTorch's ε.

use std::collections::{BTreeMap, BTreeSet};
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
    /// The offsets of the parameters whose steps come from Muon. They have both moments, so that a branch can switch to AdamW.
    of_muon: BTreeSet<i64>,
}

/// What an update leaves out for a parameter.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Omitted {
    Nothing,
    Decay,
    Step,
}

impl AdamW {
    pub fn new(training: &Training, of_muon: &[&Parameter]) -> Self {
        Self {
            beta1: training.momentum,
            beta2: training.adam_beta2,
            weight_decay: training.weight_decay,
            weight_decay_on: training.weight_decay_on,
            of_muon: of_muon.iter().map(|parameter| parameter.offset).collect(),
        }
    }

    /// Returns the elements of `parameters` that are updated alike.
    fn grouped(&self, parameters: &[Parameter]) -> BTreeMap<Omitted, Vec<Range<i64>>> {
        let is_exempt = |parameter: &Parameter| match self.weight_decay_on {
            WeightDecayOn::All => false,
            WeightDecayOn::Weights => !is_weight(parameter),
            WeightDecayOn::Matrices => parameter.shape.len() < 2,
        };

        let mut groups: BTreeMap<_, Vec<Range<i64>>> = BTreeMap::new();
        for parameter in parameters {
            let omitted = if self.of_muon.contains(&parameter.offset) {
                Omitted::Step
            } else if self.weight_decay > 0.0 && is_exempt(parameter) {
                Omitted::Decay
            } else {
                Omitted::Nothing
            };

            let ranges = groups.entry(omitted).or_default();
            let end = parameter.offset + n_rows(parameter) * ALIGNMENT;
            match ranges.last_mut() {
                Some(last) if last.end == parameter.offset => last.end = end,
                _ => ranges.push(parameter.offset..end),
            }
        }
        groups
    }

    /// Folds the corrections of the averages' bias into rate and ε. `number` counts updates from 1.
    fn factors(&self, learning_rate: f64, decay: f64, number: u64) -> AdamUpdate {
        // Unlike `powf`, `powi` does not depend on a machine's C library.
        let number = i32::try_from(number).unwrap_or(i32::MAX);
        let of_mean = 1.0 - self.beta1.powi(number);
        let of_root = (1.0 - self.beta2.powi(number)).sqrt();

        AdamUpdate {
            beta1: self.beta1,
            beta2: self.beta2,
            epsilon: EPSILON * of_root,
            rate: learning_rate * of_root / of_mean,
            retained: 1.0 - learning_rate * decay,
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

            let decay = self.weight_decay * update.decay_growth;
            let factors = self.factors(update.learning_rate * share, decay, part.n_earlier_updates + 1);
            for (omitted, ranges) in self.grouped(&update.layout.parameters[part.parameters.clone()]) {
                let mut factors = factors;
                match omitted {
                    Omitted::Nothing => {}
                    Omitted::Decay => factors.retained = 1.0,
                    Omitted::Step => factors.rate = 0.0,
                }

                let vectors = [&mut *update.parameters, mean, square, update.gradient];
                flat::adam_update(vectors, &ranges, factors, &update.clipping)
                    .expect("parameters, buffers and gradient are flat vectors of one layout");
            }
        }
    }
}

fn is_weight(parameter: &Parameter) -> bool {
    matches!(
        parameter.role,
        ParameterRole::Convolution
            | ParameterRole::Linear
            | ParameterRole::DinoWeight
            | ParameterRole::ClassifierWeight
    )
}

//! SGD as published, with weight decay on every parameter.

use m2t_common::recipe::Training;
use m2t_torch::flat::{self, SgdUpdate};

use super::{Optimizer, Update};

/// buf ← 0.9·buf + g + wd·p; p ← p − lr·buf.
#[derive(Debug)]
pub struct Sgd {
    momentum: f64,
    weight_decay: f64,
}

impl Sgd {
    pub fn new(training: &Training) -> Self {
        Self {
            momentum: training.momentum,
            weight_decay: training.weight_decay,
        }
    }
}

impl Optimizer for Sgd {
    fn update(&self, update: Update<'_>) {
        update.clipping.apply(update.gradient);

        for part in &update.parts {
            let Some(share) = part.share else { continue };

            let factors = SgdUpdate {
                momentum: self.momentum,
                inner: 1.0,
                decay: self.weight_decay * update.decay_growth,
                outer: update.learning_rate * share,
            };
            let changed = [&mut part.of(update.parameters), &mut part.of(update.buffers[0])];
            flat::sgd_update(changed, &part.of(update.gradient), factors)
                .expect("parameters, buffer and gradient are flat vectors of one layout");
        }
    }
}

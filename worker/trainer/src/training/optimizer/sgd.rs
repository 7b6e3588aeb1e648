//! SGD as published, with weight decay on every parameter.

use std::ops::Range;

use m2t_common::recipe::Training;
use m2t_torch::flat::{self, SgdUpdate};
use tch::Tensor;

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

    fn update_part(&self, update: &Update<'_>, elements: &Range<i64>, share: f64) {
        let factors = SgdUpdate {
            momentum: self.momentum,
            inner: 1.0,
            decay: self.weight_decay,
            outer: update.learning_rate * share,
        };
        let part = |flat: &Tensor| flat.narrow(0, elements.start, elements.end - elements.start);
        let changed = [&mut part(update.parameters), &mut part(update.buffers[0])];
        flat::sgd_update(changed, &part(update.gradient), factors)
            .expect("parameters, buffer and gradient are flat vectors of one layout");
    }
}

impl Optimizer for Sgd {
    fn update(&self, update: Update<'_>) {
        for part in &update.parts {
            if let Some(share) = part.share {
                self.update_part(&update, &part.elements, share);
            }
        }
    }
}

//! InfoNCE between the student's projections of two views, as in SimCLR (arXiv 2002.05709).
//!
//! The teacher makes no forward pass. Both views share one backward pass, so their activations are in memory together.

use std::sync::Arc;

use m2t_common::network::Network;
use m2t_common::network::layout::LayoutPrefix;
use m2t_common::recipe::Recipe;
use m2t_encoder::model::Networks;
use m2t_encoder::model::norm::{BatchNorm, PartlyFixedNorm};
use m2t_weights::state_spec::StateSpec;
use tch::Tensor;

use super::batch_statistics::StatisticsChanges;
use super::loss::info_nce;
use super::{Backward, Objective, SliceOutput, StepModel};

#[derive(Debug)]
pub struct StudentContrast {
    network: Networks,
    fixed: LayoutPrefix,
    temperature: f64,
}

impl StudentContrast {
    pub fn new(recipe: &Recipe, spec: &StateSpec) -> Self {
        let network = Networks::new(recipe, spec);
        Self {
            fixed: network.with_fixed_statistics(recipe),
            network,
            temperature: recipe.training.temperature,
        }
    }
}

impl Objective for StudentContrast {
    fn encoder(&self) -> Option<&Arc<Network>> {
        Some(self.network.encoder())
    }

    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        backward: Backward<'_>,
    ) -> SliceOutput {
        let running = model.statistics.student.map(Tensor::copy);
        let mut norm = PartlyFixedNorm {
            n_fixed: self.fixed.n_norms,
            fixed: &model.statistics.student,
            rest: BatchNorm { running: &running },
        };

        // As one batch, the views read the weights once, and a small rank has twice the images for its statistics.
        let views = Tensor::cat(inputs, 0);
        let features = self.network.features(&views, model.student, &mut norm); // [2·B, d]
        let z = self
            .network
            .project_features(&features, model.student, &mut norm)
            .chunk(2, 0); // [B, z] each

        let first = info_nce(&z[0], [&z[0], &z[1]], self.temperature);
        let second = info_nce(&z[1], [&z[1], &z[0]], self.temperature);
        SliceOutput {
            loss: backward.last(&(first + second)),
            statistics: StatisticsChanges::of_student(running, self.fixed.n_channels),
            features: features.detach().chunk(2, 0).pop(),
        }
    }
}

//! Distillation: from one view, the student's projector predicts a frozen teacher's features of the view's window.
//!
//! The state's own teacher makes no forward pass. It follows the student's weights as always, and takes its statistics.

use std::sync::Arc;

use m2t_common::network::Network;
use m2t_common::network::layout::LayoutPrefix;
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::recipe::Recipe;
use m2t_data::Index;
use m2t_weights::state_spec::StateSpec;
use tch::Tensor;

use super::batch_statistics::StatisticsChanges;
use super::loss::distance;
use super::{Backward, Loading, Objective, SliceOutput, StepModel};
use crate::model::Networks;
use crate::model::norm::{BatchNorm, PartlyFixedNorm};
use crate::training::slice_images::SliceImages;

#[derive(Debug)]
pub struct Distillation {
    network: Networks,
    fixed: LayoutPrefix,
}

impl Distillation {
    pub fn new(recipe: &Recipe, spec: &StateSpec) -> Self {
        let network = Networks::new(recipe, spec);
        Self {
            fixed: network.with_fixed_statistics(recipe),
            network,
        }
    }
}

impl Objective for Distillation {
    fn encoder(&self) -> Option<&Arc<Network>> {
        Some(self.network.encoder())
    }

    fn loading(&self, _config: &GenerationConfig, _index: &Index) -> Loading {
        Loading::of_views(1)
    }

    /// Returns the view [B, 3, H, W]. The training loop adds the targets [B, z].
    fn inputs(&self, images: &SliceImages<'_>) -> Vec<Tensor> {
        vec![images.view(0)]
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

        let projection = self.network.project(&inputs[0], model.student, &mut norm); // [B, z], unit length
        let loss = backward.last(&distance(&projection, &inputs[1]));
        SliceOutput {
            loss,
            statistics: StatisticsChanges::of_student(running, self.fixed.n_channels),
        }
    }
}

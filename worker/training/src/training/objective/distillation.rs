//! Distillation: from one view, the student's projector predicts a frozen teacher's features of the view's window. With a loss on
//! patches, a second head predicts the teacher's feature map at each patch of the view (as in AM-RADIO, arXiv 2312.06709).
//!
//! The state's own teacher makes no forward pass. It follows the student's weights as always, and takes its statistics.

use std::sync::Arc;

use m2t_common::network::Network;
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::{Rank, Recipe, recipe};
use m2t_data::Index;
use m2t_encoder::model::Networks;
use m2t_weights::state_spec::StateSpec;
use tch::{Device, Tensor};

use super::batch_statistics::StatisticsChanges;
use super::dropping::Dropping;
use super::loss::{ImageLosses, distance, with_patches};
use super::{Backward, Loading, Objective, SliceOutput, StepModel};
use crate::training::slice_images::{SliceImages, generated_targets, generated_views};

#[derive(Debug)]
pub struct Distillation {
    network: Networks,
    dropping: Dropping,
    patch_share: f64,
    /// See [`Objective::n_patches`].
    n_patches: Option<i64>,
}

impl Distillation {
    pub fn new(recipe: &Recipe, spec: &StateSpec) -> Self {
        let network = Networks::new(recipe, spec);
        let map = recipe
            .has_patch_loss()
            .then(|| network.encoder().map_shapes(recipe.training.pixels));
        Self {
            patch_share: recipe
                .training
                .distill
                .as_ref()
                .map_or(0.0, |own| own.patch_share),
            n_patches: map.map(|parts| parts[0].side),
            dropping: Dropping::new(recipe, network.encoder()),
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

    /// Returns the view [B, 3, H, W], and the draws of `Dropping`. The training loop adds the targets: [B, z], followed in each row by those
    /// of any patches.
    fn inputs(&self, images: &SliceImages<'_>) -> Vec<Tensor> {
        let mut inputs = vec![images.view(0)];
        inputs.extend(self.dropping.draws(images));
        inputs
    }

    fn n_patches(&self) -> Option<i64> {
        self.n_patches
    }

    fn generated_inputs(&self, recipe: &Recipe, device: Device) -> Vec<Tensor> {
        let mut inputs = generated_views(recipe, Rank(0), device);
        if let Some(side) = self.n_patches {
            let n_images = inputs[0].size()[0];
            let patches = generated_targets(
                [n_images * side * side, recipe::Distillation::PATCH_WIDTH],
                Rank(0),
                device,
            );
            inputs[1] = Tensor::cat(&[&inputs[1], &patches.view([n_images, -1])], 1);
        }

        inputs.splice(1..1, self.dropping.generated_draws(recipe));
        inputs
    }

    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        backward: Backward<'_>,
    ) -> SliceOutput {
        let mut norm = model.student_norm();
        let targets = &inputs[inputs.len() - 1];
        let (features, losses) = if self.n_patches.is_some() {
            let [features, projection, patches] =
                self.network
                    .project_with_patches(&inputs[0], model.student, &mut norm);
            let targets = targets.tensor_split_indices([projection.size()[1]], 1);
            let of_patches = ImageLosses::of(&distance(&patches, &targets[1].reshape_as(&patches)));
            let pooled = ImageLosses::of(&distance(&projection, &targets[0]));
            (features, with_patches(pooled, of_patches, self.patch_share))
        } else {
            let dropped = self.dropping.of_views(inputs, 0..1, model.share_left);
            let features = self
                .network
                .features_dropping(&inputs[0], &dropped, model.student, &mut norm); // [B, d]
            let projection = self.network.project_features(&features, model.student, &mut norm); // [B, z], unit length
            (features, ImageLosses::of(&distance(&projection, targets)))
        };

        SliceOutput {
            loss: backward.last(&losses),
            statistics: StatisticsChanges::of_student(norm.rest.into_running(), self.network.heads.teacher),
            features: Some(features.detach()),
        }
    }
}

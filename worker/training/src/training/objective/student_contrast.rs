//! InfoNCE between the student's projections of two views, as in SimCLR (arXiv 2002.05709). Each further view must find the large
//! ones of its image. A user's loss can take the place of InfoNCE, as in VICReg (arXiv 2105.04906).
//!
//! The teacher makes no forward pass. All views share one backward pass, so their activations are in memory together.

use std::cell::LazyCell;
use std::sync::Arc;

use m2t_common::network::Network;
use m2t_common::network::layout::LayoutPrefix;
use m2t_common::recipe::{Recipe, ViewKind};
use m2t_encoder::model::norm::{BatchNorm, PartlyFixedNorm};
use m2t_encoder::model::{Networks, head};
use m2t_torch::autograd;
use m2t_weights::state_spec::StateSpec;
use tch::{Device, Tensor};

use super::batch_statistics::StatisticsChanges;
use super::function::ViewOutputs;
use super::views::ComparedViews;
use super::whole_batch::{SliceForward, ViewObjective};
use super::{Backward, Objective, SliceOutput, StepModel};
use crate::training::slice_images::SliceImages;

#[derive(Debug)]
pub struct StudentContrast {
    network: Networks,
    fixed: LayoutPrefix,
    views: ComparedViews,
}

impl StudentContrast {
    pub fn new(recipe: &Recipe, spec: &StateSpec) -> Self {
        let network = Networks::new(recipe, spec);
        Self {
            fixed: network.with_fixed_statistics(recipe),
            views: ComparedViews::new(recipe, network.encoder()),
            network,
        }
    }

    /// Runs the student on all views. Also returns the projections of each kind of views as one tensor [n, B, z].
    fn project(&self, model: &StepModel<'_>, inputs: &[Tensor]) -> (SliceForward, Vec<Tensor>) {
        // Only large views count in the running statistics, because only they resemble the images of an evaluation.
        let running = model.statistics.student.map(Tensor::copy);
        let discarded = LazyCell::new(|| running.map(Tensor::copy));

        let mut outputs = Vec::new();
        let mut projections = Vec::new();
        for group in &self.views.groups {
            let running = if group.kind == ViewKind::Large {
                &running
            } else {
                &*discarded
            };
            let mut norm = PartlyFixedNorm {
                n_fixed: self.fixed.n_norms,
                fixed: &model.statistics.student,
                rest: BatchNorm { running },
            };

            // As one batch, the views of a kind read the weights once, and a small rank has more images for its statistics.
            let n = group.numbers.len() as i64;
            let views = Tensor::cat(&inputs[group.numbers.clone()], 0);
            let dropped = self
                .views
                .dropping
                .of_views(inputs, group.numbers.clone(), model.share_left);
            let again = (group.kind != ViewKind::Large).then(|| autograd::use_again(model.student));
            let weights = again.as_deref().unwrap_or(model.student);
            let features = self
                .network
                .features_dropping(&views, &dropped, weights, &mut norm); // [n·B, d]
            let z = head::forward(self.network.heads.projector, &features, weights, &mut norm);
            let z = self.views.prepared(self.network.widened(&z, weights)); // [n·B, z]
            let of_views = features.chunk(n, 0).into_iter().zip(z.chunk(n, 0));
            outputs.extend(of_views.map(|(features, projection)| ViewOutputs {
                features,
                projection,
                prediction: None,
            }));
            projections.push(z.unflatten(0, [n, -1]));
        }

        let forward = SliceForward {
            passes: Vec::from_iter(std::iter::once(0..outputs.len())),
            features: outputs[1].features.detach(),
            views: outputs,
            targets: Vec::new(),
            statistics: StatisticsChanges::of_student(running, self.fixed.n_channels),
        };
        (forward, projections)
    }
}

impl Objective for StudentContrast {
    fn encoder(&self) -> Option<&Arc<Network>> {
        Some(self.network.encoder())
    }

    fn inputs(&self, images: &SliceImages<'_>) -> Vec<Tensor> {
        self.views.inputs(images)
    }

    fn generated_inputs(&self, recipe: &Recipe, device: Device) -> Vec<Tensor> {
        self.views.generated_inputs(recipe, device)
    }

    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        mut backward: Backward<'_>,
    ) -> SliceOutput {
        let (forward, projections) = self.project(model, inputs);
        let loss = if self.views.takes_all_at_once(projections[0].device()) {
            self.views
                .loss_of_all(&Tensor::cat(&projections, 0), &mut backward)
        } else {
            let large = &forward.views[self.views.groups[0].numbers.clone()];
            let targets = Vec::from_iter(large.iter().map(|view| view.projection.shallow_clone()));
            let mut context = self.views.context(model, &targets[0]);
            self.views
                .loss_of_views(&forward.views, &targets, &mut context, &mut backward)
        };

        SliceOutput {
            loss: backward.last(&loss),
            statistics: forward.statistics,
            features: Some(forward.features),
        }
    }

    fn of_views(&self) -> Option<&dyn ViewObjective> {
        Some(self)
    }
}

impl ViewObjective for StudentContrast {
    fn views(&self) -> &ComparedViews {
        &self.views
    }

    fn forward(&self, model: &StepModel<'_>, inputs: &[Tensor], _: Option<SliceForward>) -> SliceForward {
        self.project(model, inputs).0
    }
}

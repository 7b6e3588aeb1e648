//! InfoNCE between the student's projections of two views, as in SimCLR (arXiv 2002.05709). Each further view must find the large
//! ones of its image. A user's loss can take the place of InfoNCE, as in VICReg (arXiv 2105.04906).
//!
//! The teacher makes no forward pass. All views share one backward pass, so their activations are in memory together.

use std::cell::LazyCell;
use std::ops::Add;
use std::sync::Arc;

use itertools::izip;
use m2t_common::network::Network;
use m2t_common::network::layout::LayoutPrefix;
use m2t_common::recipe::{Recipe, ViewKind};
use m2t_encoder::model::norm::{BatchNorm, PartlyFixedNorm};
use m2t_encoder::model::{Networks, head};
use m2t_weights::state_spec::StateSpec;
use tch::{Device, Tensor};

use super::batch_statistics::StatisticsChanges;
use super::function::ViewOutputs;
use super::views::ComparedViews;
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

    fn can_be_captured(&self) -> bool {
        self.views.can_be_captured()
    }

    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        mut backward: Backward<'_>,
    ) -> SliceOutput {
        // Only large views count in the running statistics, because only they resemble the images of an evaluation.
        let running = model.statistics.student.map(Tensor::copy);
        let discarded = LazyCell::new(|| running.map(Tensor::copy));

        let mut outputs = Vec::new();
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
            let features = self
                .network
                .features_dropping(&views, &dropped, model.student, &mut norm); // [n·B, d]
            let z = head::forward(self.network.heads.projector, &features, model.student, &mut norm);
            let z = self.views.prepared(self.network.widened(&z, model.student)); // [n·B, z]
            let split = |rows: Tensor| match self.views.takes_together(group.kind, rows.device()) {
                true => vec![rows.unflatten(0, [n, -1])],
                false => rows.chunk(n, 0),
            };
            for (view, features, projection) in izip!(group.numbers.clone(), split(features), split(z)) {
                let own = ViewOutputs {
                    features,
                    projection,
                    prediction: None,
                };
                outputs.push((view, own));
            }
        }

        let large = &outputs[self.views.groups[0].numbers.clone()];
        let targets = Vec::from_iter(large.iter().map(|(_, own)| own.projection.shallow_clone()));
        let losses = outputs
            .iter()
            .map(|(view, own)| self.views.loss(*view, own, &targets, &mut backward));
        let loss = losses.reduce(Add::add).expect("a recipe has views");
        SliceOutput {
            loss: backward.last(&loss),
            statistics: StatisticsChanges::of_student(running, self.fixed.n_channels),
            features: Some(outputs[1].1.features.detach()),
        }
    }
}

//! InfoNCE between the student's projections of two views, as in SimCLR (arXiv 2002.05709). Each further view must find the large
//! ones of its image. A user's loss can take the place of InfoNCE, as in VICReg (arXiv 2105.04906), or with a predictor as in SimSiam.
//!
//! The teacher makes no forward pass. All views share one backward pass, so their activations are in memory together.

use m2t_common::recipe::ViewKind;
use m2t_encoder::model::norm::Statistics;
use m2t_torch::autograd;
use tch::Tensor;

use super::StepModel;
use super::views::{ComparedViews, ViewObjective, ViewPass};

#[derive(Debug)]
pub(super) struct StudentContrast(pub(super) ComparedViews);

impl ViewObjective for StudentContrast {
    fn views(&self) -> &ComparedViews {
        &self.0
    }

    fn student(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        learn: &mut dyn FnMut(ViewPass),
    ) -> Statistics {
        let ComparedViews { network, groups, .. } = &self.0;
        let mut running = None;
        let mut views = Vec::new();

        // As one batch, the n views of a kind read the weights once, and a small rank has more images for its statistics.
        for (kind, group) in groups.iter().enumerate() {
            let n = group.numbers.len() as i64;
            let images = Tensor::cat(&inputs[group.numbers.clone()], 0);
            let dropped = self
                .0
                .dropping
                .of_views(inputs, group.numbers.clone(), model.share_left);
            let again = (group.kind != ViewKind::Large).then(|| autograd::use_again(model.student));
            let weights = again.as_deref().unwrap_or(model.student);

            let mut norm = model.student_norm();
            let features = network.features_dropping(&images, &dropped, weights, &mut norm); // [n·B, d]
            let joined = self.0.through_heads(features, kind, weights, &mut norm);
            running.get_or_insert_with(|| norm.rest.into_running());
            views.extend(joined.split(n));
        }

        learn(ViewPass { first: 0, views });
        running.expect("the large views come first")
    }
}

//! Momentum² Teacher (arXiv 2101.07525): the student predicts the teacher's projection of the other view.
//!
//! ```text
//! teacher:  k = projector(encoder(view))               without a gradient; BatchNorm with momentum statistics (section 3.2)
//! student:  q = predictor(projector(encoder(view)))    BatchNorm with the statistics of its own images
//! loss:     ‖q₁ − k₂‖² + ‖q₂ − k₁‖²                    between unit vectors
//! commit:   teacher ← m·teacher + (1 − m)·student,     statistics ← α·batch + (1 − α)·statistics
//! ```
//! With a teacher that normalises by its batch, this is BYOL (arXiv 2006.07733). With InfoNCE as its loss, it resembles MoCo v3
//! (arXiv 2104.02057). With further kinds of views, each kind has its own predictor, and the teacher sees only the large views
//! (arXiv 2602.05845).

use m2t_common::recipe::TeacherNormKind;
use m2t_encoder::model::norm::Statistics;
use m2t_encoder::model::{Normalise, head};
use tch::Tensor;

use super::StepModel;
use super::batch_statistics::StatisticsChange;
use super::function::ViewOutputs;
use super::views::{ComparedViews, Targets, ViewObjective, ViewPass};

#[derive(Debug)]
pub(super) struct Momentum2Teacher {
    pub(super) views: ComparedViews,
    pub(super) teacher_norm: TeacherNormKind,
}

impl ViewObjective for Momentum2Teacher {
    fn views(&self) -> &ComparedViews {
        &self.views
    }

    fn teacher(&self, model: &StepModel<'_>, inputs: &[Tensor]) -> Option<Targets> {
        let _no_gradient = tch::no_grad_guard();
        let large = &inputs[..self.views.n_large()];
        let mut k = Vec::new();

        let statistics = match self.teacher_norm {
            // Each view blends its own moments with the history, which changes only at the commit.
            TeacherNormKind::Momentum => {
                let mut views = Vec::new();
                for view in large {
                    let mut norm = model.momentum_norm();
                    k.push(self.target(model, view, &mut norm));
                    views.push(norm.rest.into_moments());
                }
                let weight = model.rates.statistics_momentum;
                StatisticsChange::Blend { views, weight }
            }
            TeacherNormKind::Batch | TeacherNormKind::Synchronised => {
                let mut norm = model.teacher_norm();
                k.extend(large.iter().map(|view| self.target(model, view, &mut norm)));
                StatisticsChange::Replace(norm.rest.into_running())
            }
        };
        Some(Targets {
            features: k[1].features.shallow_clone(),
            projections: k.into_iter().map(|view| view.projection).collect(),
            statistics,
        })
    }

    /// Each view is a pass of its own, so that only one view's activations need to be in memory.
    fn student(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        learn: &mut dyn FnMut(ViewPass),
    ) -> Statistics {
        let ComparedViews { network, groups, .. } = &self.views;
        let mut running = None;

        for (kind, group) in groups.iter().enumerate().rev() {
            let mut norm = model.student_norm();
            for view in group.numbers.clone() {
                let dropped = self
                    .views
                    .dropping
                    .of_views(inputs, view..view + 1, model.share_left);
                let features = network.features_dropping(&inputs[view], &dropped, model.student, &mut norm); // [B, d]
                let outputs = self.views.through_heads(features, kind, model.student, &mut norm);
                learn(ViewPass {
                    first: view,
                    views: vec![outputs],
                });
            }
            running = Some(norm.rest.into_running());
        }
        running.expect("the large views come last")
    }
}

impl Momentum2Teacher {
    fn target(&self, model: &StepModel<'_>, view: &Tensor, norm: &mut impl Normalise) -> ViewOutputs {
        let network = &self.views.network;
        let features = network.features(view, model.teacher, norm); // [B, d]
        let k = head::forward(network.heads.projector, &features, model.teacher, norm); // [B, z]
        ViewOutputs {
            features,
            projection: self.views.prepared(&k),
            prediction: None,
        }
    }
}

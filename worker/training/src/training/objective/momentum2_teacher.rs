//! Momentum² Teacher (arXiv 2101.07525): the student predicts the teacher's projection of the other view. With a
//! teacher that normalises by its batch, this is BYOL (arXiv 2006.07733). With InfoNCE as its loss, it resembles MoCo v3
//! (arXiv 2104.02057).

use std::sync::Arc;

use m2t_common::network::Network;
use m2t_common::network::layout::LayoutPrefix;
use m2t_common::recipe::{Loss, Recipe, TeacherNormKind};
use m2t_encoder::model::norm::{BatchNorm, PartlyFixedNorm, Statistics, TeacherNorm};
use m2t_encoder::model::{Networks, Normalise};
use m2t_weights::state_spec::StateSpec;
use tch::Tensor;

use super::batch_statistics::{StatisticsChange, StatisticsChanges};
use super::loss::{ImageLosses, distance, info_nce};
use super::{Backward, Objective, SliceOutput, StepModel};

#[derive(Debug)]
pub struct Momentum2Teacher {
    network: Networks,
    teacher_norm: TeacherNormKind,
    fixed: LayoutPrefix,
    loss: Loss,
    temperature: f64,
}

/// What the teacher makes of a view.
struct Target {
    /// [B, d].
    features: Tensor,
    /// [B, z], of unit length.
    projection: Tensor,
}

impl Momentum2Teacher {
    pub fn new(recipe: &Recipe, spec: &StateSpec) -> Self {
        let network = Networks::new(recipe, spec);
        Self {
            fixed: network.with_fixed_statistics(recipe),
            network,
            teacher_norm: recipe.training.teacher_norm,
            loss: recipe.training.loss,
            temperature: recipe.training.temperature,
        }
    }

    /// Runs the teacher on both views, and returns how they change its statistics.
    fn targets(&self, model: &StepModel<'_>, views: [&Tensor; 2]) -> ([Target; 2], StatisticsChange) {
        let history = &model.statistics.teacher;
        match self.teacher_norm {
            TeacherNormKind::Momentum => {
                let weight = model.rates.statistics_momentum;
                let [(k1, moments1), (k2, moments2)] = views.map(|view| {
                    let mut norm = self.partly_fixed(history, TeacherNorm::new(history, weight));
                    let k = self.target(model, view, &mut norm);
                    (k, norm.rest.into_moments())
                });
                let views = [moments1, moments2];
                ([k1, k2], StatisticsChange::Blend { views, weight })
            }
            TeacherNormKind::Batch => {
                let running = history.map(Tensor::copy);
                let mut norm = self.partly_fixed(history, BatchNorm { running: &running });
                let k = views.map(|view| self.target(model, view, &mut norm));
                (k, StatisticsChange::Replace(running))
            }
        }
    }

    fn target(&self, model: &StepModel<'_>, view: &Tensor, norm: &mut impl Normalise) -> Target {
        let features = self.network.features(view, model.teacher, norm);
        let projection = self.network.project_features(&features, model.teacher, norm);
        Target { features, projection }
    }

    /// `targets` are the teacher's projections of this view and of the other one.
    fn loss_of_view(
        &self,
        model: &StepModel<'_>,
        running: &Statistics,
        view: &Tensor,
        targets: [&Tensor; 2],
    ) -> ImageLosses {
        let mut norm = self.partly_fixed(&model.statistics.student, BatchNorm { running });
        let q = self.network.predict(view, model.student, &mut norm); // [B, z], unit length

        match self.loss {
            Loss::Distance => distance(&q, targets[1]),
            Loss::Infonce | Loss::InfonceStudent => info_nce(&q, targets, self.temperature),
        }
    }

    fn partly_fixed<'a, N>(&self, fixed: &'a Statistics, rest: N) -> PartlyFixedNorm<'a, N> {
        let n_fixed = self.fixed.n_norms;
        PartlyFixedNorm { n_fixed, fixed, rest }
    }
}

impl Objective for Momentum2Teacher {
    fn encoder(&self) -> Option<&Arc<Network>> {
        Some(self.network.encoder())
    }

    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        mut backward: Backward<'_>,
    ) -> SliceOutput {
        let ([first, second], teacher) = tch::no_grad(|| self.targets(model, [&inputs[0], &inputs[1]]));
        let [k1, k2] = [first.projection, second.projection];
        let running = model.statistics.student.map(Tensor::copy);

        // Each view has its own backward pass, so that only one view's activations are in memory.
        backward.part(&self.loss_of_view(model, &running, &inputs[0], [&k1, &k2]));
        let loss = backward.last(&self.loss_of_view(model, &running, &inputs[1], [&k2, &k1]));

        SliceOutput {
            loss,
            statistics: StatisticsChanges {
                student: StatisticsChange::Replace(running),
                teacher,
                n_fixed: self.fixed.n_channels,
            },
            features: Some(second.features),
        }
    }
}

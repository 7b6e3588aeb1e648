//! Momentum² Teacher (arXiv 2101.07525): the student predicts the teacher's projection of the other view. With a
//! teacher that normalises by its batch, this is BYOL (arXiv 2006.07733).

use m2t_common::recipe::{Recipe, TeacherNormKind};
use m2t_weights::layout::LayoutPrefix;
use tch::Tensor;

use super::batch_statistics::{StatisticsChange, StatisticsChanges};
use super::{Backward, Objective, RankOutput, StepModel};
use crate::model::Network;
use crate::model::norm::{BatchNorm, PartlyFixedNorm, Statistics, TeacherNorm};

#[derive(Debug)]
pub struct Momentum2Teacher {
    network: Network,
    teacher_norm: TeacherNormKind,
    fixed: LayoutPrefix,
}

impl Momentum2Teacher {
    pub fn new(recipe: &Recipe) -> Self {
        let network = Network::new(recipe);
        Self {
            fixed: network.with_fixed_statistics(recipe),
            network,
            teacher_norm: recipe.training.teacher_norm,
        }
    }

    /// Returns the teacher's projections of both views, [B, z] each and of unit length, and how they change its
    /// statistics.
    fn targets(&self, model: &StepModel<'_>, views: [&Tensor; 2]) -> ([Tensor; 2], StatisticsChange) {
        let history = &model.statistics.teacher;
        match self.teacher_norm {
            TeacherNormKind::Momentum => {
                let weight = model.rates.statistics_momentum;
                let [(k1, moments1), (k2, moments2)] = views.map(|view| {
                    let mut norm = self.partly_fixed(history, TeacherNorm::new(history, weight));
                    let k = self.network.project(view, model.teacher, &mut norm);
                    (k, norm.rest.into_moments())
                });
                let views = [moments1, moments2];
                ([k1, k2], StatisticsChange::Blend { views, weight })
            }
            TeacherNormKind::Batch => {
                let running = history.map(Tensor::copy);
                let mut norm = self.partly_fixed(history, BatchNorm { running: &running });
                let k = views.map(|view| self.network.project(view, model.teacher, &mut norm));
                (k, StatisticsChange::Replace(running))
            }
        }
    }

    fn partly_fixed<'a, N>(&self, fixed: &'a Statistics, rest: N) -> PartlyFixedNorm<'a, N> {
        let n_fixed = self.fixed.n_norms;
        PartlyFixedNorm { n_fixed, fixed, rest }
    }
}

impl Objective for Momentum2Teacher {
    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        mut backward: Backward<'_>,
    ) -> RankOutput {
        let ([k1, k2], teacher) = tch::no_grad(|| self.targets(model, [&inputs[0], &inputs[1]]));
        let running = model.statistics.student.map(Tensor::copy);
        let loss = |view: &Tensor, target: &Tensor| {
            let mut norm = self.partly_fixed(&model.statistics.student, BatchNorm { running: &running });
            let q = self.network.predict(view, model.student, &mut norm); // [B, z], unit length
            distance(&q, target)
        };
        // Each view has its own backward pass, so that only one view's activations are in memory.
        backward.part(&loss(&inputs[0], &k2));
        let loss = backward.last(&loss(&inputs[1], &k1));
        RankOutput {
            loss,
            statistics: StatisticsChanges {
                student: StatisticsChange::Replace(running),
                teacher,
                n_fixed: self.fixed.n_channels,
            },
        }
    }
}

/// Returns the mean over images of 2 − 2·q·k: the squared distance of unit vectors (section 3 of the paper).
pub fn distance(prediction: &Tensor, target: &Tensor) -> Tensor {
    let cosine = (prediction * target).sum_dim_intlist([1].as_slice(), false, None); // [B]
    let squared: Tensor = 2.0 - 2.0 * cosine;
    squared.mean(None)
}

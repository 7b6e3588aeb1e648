//! Momentum² Teacher (arXiv 2101.07525): the student predicts the teacher's projection of the other view.

use m2t_common::recipe::{EncoderStatistics, Recipe};
use tch::Tensor;

use super::batch_statistics::{StatisticsChange, StatisticsChanges};
use super::{Backward, Objective, RankOutput, StepModel};
use crate::model::Network;
use crate::model::norm::{PartlyFixedNorm, StudentNorm, TeacherNorm};

#[derive(Debug)]
pub struct Momentum2Teacher {
    network: Network,
    /// The layers and channels whose statistics are fixed. They come first.
    n_fixed_norms: usize,
    n_fixed_channels: i64,
}

impl Momentum2Teacher {
    pub fn new(recipe: &Recipe) -> Self {
        let network = Network::new(&recipe.model);
        let encoder = network.encoder_extent;
        let is_fixed = recipe.training.warm_start.encoder_statistics == EncoderStatistics::Fixed;
        Self {
            network,
            n_fixed_norms: if is_fixed { encoder.n_norms } else { 0 },
            n_fixed_channels: if is_fixed { encoder.n_channels } else { 0 },
        }
    }
}

impl Objective for Momentum2Teacher {
    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        mut backward: Backward<'_>,
    ) -> RankOutput {
        let (network, history) = (&self.network, &model.statistics.teacher);
        let weight = model.rates.statistics_momentum;
        let target = |view: &Tensor| {
            let mut norm = PartlyFixedNorm {
                n_fixed: self.n_fixed_norms,
                fixed: history,
                rest: TeacherNorm::new(history, weight),
            };
            let k = tch::no_grad(|| network.project(view, model.teacher, &mut norm)); // [B, z], unit length
            (k, norm.rest.into_moments())
        };
        let ((k1, moments1), (k2, moments2)) = (target(&inputs[0]), target(&inputs[1]));
        let running = model.statistics.student.map(Tensor::copy);
        let loss = |view: &Tensor, target: &Tensor| {
            let mut norm = PartlyFixedNorm {
                n_fixed: self.n_fixed_norms,
                fixed: &model.statistics.student,
                rest: StudentNorm { running: &running },
            };
            let q = network.predict(view, model.student, &mut norm); // [B, z], unit length
            distance(&q, target)
        };
        // Each view has its own backward pass, so that only one view's activations are in memory.
        backward.part(&loss(&inputs[0], &k2));
        let loss = backward.last(&loss(&inputs[1], &k1));
        RankOutput {
            loss,
            statistics: StatisticsChanges {
                student: StatisticsChange::Replace(running),
                teacher: StatisticsChange::Blend {
                    views: [moments1, moments2],
                    weight,
                },
                n_fixed: self.n_fixed_channels,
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

//! Moves an encoder's BatchNorm layers to other statistics without changing its function.
//!
//! A layer computes γ·(x − m₀)/s₀ + β, where s is √(σ² + ε). With the mean m and the deviation s, it computes the same
//! if β becomes β + γ·(m − m₀)/s₀, and γ becomes γ·s/s₀. The ε keeps this exact for channels that never vary.

use m2t_common::network::layout::NormId;
use m2t_weights::state_spec::StateSpec;
use tch::{Kind, Tensor};

use super::{Parameters, RunningStatistics, State, StatisticsSet};
use crate::model::norm::Statistics;

impl State {
    /// Returns a copy in which student and teacher have the encoder's statistics `to`, on every rank. `from` are those
    /// by which the copy keeps its function. It shares the optimizer's buffers, so only one of the two states may be trained.
    pub fn matched(&self, from: &StatisticsSet, to: &Statistics) -> Self {
        let spec = &self.spec;
        let mut copy = self.map(Tensor::copy);
        for ((_, buffer), (_, shared)) in copy.buffers.iter_mut().zip(&self.buffers) {
            *buffer = shared.shallow_clone();
        }
        copy.set_encoder_statistics(to);

        rescale(spec, &copy.student, &from.student, to);
        rescale(spec, &copy.teacher, &from.teacher, to);
        copy
    }

    /// Replaces the encoder's statistics in student and teacher, on every rank.
    pub fn set_encoder_statistics(&mut self, to: &Statistics) {
        let sets: Vec<&mut StatisticsSet> = match &mut self.statistics {
            RunningStatistics::Shared(set) => vec![set],
            RunningStatistics::PerRank(sets) => sets.values_mut().collect(),
        };
        for set in sets {
            set.student.copy_first(self.spec.encoder.n_channels, to);
            set.teacher.copy_first(self.spec.encoder.n_channels, to);
        }
    }
}

/// Changes γ and β of the encoder's layers, in float64. A backbone's layer that trains none of its own only gets the statistics.
fn rescale(spec: &StateSpec, parameters: &Parameters, from: &Statistics, to: &Statistics) {
    for (layer, norm) in spec.layout.norms[..spec.encoder.n_norms].iter().enumerate() {
        let Some(affine) = norm.affine else {
            continue;
        };

        let [mut gamma, mut beta] = affine.map(|id| parameters.views[id.0].shallow_clone());
        let [old_mean, old_deviation] = mean_and_deviation(from, NormId(layer));
        let [mean, deviation] = mean_and_deviation(to, NormId(layer));
        let slope = gamma.to_kind(Kind::Double) / old_deviation;
        beta.copy_(&(&slope * (mean - old_mean) + &beta));
        gamma.copy_(&(slope * deviation));
    }
}

fn mean_and_deviation(statistics: &Statistics, layer: NormId) -> [Tensor; 2] {
    let [mean, variance] = statistics.layer(layer).map(|x| x.to_kind(Kind::Double));
    [mean, (variance + statistics.epsilon(layer)).sqrt()]
}

#[cfg(test)]
mod tests {
    use m2t_common::Rank;
    use m2t_common::recipe::EncoderKind;
    use m2t_common::recipe::random::RandomStream;
    use m2t_common::recipe::resolve::{RecipeSource, resolve};
    use tch::Device;

    use super::*;
    use crate::embedding::FrozenEncoder;

    fn noise(shape: &[i64], seed: u64) -> Tensor {
        let mut random = RandomStream::new("matched", &[seed]);
        let values = Vec::from_iter((0..shape.iter().product()).map(|_| random.normal() as f32));
        Tensor::from_slice(&values).view(shape)
    }

    #[test]
    fn a_matched_encoder_keeps_its_features_and_has_them_with_the_statistics_of_the_batch() {
        let toml = "arch = 'resnet18'\nchannels = 8\nhidden_dim = 8\nlow_dim = 4\nworld = 2\nbatch = 8\n\
                    teacher_statistics = 'local'";
        let recipe = resolve(
            RecipeSource::Experiment {
                name: "matched",
                toml,
            },
            &[],
            None,
        )
        .unwrap();
        let state = State::initial(
            &recipe,
            &crate::state::spec(&recipe),
            &[Rank(0), Rank(1)],
            Device::Cpu,
        );
        // The stem's first channel is dead, and the stored statistics of the second say that it is.
        for side in [&state.student, &state.teacher] {
            let _ = side.views[0].get(0).zero_();
            let _ = side.views[1].get(1).fill_(1e-3);
        }
        for rank in [Rank(0), Rank(1)] {
            let stored = state.statistics.for_rank(rank);
            for statistics in [&stored.student, &stored.teacher] {
                let _ = statistics.var.get(1).zero_();
            }
        }
        let digest = |state: &State| {
            state
                .snapshot(2, &m2t_torch::collective::SingleDevice::default())
                .unwrap()
                .digest()
        };
        let digest_before = digest(&state);
        let encoder = |state: &State, side, rank| {
            FrozenEncoder::of(&recipe, state, side, state.statistics.for_rank(Rank(rank)))
        };
        let untouched = encoder(&state, EncoderKind::Student, 0);
        let views = noise(&[16, 3, 64, 64], 0) * 0.5 + 1.0;
        let moments = untouched.moments(&views.split(4, 0));
        assert_eq!(moments.var.double_value(&[0]), 0.0);
        let matched = state.matched(state.statistics.for_rank(Rank(0)), &moments);
        assert_eq!(digest(&state), digest_before);

        let error = |found: &Tensor, expected: &Tensor| {
            ((found - expected).abs().max() / expected.abs().max()).double_value(&[])
        };
        let others = noise(&[4, 3, 64, 64], 1);
        for (side, rank) in [(EncoderKind::Student, 0), (EncoderKind::Teacher, 1)] {
            let found = encoder(&matched, side, rank).features(&others);
            assert!(error(&found, &untouched.features(&others)) < 1e-5, "{side:?}");
        }
        let network = crate::model::Networks::new(&recipe, &crate::state::spec(&recipe));
        let in_training = |state: &State| {
            let mut norm = crate::model::norm::BatchNorm::new(&state.statistics.for_rank(Rank(0)).student);
            tch::no_grad(|| network.features(&views, &state.student.views, &mut norm))
        };
        assert!(error(&in_training(&matched), &untouched.features(&views)) < 1e-4);
        assert!(error(&in_training(&state), &untouched.features(&views)) > 0.1);
    }
}

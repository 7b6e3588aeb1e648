//! What the objectives that compare views share: the inputs of a slice, stochastic depth, and the loss of each view.
//!
//! A view learns to match every large view other than itself. Each kind of view counts by its mean loss (arXiv 2602.05845).

use std::ops::{Add, Range};

use m2t_common::Rank;
use m2t_common::network::Network;
use m2t_common::network::graph::Op;
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{Loss, LossFunction, Recipe, ViewGroup, ViewKind};
use m2t_encoder::model::unit;
use tch::{Device, Tensor};

use super::function::{ViewOutputs, terms_or_nan};
use super::loss::{ImageLosses, distance, info_nce};
use super::{Backward, scaled};
use crate::training::slice_images::{SliceImages, generated_views};

#[derive(Debug)]
pub(super) struct ComparedViews {
    /// The large views come first.
    pub(super) groups: Vec<ViewGroup>,
    /// For each view, the factor on the sum of its losses against all targets.
    shares: Vec<f64>,
    /// For each residual branch of the student; empty without stochastic depth.
    drop_rates: Vec<f64>,
    loss: Loss,
    function: Option<LossFunction>,
    temperature: f64,
}

impl ComparedViews {
    pub(super) fn new(recipe: &Recipe, network: &Network) -> Self {
        let training = &recipe.training;
        let kinds = &training.views;
        let groups = recipe.view_groups();
        // Momentum² Teacher adds the distances of its two views, and `info_nce` returns half a loss.
        let scale = match training.loss {
            Loss::Distance | Loss::Function if kinds.are_two() => 2.0,
            Loss::Infonce | Loss::InfonceStudent => 2.0,
            Loss::Distance | Loss::Function | Loss::FunctionStudent => 1.0,
        };

        let mut shares = Vec::new();
        for group in &groups {
            let weight = if group.kind == ViewKind::Small {
                kinds.small_weight
            } else {
                1.0
            };
            let n_targets = kinds.large - usize::from(group.kind == ViewKind::Large);
            shares.resize(
                group.numbers.end,
                scale * weight / (group.numbers.len() * n_targets) as f64,
            );
        }

        Self {
            groups,
            shares,
            drop_rates: drop_rates(recipe, network),
            loss: training.loss,
            function: training.function().expect("a recipe is checked when it is read"),
            temperature: training.temperature,
        }
    }

    /// Returns each view [B, 3, H, W], and then the factors of stochastic depth if the recipe has it.
    pub(super) fn inputs(&self, images: &SliceImages<'_>) -> Vec<Tensor> {
        let mut inputs = images.all_views();
        inputs.extend(self.draw_factors([images.sampler.seed, images.view_epoch()], &images.loaded.samples));
        inputs
    }

    pub(super) fn generated_inputs(&self, recipe: &Recipe, device: Device) -> Vec<Tensor> {
        let samples = Vec::from_iter((0..recipe.training.batch_per_rank().into()).map(Sample));
        let mut inputs = generated_views(recipe, Rank(0), device);
        inputs.extend(self.draw_factors([0, 0], &samples));
        inputs
    }

    /// Returns [views, B, branches]. A sample has the same factors in every slice and on every device.
    fn draw_factors(&self, [seed, epoch]: [u64; 2], samples: &[Sample]) -> Option<Tensor> {
        if self.drop_rates.is_empty() {
            return None;
        }

        let mut factors = Vec::new();
        for (view, sample) in itertools::iproduct!(0..self.shares.len(), samples) {
            let mut stream = RandomStream::new("drop path", &[seed, epoch, sample.0, view as u64]);
            factors.extend(
                self.drop_rates
                    .iter()
                    .map(|&rate| f64::from(!stream.chance(rate)) / (1.0 - rate)),
            );
        }
        Some(Tensor::from_slice(&factors).view([self.shares.len() as i64, samples.len() as i64, -1]))
    }

    /// Returns the factors [n·B, branches] of n views among the [`Self::inputs`].
    pub(super) fn factors(&self, inputs: &[Tensor], views: Range<usize>) -> Option<Tensor> {
        let all = inputs.get(self.shares.len())?;
        Some(
            all.narrow(0, views.start as i64, views.len() as i64)
                .flatten(0, 1),
        )
    }

    /// Returns the output of a head as the loss takes it. The built-in ones compare unit vectors.
    pub(super) fn prepared(&self, output: Tensor) -> Tensor {
        match self.function {
            Some(_) => output,
            None => unit(&output),
        }
    }

    /// Returns what a view adds to the loss of the slice, and logs its parts. `targets` are the projections of the large views.
    pub(super) fn loss(
        &self,
        view: usize,
        outputs: &ViewOutputs,
        targets: &[Tensor],
        backward: &mut Backward<'_>,
    ) -> ImageLosses {
        let loss = match &self.function {
            None => self.built_in(view, outputs.last(), targets),
            Some(function) => {
                let others = (0..targets.len()).filter(|target| *target != view);
                let all = others.map(|target| terms_or_nan(function, outputs, &targets[target]));
                let terms = all
                    .reduce(Add::add)
                    .expect("a recipe has two large views or more");
                let terms = scaled(&terms, self.shares[view]);
                for ((name, _), term) in function.terms.iter().zip(terms.detach().unbind(0)) {
                    backward.log(name, &term);
                }

                // An empty sum gives every layer a gradient, if only of zeros, so that no bucket waits for an unused predictor.
                let mean = terms.sum(None) + outputs.last().narrow(0, 0, 0).sum(None);
                // A statistic of the slice belongs to all its images alike.
                let by_image = mean.detach().expand([outputs.projection.size()[0]], false);
                ImageLosses { mean, by_image }
            }
        };

        if self.groups.len() > 1
            && let Some(group) = self.groups.iter().find(|group| group.numbers.contains(&view))
        {
            backward.log(&format!("{}_views", group.kind), &loss.mean);
        }
        loss
    }

    fn built_in(&self, view: usize, prediction: &Tensor, targets: &[Tensor]) -> ImageLosses {
        let against = |target: usize| {
            // InfoNCE takes further negatives from a second large view.
            let second = if view < targets.len() {
                view
            } else {
                (target + 1) % targets.len()
            };
            match self.loss {
                Loss::Distance => distance(prediction, &targets[target]),
                _ => info_nce(prediction, [&targets[second], &targets[target]], self.temperature),
            }
        };

        let losses = (0..targets.len()).filter(|target| *target != view).map(against);
        let sum = losses
            .reduce(Add::add)
            .expect("a recipe has two large views or more");
        ImageLosses {
            mean: scaled(&sum.mean, self.shares[view]),
            by_image: scaled(&sum.by_image, self.shares[view]),
        }
    }
}

/// The rate rises linearly from block to block, as in timm. A block with attention has two branches.
fn drop_rates(recipe: &Recipe, network: &Network) -> Vec<f64> {
    let training = &recipe.training;
    if training.drop_path == 0.0 {
        return Vec::new();
    }

    let graph = network.graph(training.pixels);
    let n_branches = graph.residual_branches().len();
    let has_attention = graph
        .nodes
        .iter()
        .any(|node| matches!(node.op, Op::Attention { .. }));
    let per_block = 1 + usize::from(has_attention);
    let last_block = (n_branches / per_block).saturating_sub(1).max(1) as f64;
    Vec::from_iter(
        (0..n_branches).map(|branch| training.drop_path * (branch / per_block) as f64 / last_block),
    )
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

    #[test]
    fn drop_rates_rise_by_block_and_factors_depend_on_the_sample_alone() {
        let recipe = resolve(RecipeSource::Preset("mulan_vit_small"), &[], None).unwrap();
        let views = ComparedViews::new(&recipe, &Network::built_in(&recipe.model).unwrap());
        let rates = &views.drop_rates;
        assert_eq!((rates.len(), &rates[..3]), (24, &[0.0, 0.0, 0.1 / 11.0][..]));
        assert!((rates[22] - 0.1).abs() < 1e-15);

        let samples = Vec::from_iter((0..2000).map(Sample));
        let all = views.draw_factors([1, 2], &samples).unwrap();
        assert!(
            all.narrow(1, 7, 5)
                .equal(&views.draw_factors([1, 2], &samples[7..12]).unwrap())
        );
        assert!(!all.equal(&views.draw_factors([1, 3], &samples).unwrap()));
        assert!(!all.get(0).equal(&all.get(1)));

        let last = all.select(2, 23);
        let dropped = last.eq(0.0).mean(tch::Kind::Double).double_value(&[]);
        assert!((0.09..0.11).contains(&dropped), "{dropped}");
        assert!((last.mean(None).double_value(&[]) - 1.0).abs() < 0.015);
    }
}

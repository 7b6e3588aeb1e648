//! What a student leaves out: residual branches (stochastic depth, arXiv 1603.09382), and a ViT's patches (arXiv 2410.22364).
//!
//! Both are drawn from seed, epoch, sample and view, so they are the same in every slice and on every device. The draws follow the views
//! among a slice's inputs: first whether each branch is kept, [views, B, branches], and then for each view an order of its patches, [B, patches].
//! A step keeps as many of the first patches as its rate leaves.

use std::ops::Range;

use itertools::iproduct;
use m2t_common::network::Network;
use m2t_common::network::graph::Op;
use m2t_common::recipe::Recipe;
use m2t_common::recipe::random::RandomStream;
use m2t_common::recipe::sampler::Sample;
use m2t_encoder::model::encoder::Dropped;
use tch::Tensor;

use crate::training::slice_images::SliceImages;

#[derive(Debug)]
pub(super) struct Dropping {
    n_views: usize,
    /// For each residual branch; empty without stochastic depth.
    branch_rates: Vec<f64>,
    /// For each view; empty if no token is dropped.
    n_patches: Vec<i64>,
    /// At the start and at the end of the run.
    token_rates: [f64; 2],
}

impl Dropping {
    pub(super) fn new(recipe: &Recipe, network: &Network) -> Self {
        let views = recipe.views();
        let drops_tokens = recipe.training.drops_tokens() && network.model.is_vit();
        let patch = network
            .named()
            .filter(|_| drops_tokens)
            .map(|vit| vit.family().stride());

        Self {
            n_views: views.len(),
            branch_rates: branch_rates(recipe, network),
            n_patches: iproduct!(patch, &views)
                .map(|(patch, view)| i64::from(view.pixels / patch).pow(2))
                .collect(),
            token_rates: recipe.training.drop_tokens,
        }
    }

    pub(super) fn draws(&self, images: &SliceImages<'_>) -> Vec<Tensor> {
        self.draw([images.sampler.seed, images.view_epoch()], &images.loaded.samples)
    }

    pub(super) fn generated_draws(&self, recipe: &Recipe) -> Vec<Tensor> {
        self.draw(
            [0, 0],
            &Vec::from_iter((0..recipe.training.batch_per_rank().into()).map(Sample)),
        )
    }

    /// Returns what n views of one size drop as a batch of n·B images, when `share_left` of the schedule remains.
    pub(super) fn of_views(&self, inputs: &[Tensor], views: Range<usize>, share_left: f64) -> Dropped {
        let mut draws = &inputs[self.n_views..];
        let mut dropped = Dropped::default();
        if !self.branch_rates.is_empty() {
            let is_kept = draws[0].narrow(0, views.start as i64, views.len() as i64);
            dropped.factors = Some(is_kept.flatten(0, 1) / (1.0 - Tensor::from_slice(&self.branch_rates)));
            draws = &draws[1..];
        }

        if let Some(&n_patches) = self.n_patches.get(views.start) {
            let [first, last] = self.token_rates;
            let rate = last + (first - last) * share_left;
            let n_kept = ((1.0 - rate) * n_patches as f64).round().max(1.0) as i64;
            if n_kept < n_patches {
                dropped.kept_patches = Some(Tensor::cat(&draws[views], 0).narrow(1, 0, n_kept));
            }
        }
        dropped
    }

    fn draw(&self, [seed, epoch]: [u64; 2], samples: &[Sample]) -> Vec<Tensor> {
        let stream = |purpose, view: usize, sample: &Sample| {
            RandomStream::new(purpose, &[seed, epoch, sample.0, view as u64])
        };
        let n_images = samples.len() as i64;
        let mut draws = Vec::new();

        if !self.branch_rates.is_empty() {
            let mut is_kept = Vec::new();
            for (view, sample) in iproduct!(0..self.n_views, samples) {
                let mut stream = stream("drop path", view, sample);
                is_kept.extend(self.branch_rates.iter().map(|&rate| !stream.chance(rate)));
            }
            draws.push(Tensor::from_slice(&is_kept).view([self.n_views as i64, n_images, -1]));
        }

        for (view, &n_patches) in self.n_patches.iter().enumerate() {
            let mut orders = Vec::new();
            for sample in samples {
                let mut order = Vec::from_iter(0..n_patches);
                stream("drop tokens", view, sample).shuffle(&mut order);
                orders.extend(order);
            }
            draws.push(Tensor::from_slice(&orders).view([n_images, n_patches]));
        }
        draws
    }
}

/// The rate rises linearly from block to block, as in timm. A block with attention has two branches.
fn branch_rates(recipe: &Recipe, network: &Network) -> Vec<f64> {
    let training = &recipe.training;
    if training.drop_path == 0.0 || !network.model.can_drop_branches() {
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
    fn rates_follow_block_and_schedule_and_draws_depend_on_the_sample_alone() {
        let sets = ["drop_tokens=[0.75, 0]".to_owned()];
        let recipe = resolve(RecipeSource::Preset("mulan_vit_small"), &sets, None).unwrap();
        let dropping = Dropping::new(&recipe, &Network::built_in(&recipe.model).unwrap());
        let rates = &dropping.branch_rates;
        assert_eq!((rates.len(), &rates[..3]), (24, &[0.0, 0.0, 0.1 / 11.0][..]));
        assert!((rates[22] - 0.1).abs() < 1e-15);

        let samples = Vec::from_iter((0..4000).map(Sample));
        let inputs = |epoch, samples: &[Sample]| {
            let views = (0..dropping.n_views).map(|_| Tensor::new());
            Vec::from_iter(views.chain(dropping.draw([1, epoch], samples)))
        };
        let both = |inputs: &[Tensor], view: usize| {
            let dropped = dropping.of_views(inputs, view..view + 1, 1.0);
            [dropped.factors.unwrap(), dropped.kept_patches.unwrap()]
        };
        let [all, some, later] =
            [(2, 0..4000), (2, 7..57), (3, 7..57)].map(|(epoch, part)| inputs(epoch, &samples[part]));
        for (kind, of_some) in both(&some, 0).iter().enumerate() {
            assert!(of_some.equal(&both(&all, 0)[kind].narrow(0, 7, 50)));
            assert!(!of_some.equal(&both(&later, 0)[kind]) && !of_some.equal(&both(&some, 1)[kind]));
        }

        let last = both(&all, 0)[0].select(1, 23);
        let dropped = last.eq(0.0).mean(tch::Kind::Double).double_value(&[]);
        assert!((0.085..0.115).contains(&dropped), "{dropped}");
        assert!((last.mean(None).double_value(&[]) - 1.0).abs() < 0.017);

        let kept = |views, share_left| {
            dropping
                .of_views(&some, views, share_left)
                .kept_patches
                .map(|kept| kept.size())
        };
        assert_eq!(kept(0..2, 1.0), Some(vec![100, 49]));
        assert_eq!(kept(2..4, 1.0 / 3.0), Some(vec![100, 27]));
        assert_eq!(kept(0..2, 0.0), None);
    }
}

//! What the objectives that compare views share: the inputs of a slice, and the loss of each view.
//!
//! A view learns to match every large view other than itself. Each kind of view counts by its mean loss (arXiv 2602.05845).

use std::ops::Add;

use itertools::iproduct;
use m2t_common::Rank;
use m2t_common::network::Network;
use m2t_common::recipe::{LossFunction, LossKind, Method, Recipe, ViewGroup, ViewKind};
use m2t_encoder::model::unit;
use m2t_torch::stream::constant;
use tch::{Device, Tensor};

use super::dropping::Dropping;
use super::function::{LossContext, LossSetting, ViewOutputs, of_all_views};
use super::loss::{ImageLosses, distance, info_nce, log_probabilities};
use super::{Backward, StepModel, scaled};
use crate::training::slice_images::{SliceImages, generated_views};

#[derive(Debug)]
pub struct ComparedViews {
    /// The large views come first.
    pub(super) groups: Vec<ViewGroup>,
    /// For each view, the factor on the sum of its losses against all targets.
    shares: Vec<f64>,
    pub(super) dropping: Dropping,
    loss: Method,
    pub(super) function: Option<LossFunction>,
    setting: LossSetting,
    temperature: f64,
}

/// One view of the student, and the projections of the large views.
pub(super) struct Comparison<'a> {
    pub(super) view: usize,
    pub(super) outputs: &'a ViewOutputs,
    pub(super) targets: &'a [Tensor],
}

impl ComparedViews {
    pub(super) fn new(recipe: &Recipe, network: &Network) -> Self {
        let training = &recipe.training;
        let kinds = &training.views;
        let groups = recipe.view_groups();
        // Momentum² Teacher adds the distances of its two views, and `info_nce` returns half a loss.
        let scale = match training.loss.kind() {
            LossKind::InfoNce => 2.0,
            _ if training.loss.has_momentum_teacher() && kinds.are_two() => 2.0,
            _ => 1.0,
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
            dropping: Dropping::new(recipe, network),
            loss: training.loss,
            function: training.function().expect("a recipe is checked when it is read"),
            setting: LossSetting::of(recipe),
            temperature: training.temperature,
        }
    }

    /// Returns each view [B, 3, H, W], and then the draws of `Dropping`.
    pub(super) fn inputs(&self, images: &SliceImages<'_>) -> Vec<Tensor> {
        let mut inputs = images.all_views();
        inputs.extend(self.dropping.draws(images));
        inputs
    }

    pub(super) fn generated_inputs(&self, recipe: &Recipe, device: Device) -> Vec<Tensor> {
        let mut inputs = generated_views(recipe, Rank(0), device);
        inputs.extend(self.dropping.generated_draws(recipe));
        inputs
    }

    /// Whether [`Self::loss_of_all`] takes the place of [`Self::loss`].
    pub(super) fn takes_all_at_once(&self, device: Device) -> bool {
        device.is_cuda() && self.loss == Method::InfonceStudent
    }

    /// Returns the output of a head as the loss takes it. The built-in ones compare unit vectors.
    pub(super) fn prepared(&self, output: Tensor) -> Tensor {
        match self.function {
            Some(_) => output,
            None => unit(&output),
        }
    }

    /// Returns what the calls of a user's loss share, for these outputs [n, z] of a view.
    pub(super) fn context(&self, model: &StepModel<'_>, outputs: &Tensor) -> LossContext {
        self.setting
            .at(model.step, model.share_left, outputs.size()[0], outputs.device())
    }

    /// Returns the loss of all views. The `targets` are the projections of the large ones.
    pub(super) fn loss_of_views(
        &self,
        views: &[ViewOutputs],
        targets: &[Tensor],
        context: &mut LossContext,
        backward: &mut Backward<'_>,
    ) -> ImageLosses {
        if let Some(function) = self
            .function
            .as_ref()
            .filter(|function| function.takes_all_views())
        {
            let terms = context.terms_or_nan(function, &of_all_views(views, targets));
            return of_terms(function, &terms, &views[0], backward);
        }

        let losses = views.iter().enumerate().map(|(view, outputs)| {
            let comparison = Comparison {
                view,
                outputs,
                targets,
            };
            self.loss(&comparison, context, backward)
        });
        losses.reduce(Add::add).expect("a recipe has views")
    }

    /// Returns what a view adds to the loss of the slice, and logs its parts.
    pub(super) fn loss(
        &self,
        comparison: &Comparison<'_>,
        context: &mut LossContext,
        backward: &mut Backward<'_>,
    ) -> ImageLosses {
        let &Comparison {
            view,
            outputs,
            targets,
        } = comparison;
        let loss = match &self.function {
            None => self.built_in(view, outputs.last(), targets),
            Some(function) => {
                let others = (0..targets.len()).filter(|target| *target != view);
                let all = others
                    .map(|target| context.terms_or_nan(function, &outputs.with_target(&targets[target])));
                let terms = all
                    .reduce(Add::add)
                    .expect("a recipe has two large views or more");
                of_terms(function, &scaled(&terms, self.shares[view]), outputs, backward)
            }
        };

        if self.groups.len() > 1
            && let Some(group) = self.groups.iter().find(|group| group.numbers.contains(&view))
        {
            backward.log(&format!("{}_views", group.kind), &loss.mean);
        }
        loss
    }

    /// Returns the sum of all views' losses, from the student's projections [views, B, z]. All pairs of views are one batch, which
    /// saves a GPU some thirty launches for each.
    pub(super) fn loss_of_all(&self, projections: &Tensor, backward: &mut Backward<'_>) -> ImageLosses {
        let device = projections.device();
        let n_large = self.groups[0].numbers.len();
        let pairs = Vec::from_iter(
            iproduct!(0..self.shares.len(), 0..n_large).filter(|(view, target)| view != target),
        );

        let pick = |number: &dyn Fn(usize, usize) -> usize| {
            let numbers = Vec::from_iter(pairs.iter().map(|&(view, target)| number(view, target) as i64));
            projections.index_select(0, &constant(&numbers, device))
        };
        let seconds = pick(&|view, target| second_of(view, target, n_large));
        let found = log_probabilities(
            &pick(&|view, _| view),
            [&seconds, &pick(&|_, target| target)],
            self.temperature,
        );

        let factors = Vec::from_iter(pairs.iter().map(|(view, _)| self.shares[*view] / -2.0));
        let by_pair = &found * constant(&factors, device).to_kind(found.kind()).unsqueeze(1); // [pairs, B]
        for group in self.groups.iter().filter(|_| self.groups.len() > 1) {
            let [first, end] = [group.numbers.start, group.numbers.end]
                .map(|bound| pairs.partition_point(|(view, _)| *view < bound) as i64);
            let own = by_pair.detach().slice(0, first, end, 1).mean_dim(1, false, None);
            backward.log(&format!("{}_views", group.kind), &own.sum(None));
        }

        let by_image = by_pair.sum_dim_intlist(0, false, None);
        ImageLosses {
            mean: by_image.mean(None),
            by_image: by_image.detach(),
        }
    }

    fn built_in(&self, view: usize, prediction: &Tensor, targets: &[Tensor]) -> ImageLosses {
        let against = |target: usize| {
            let second = second_of(view, target, targets.len());
            match self.loss.kind() {
                LossKind::Distance => distance(prediction, &targets[target]),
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

/// Logs the terms of a user's loss, and returns their sum.
fn of_terms(
    function: &LossFunction,
    terms: &Tensor,
    outputs: &ViewOutputs,
    backward: &mut Backward<'_>,
) -> ImageLosses {
    for ((name, _), term) in function.terms.iter().zip(terms.detach().unbind(0)) {
        backward.log(name, &term);
    }

    // An empty sum gives every layer a gradient, if only of zeros, so that no bucket waits for an unused predictor.
    let mean = terms.sum(None) + outputs.last().narrow(0, 0, 0).sum(None);
    // A statistic of the slice belongs to all its images alike.
    let by_image = mean.detach().expand([outputs.projection.size()[0]], false);
    ImageLosses { mean, by_image }
}

/// Returns the second large view from which InfoNCE takes negatives.
fn second_of(view: usize, target: usize, n_large: usize) -> usize {
    if view < n_large {
        view
    } else {
        (target + 1) % n_large
    }
}

//! What the objectives that compare views share: the inputs of a slice, the loss of each view, and the backward passes.
//!
//! A view learns to match every large view other than itself. Each kind of view counts by its mean loss (arXiv 2602.05845).

use std::fmt::Debug;
use std::ops::{Add, Range};
use std::sync::Arc;

use itertools::{Itertools, iproduct};
use m2t_common::Rank;
use m2t_common::network::Network;
use m2t_common::recipe::{LossFunction, LossKind, Method, Recipe, ViewGroup, ViewKind};
use m2t_encoder::model::norm::Statistics;
use m2t_encoder::model::{Networks, Normalise, head, unit};
use m2t_torch::stream::constant;
use m2t_weights::state_spec::StateSpec;
use tch::{Device, Tensor};

use super::batch_statistics::{StatisticsChange, StatisticsChanges};
use super::dropping::Dropping;
use super::function::{LossContext, LossSetting, Terms, ViewOutputs, of_all_views};
use super::loss::{ImageLosses, distance, info_nce};
use super::{Backward, Objective, SliceLoss, SliceOutput, StepModel, scaled};
use crate::training::slice_images::{SliceImages, generated_views};

/// The forward passes of an objective that compares views. They are the same whether its loss sees a slice or the whole batch.
pub trait ViewObjective: Debug + Send {
    fn views(&self) -> &ComparedViews;

    /// Runs the teacher on the large views. Without a teacher, the student's own projections of them are the targets.
    fn teacher(&self, _model: &StepModel<'_>, _inputs: &[Tensor]) -> Option<Targets> {
        None
    }

    /// Runs the student on all views, and hands the outputs to `learn` pass by pass. The large views must come last, because only
    /// the last backward pass hides the exchange of gradients.
    ///
    /// Returns the running statistics after the large views, which alone resemble the images of an evaluation.
    fn student(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        learn: &mut dyn FnMut(ViewPass),
    ) -> Statistics;
}

/// What the teacher makes of the large views.
pub struct Targets {
    /// [B, z] each, as the loss takes them.
    pub(super) projections: Vec<Tensor>,
    /// See [`SliceOutput::features`].
    pub(super) features: Tensor,
    pub(super) statistics: StatisticsChange,
}

/// Consecutive views of the student that share a backward pass.
pub struct ViewPass {
    pub(super) first: usize,
    pub(super) views: Vec<ViewOutputs>,
}

#[derive(Debug)]
pub struct ComparedViews {
    pub(super) network: Networks,
    /// The large views come first.
    pub(super) groups: Vec<ViewGroup>,
    /// For each view, the factor on the sum of its losses against all targets.
    shares: Vec<f64>,
    pub(super) dropping: Dropping,
    method: Method,
    has_predictor: bool,
    pub(super) function: Option<LossFunction>,
    setting: LossSetting,
    temperature: f64,
    /// The parameters of all predictors but that of the large views.
    further_predictors: Range<usize>,
}

impl<T: ViewObjective> Objective for T {
    fn encoder(&self) -> Option<&Arc<Network>> {
        Some(self.views().network.encoder())
    }

    /// Returns each view [B, 3, H, W], and then the draws of `Dropping`.
    fn inputs(&self, images: &SliceImages<'_>) -> Vec<Tensor> {
        let mut inputs = images.all_views();
        inputs.extend(self.views().dropping.draws(images));
        inputs
    }

    fn generated_inputs(&self, recipe: &Recipe, device: Device) -> Vec<Tensor> {
        let mut inputs = generated_views(recipe, Rank(0), device);
        inputs.extend(self.views().dropping.generated_draws(recipe));
        inputs
    }

    fn done_before_last_pass(&self) -> Range<usize> {
        self.views().further_predictors.clone()
    }

    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        mut backward: Backward<'_>,
    ) -> SliceOutput {
        let views = self.views();
        let targets = self.teacher(model, inputs);
        let mut context = views.context(model, &inputs[0]);

        let mut last = None;
        let running = self.student(model, inputs, &mut |pass| {
            let loss = views.loss(&pass, projections(targets.as_ref()), &mut context, &mut backward);
            if pass.numbers().contains(&(views.n_large() - 1)) {
                last = Some((pass, loss));
            } else {
                backward.part(&loss);
            }
        });

        let (pass, loss) = last.expect("a recipe has large views");
        pass.into_output(views, backward.last(&loss), running, targets)
    }

    fn of_views(&self) -> Option<&dyn ViewObjective> {
        Some(self)
    }
}

impl ViewPass {
    pub(super) fn numbers(&self) -> Range<usize> {
        self.first..self.first + self.views.len()
    }

    /// Returns the results of the slice that ends with this pass.
    pub(super) fn into_output(
        self,
        views: &ComparedViews,
        loss: SliceLoss,
        running: Statistics,
        targets: Option<Targets>,
    ) -> SliceOutput {
        let (statistics, features) = match targets {
            Some(targets) => (
                StatisticsChanges::of(running, targets.statistics),
                targets.features,
            ),
            None => (
                StatisticsChanges::of_student(running, views.network.heads.teacher),
                self.views[1].features.detach(),
            ),
        };
        SliceOutput {
            loss,
            statistics,
            features: Some(features),
        }
    }
}

impl ComparedViews {
    pub(super) fn new(recipe: &Recipe, spec: &StateSpec) -> Self {
        let training = &recipe.training;
        let kinds = &training.views;
        let groups = recipe.view_groups();
        // Momentum² Teacher adds the distances of its two views.
        let adds_views = training.loss.has_momentum_teacher() && training.loss.kind() != LossKind::InfoNce;
        let scale = if adds_views && kinds.are_two() { 2.0 } else { 1.0 };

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

        // Without a teacher, all views share the last backward pass. Without predictors, the layout ends before them.
        let network = Networks::new(recipe, spec);
        let end = spec.loss_parameters.start;
        let second = network
            .heads
            .predictors
            .get(1)
            .filter(|_| training.loss.has_momentum_teacher());
        Self {
            further_predictors: second.map_or(end, |head| head.first.linear.weight.0.min(end))..end,
            dropping: Dropping::new(recipe, network.encoder()),
            network,
            groups,
            shares,
            method: training.loss,
            has_predictor: recipe.has_predictor(),
            function: training.function().expect("a recipe is checked when it is read"),
            setting: LossSetting::of(recipe),
            temperature: training.temperature,
        }
    }

    pub(super) fn n_large(&self) -> usize {
        self.groups[0].numbers.len()
    }

    /// Runs the student's projector, and its predictor for the `kind` of view with this number.
    pub(super) fn through_heads(
        &self,
        features: Tensor,
        kind: usize,
        weights: &[Tensor],
        norm: &mut impl Normalise,
    ) -> ViewOutputs {
        let heads = &self.network.heads;
        let z = head::forward(heads.projector, &features, weights, norm); // [B, z]
        if !self.has_predictor {
            return ViewOutputs {
                features,
                projection: self.prepared(&z),
                prediction: None,
            };
        }

        let q = head::forward(heads.predictors[kind], &z, weights, norm); // [B, z]
        ViewOutputs {
            features,
            projection: z,
            prediction: Some(self.prepared(&q)),
        }
    }

    /// Returns the output of a head as the loss takes it, in the kind of the state. The built-in losses compare unit vectors.
    pub(super) fn prepared(&self, output: &Tensor) -> Tensor {
        let output = self.network.widened(output);
        match self.function {
            Some(_) => output,
            None => unit(&output),
        }
    }

    /// Returns what the calls of a user's loss share, for a tensor with a row for each image that it sees.
    pub(super) fn context(&self, model: &StepModel<'_>, rows: &Tensor) -> LossContext {
        let mut context = self
            .setting
            .at(model.step, model.share_left, rows.size()[0], rows.device());
        context.teacher_momentum = model.rates.parameter_momentum;
        context
    }

    /// Returns what the views of a pass add to the loss, and logs its parts. `of_teacher` are the [`projections`].
    pub(super) fn loss(
        &self,
        pass: &ViewPass,
        of_teacher: &[Tensor],
        context: &mut LossContext,
        backward: &mut Backward<'_>,
    ) -> ImageLosses {
        let views = &pass.views;
        let own = Vec::from_iter(views.iter().map(|view| view.projection.shallow_clone()));
        let targets = match of_teacher {
            [] => &own[..self.n_large()],
            _ => of_teacher,
        };

        if let Some(function) = self.function.as_ref().filter(|own| own.takes_all_views()) {
            let terms = context.terms_or_nan(function, &of_all_views(views, targets));
            return of_terms(function, context.measured(&terms, 1.0), &views[0], backward);
        }
        if self.method == Method::InfonceStudent && own[0].device().is_cuda() {
            return self.of_all_pairs(&Tensor::stack(&own, 0), backward);
        }

        let losses = pass.numbers().zip(views).map(|(view, outputs)| {
            let others = (0..targets.len()).filter(|target| *target != view);
            let loss = match &self.function {
                None => {
                    let against = |target| self.built_in(view, outputs.last(), targets, target);
                    sum(others.map(against)).scaled(self.shares[view])
                }
                Some(function) => {
                    let against =
                        |target| context.terms_or_nan(function, &outputs.with_target(&targets[target]));
                    let terms = scaled(&sum(others.map(against)), self.shares[view]);
                    of_terms(
                        function,
                        context.measured(&terms, self.sum_of_shares()),
                        outputs,
                        backward,
                    )
                }
            };

            for group in self.logged_groups().filter(|group| group.numbers.contains(&view)) {
                backward.log(&format!("{}_views", group.kind), &loss.mean);
            }
            loss
        });
        sum(losses)
    }

    fn built_in(&self, view: usize, prediction: &Tensor, targets: &[Tensor], target: usize) -> ImageLosses {
        let second = &targets[self.second_of(view, target)];
        ImageLosses::of(&match self.method.kind() {
            LossKind::Distance => distance(prediction, &targets[target]),
            _ => info_nce(prediction, [second, &targets[target]], self.temperature),
        })
    }

    /// Computes InfoNCE for all pairs of the student's projections [views, B, z] as one batch, which saves a GPU some thirty
    /// launches for each. A CPU takes them one by one, and needs less memory.
    fn of_all_pairs(&self, projections: &Tensor, backward: &mut Backward<'_>) -> ImageLosses {
        let device = projections.device();
        let pairs = iproduct!(0..self.shares.len(), 0..self.n_large());
        let pairs = pairs.filter(|(view, target)| view != target).collect_vec();

        let pick = |number: &dyn Fn(usize, usize) -> usize| {
            let numbers = Vec::from_iter(pairs.iter().map(|&(view, target)| number(view, target) as i64));
            projections.index_select(0, &constant(&numbers, device))
        };
        let seconds = pick(&|view, target| self.second_of(view, target));
        let targets = pick(&|_, target| target);
        let losses = info_nce(&pick(&|view, _| view), [&seconds, &targets], self.temperature);

        let shares = Vec::from_iter(pairs.iter().map(|(view, _)| self.shares[*view]));
        let by_pair = &losses * constant(&shares, device).to_kind(losses.kind()).unsqueeze(1); // [pairs, B]
        for group in self.logged_groups() {
            let [first, end] = [group.numbers.start, group.numbers.end]
                .map(|bound| pairs.partition_point(|(view, _)| *view < bound) as i64);
            let own = by_pair.detach().slice(0, first, end, 1).mean_dim(1, false, None);
            backward.log(&format!("{}_views", group.kind), &own.sum(None));
        }
        ImageLosses::of(&by_pair.sum_dim_intlist(0, false, None))
    }

    /// Returns the sum of the factors on all pairs of views.
    fn sum_of_shares(&self) -> f64 {
        let n_targets = |view: usize| (self.n_large() - usize::from(view < self.n_large())) as f64;
        self.shares
            .iter()
            .enumerate()
            .map(|(view, share)| share * n_targets(view))
            .sum()
    }

    /// Returns the kinds of views whose losses are measures of their own: all, if there are several.
    fn logged_groups(&self) -> impl Iterator<Item = &ViewGroup> {
        self.groups.iter().filter(|_| self.groups.len() > 1)
    }

    /// Returns the second large view from which InfoNCE takes negatives.
    fn second_of(&self, view: usize, target: usize) -> usize {
        if view < self.n_large() {
            view
        } else {
            (target + 1) % self.n_large()
        }
    }
}

/// Returns the teacher's projections; none without a teacher.
pub(super) fn projections(targets: Option<&Targets>) -> &[Tensor] {
    targets.map_or(&[], |targets| &targets.projections)
}

/// Logs the terms of a user's loss, and returns their sum.
fn of_terms(
    function: &LossFunction,
    Terms { logged, minimised }: Terms,
    outputs: &ViewOutputs,
    backward: &mut Backward<'_>,
) -> ImageLosses {
    for ((name, _), term) in function.terms.iter().zip(logged.unbind(0)) {
        backward.log(name, &term);
    }

    let mean = minimised.sum(None) + outputs.zero();
    // A statistic of the slice belongs to all its images alike.
    let by_image = mean.detach().expand([outputs.projection.size()[0]], false);
    ImageLosses { mean, by_image }
}

fn sum<T: Add<Output = T>>(terms: impl Iterator<Item = T>) -> T {
    terms
        .reduce(Add::add)
        .expect("a recipe has two large views or more")
}

//! Momentum² Teacher (arXiv 2101.07525): the student predicts the teacher's projection of the other view. With a
//! teacher that normalises by its batch, this is BYOL (arXiv 2006.07733). With InfoNCE as its loss, it resembles MoCo v3
//! (arXiv 2104.02057).
//!
//! With further kinds of views, each kind has its own predictor, and the teacher sees only the large views (arXiv 2602.05845).

use std::cell::LazyCell;
use std::ops::Range;
use std::sync::Arc;

use m2t_common::network::Network;
use m2t_common::network::layout::LayoutPrefix;
use m2t_common::recipe::{Recipe, TeacherNormKind};
use m2t_encoder::model::norm::{BatchNorm, PartlyFixedNorm, Statistics, TeacherNorm};
use m2t_encoder::model::{Networks, Normalise, head};
use m2t_weights::state_spec::StateSpec;
use tch::{Device, Tensor};

use super::batch_statistics::{StatisticsChange, StatisticsChanges};
use super::function::ViewOutputs;
use super::views::{ComparedViews, Comparison};
use super::whole_batch::{SliceForward, ViewObjective};
use super::{Backward, Objective, SliceOutput, StepModel};
use crate::training::slice_images::SliceImages;

#[derive(Debug)]
pub struct Momentum2Teacher {
    network: Networks,
    teacher_norm: TeacherNormKind,
    fixed: LayoutPrefix,
    views: ComparedViews,
}

/// What the teacher makes of a view.
struct Target {
    /// [B, d].
    features: Tensor,
    /// [B, z], as the loss takes it.
    projection: Tensor,
}

impl Momentum2Teacher {
    pub fn new(recipe: &Recipe, spec: &StateSpec) -> Self {
        let network = Networks::new(recipe, spec);
        Self {
            fixed: network.with_fixed_statistics(recipe),
            views: ComparedViews::new(recipe, network.encoder()),
            network,
            teacher_norm: recipe.training.teacher_norm,
        }
    }

    /// Runs the teacher on the large views, and returns how they change its statistics.
    fn targets(&self, model: &StepModel<'_>, views: &[Tensor]) -> (Vec<Target>, StatisticsChange) {
        let history = &model.statistics.teacher;
        match self.teacher_norm {
            TeacherNormKind::Momentum => {
                let weight = model.rates.statistics_momentum;
                let passes = views.iter().map(|view| {
                    let mut norm = self.partly_fixed(history, TeacherNorm::new(history, weight));
                    let k = self.target(model, view, &mut norm);
                    (k, norm.rest.into_moments())
                });
                let (k, views) = passes.unzip();
                (k, StatisticsChange::Blend { views, weight })
            }
            TeacherNormKind::Batch => {
                let running = history.map(Tensor::copy);
                let mut norm = self.partly_fixed(history, BatchNorm { running: &running });
                let k = Vec::from_iter(views.iter().map(|view| self.target(model, view, &mut norm)));
                (k, StatisticsChange::Replace(running))
            }
        }
    }

    fn target(&self, model: &StepModel<'_>, view: &Tensor, norm: &mut impl Normalise) -> Target {
        let features = self.network.features(view, model.teacher, norm);
        let projection = head::forward(self.network.heads.projector, &features, model.teacher, norm);
        let projection = self
            .views
            .prepared(self.network.widened(&projection, model.teacher));
        Target { features, projection }
    }

    /// Runs the student on a view, which changes the `running` statistics.
    fn student(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        view: usize,
        running: &Statistics,
    ) -> ViewOutputs {
        let kind = self
            .views
            .groups
            .partition_point(|group| group.numbers.end <= view);
        let heads = &self.network.heads;
        let mut norm = self.partly_fixed(&model.statistics.student, BatchNorm { running });
        let dropped = self
            .views
            .dropping
            .of_views(inputs, view..view + 1, model.share_left);

        let features = self
            .network
            .features_dropping(&inputs[view], &dropped, model.student, &mut norm);
        let projection = head::forward(heads.projector, &features, model.student, &mut norm);
        let prediction = head::forward(heads.predictors[kind], &projection, model.student, &mut norm); // [B, z]
        ViewOutputs {
            prediction: Some(
                self.views
                    .prepared(self.network.widened(&prediction, model.student)),
            ),
            features,
            projection,
        }
    }

    /// Returns the views in the order of their backward passes. A large view comes last, because only the last pass hides the
    /// exchange of gradients.
    fn passes(&self) -> impl DoubleEndedIterator<Item = usize> {
        self.views
            .groups
            .iter()
            .rev()
            .flat_map(|group| group.numbers.clone())
    }

    fn changes(&self, student: Statistics, teacher: StatisticsChange) -> StatisticsChanges {
        StatisticsChanges {
            student: StatisticsChange::Replace(student),
            teacher,
            n_fixed: self.fixed.n_channels,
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

    fn inputs(&self, images: &SliceImages<'_>) -> Vec<Tensor> {
        self.views.inputs(images)
    }

    fn generated_inputs(&self, recipe: &Recipe, device: Device) -> Vec<Tensor> {
        self.views.generated_inputs(recipe, device)
    }

    /// All predictors but that of the large views, which is the first.
    fn done_before_last_pass(&self) -> Range<usize> {
        let heads = &self.network.heads;
        let end = heads.layout.parameters.len();
        heads
            .predictors
            .get(1)
            .map_or(end, |second| second.first.weight.0)..end
    }

    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        mut backward: Backward<'_>,
    ) -> SliceOutput {
        let large = self.views.groups[0].numbers.clone();
        let (mut targets, teacher) = tch::no_grad(|| self.targets(model, &inputs[large.clone()]));
        let k = Vec::from_iter(targets.iter().map(|target| target.projection.shallow_clone()));

        // Only large views count in the running statistics, because only they resemble the images of an evaluation.
        let running = model.statistics.student.map(Tensor::copy);
        let discarded = LazyCell::new(|| running.map(Tensor::copy));
        let mut context = self.views.context(model, &k[0]);
        let mut loss_of_view = |view: usize, backward: &mut Backward<'_>| {
            let running = if large.contains(&view) {
                &running
            } else {
                &*discarded
            };
            let outputs = self.student(model, inputs, view, running);
            let comparison = Comparison {
                view,
                outputs: &outputs,
                targets: &k,
            };
            self.views.loss(&comparison, &mut context, backward)
        };

        // Each view has its own backward pass, so that only one view's activations are in memory.
        let mut passes = self.passes();
        let last = passes.next_back().expect("a recipe has views");
        for view in passes {
            let loss = loss_of_view(view, &mut backward);
            backward.part(&loss);
        }
        let loss = loss_of_view(last, &mut backward);

        SliceOutput {
            loss: backward.last(&loss),
            statistics: self.changes(running, teacher),
            features: Some(targets.swap_remove(1).features),
        }
    }

    fn of_views(&self) -> Option<&dyn ViewObjective> {
        Some(self)
    }
}

impl ViewObjective for Momentum2Teacher {
    fn views(&self) -> &ComparedViews {
        &self.views
    }

    fn forward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        earlier: Option<SliceForward>,
    ) -> SliceForward {
        let large = self.views.groups[0].numbers.clone();
        let (targets, features, teacher) = if let Some(earlier) = earlier {
            (earlier.targets, earlier.features, earlier.statistics.teacher)
        } else {
            let (targets, teacher) = tch::no_grad(|| self.targets(model, &inputs[large.clone()]));
            let features = targets[1].features.shallow_clone();
            (
                targets.into_iter().map(|target| target.projection).collect(),
                features,
                teacher,
            )
        };

        let running = model.statistics.student.map(Tensor::copy);
        let discarded = running.map(Tensor::copy);
        let of_view = |view| {
            self.student(
                model,
                inputs,
                view,
                if large.contains(&view) {
                    &running
                } else {
                    &discarded
                },
            )
        };
        SliceForward {
            views: (0..self.passes().count()).map(of_view).collect(),
            passes: self.passes().map(|view| view..view + 1).collect(),
            features,
            targets,
            statistics: self.changes(running, teacher),
        }
    }
}

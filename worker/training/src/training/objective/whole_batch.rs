//! A loss on the whole batch: a slice's outputs become rows of one table, and each slice gets its rows of the table's gradient.
//!
//! BatchNorm still sees one slice, so the result is that of one process that runs the slices one after the other before its loss.

use std::ops::Range;

use itertools::{Itertools, izip};
use m2t_common::Slice;
use m2t_encoder::model::view_of_parameter;
use m2t_encoder::state::State;
use tch::{Kind, Tensor};

use super::batch_statistics::StatisticsChanges;
use super::function::ViewOutputs;
use super::views::ComparedViews;
use super::{Backward, SliceLoss, SliceOutput, StepModel};

/// An objective whose forward passes can precede its loss.
pub trait ViewObjective {
    fn views(&self) -> &ComparedViews;

    /// Runs teacher and student on all views of a slice, and keeps the student's activations. After an `earlier` pass of the slice, the
    /// teacher need not run again.
    fn forward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        earlier: Option<SliceForward>,
    ) -> SliceForward;
}

pub struct SliceForward {
    pub(super) views: Vec<ViewOutputs>,
    /// The teacher's projections of the large views, if there is a teacher.
    pub(super) targets: Vec<Tensor>,
    /// The views of each backward pass, in the order of the passes.
    pub(super) passes: Vec<Range<usize>>,
    pub(super) statistics: StatisticsChanges,
    /// See [`SliceOutput::features`].
    pub(super) features: Tensor,
}

/// The loss of a batch, and what follows from it.
pub struct BatchLoss {
    loss: SliceLoss,
    /// [views, B, w], for the outputs that the loss reads.
    gradient: Tensor,
    /// Of the loss's parameters.
    pub parameter_gradients: Vec<Tensor>,
    /// The next [`State::loss_buffers`].
    pub buffers: Option<Tensor>,
}

impl SliceForward {
    #[must_use]
    pub fn without_activations(self) -> Self {
        Self {
            views: Vec::new(),
            // They may be a view of all tokens.
            features: self.features.copy(),
            ..self
        }
    }
}

impl ComparedViews {
    /// Returns a row for each image of the slice, with all that the loss reads of its views and then its targets.
    pub fn rows(&self, forward: &SliceForward) -> Tensor {
        let _no_gradient = tch::no_grad_guard();
        let views = forward.views.iter().map(|view| self.read(view));
        Tensor::cat(
            &views
                .chain(forward.targets.iter().map(Tensor::shallow_clone))
                .collect_vec(),
            1,
        )
    }

    /// Computes the loss of the `table` of all slices' rows. `like` is any of these slices.
    pub fn batch_loss(
        &self,
        table: &Tensor,
        like: &SliceForward,
        model: &StepModel<'_>,
        state: &State,
    ) -> BatchLoss {
        let widths = self.widths(&like.views[0]);
        let n_views = like.views.len() as i64;
        let n_of_student = n_views * widths.iter().sum::<i64>();
        let of_student = table.narrow(1, 0, n_of_student).unflatten(1, [n_views, -1]);
        let leaf = of_student
            .transpose(0, 1)
            .contiguous()
            .detach()
            .set_requires_grad(true); // [views, B, w]

        let views = Vec::from_iter(leaf.unbind(0).iter().map(|view| {
            let [features, projection, prediction] = view
                .split_with_sizes(widths, 1)
                .try_into()
                .expect("there are three widths");
            let prediction = like.views[0].prediction.as_ref().map(|_| prediction);
            ViewOutputs {
                features,
                projection,
                prediction,
            }
        }));
        let targets = match like.targets.len() as i64 {
            0 => views[self.groups[0].numbers.clone()]
                .iter()
                .map(|view| view.projection.shallow_clone())
                .collect(),
            n => table.slice(1, n_of_student, None, 1).chunk(n, 1),
        };

        let [parameters, buffers] = state.loss_tensors();
        let parameters = Vec::from_iter(parameters.iter().map(|own| own.detach().set_requires_grad(true)));
        let mut context = self.context(model, table);
        let are_parameters = self
            .function
            .iter()
            .flat_map(|function| &function.state)
            .map(|own| own.is_parameter)
            .collect_vec();
        let mut sources = [buffers.iter(), parameters.iter()];
        context.variables.extend(
            are_parameters
                .iter()
                .filter_map(|is| Some(sources[usize::from(*is)].next()?.shallow_clone())),
        );

        let mut backward = Backward::new(1.0, || {});
        let losses = if self.takes_all_at_once(table.device()) {
            self.loss_of_all(&leaf, &mut backward)
        } else {
            self.loss_of_views(&views, &targets, &mut context, &mut backward)
        };
        let mut loss = backward.last(&losses);

        let changed = izip!(&context.variables, are_parameters).filter(|(_, is_parameter)| !is_parameter);
        let buffers = next_buffers(state, changed.map(|(buffer, _)| buffer));
        if let Some(buffers) = &buffers {
            // A buffer that is not finite would outlast its step, so it makes the loss NaN.
            loss.mean += (buffers * 0.0).sum(Kind::Double);
        }
        BatchLoss {
            loss,
            gradient: gradient_of(&leaf),
            parameter_gradients: parameters.iter().map(gradient_of).collect(),
            buffers,
        }
    }

    /// Runs the backward passes of a slice. The step averages the gradients of the ranks, so each counts `world` times.
    pub fn backward(
        &self,
        forward: SliceForward,
        batch: &BatchLoss,
        slice: Slice,
        backward: Backward<'_>,
    ) -> SliceOutput {
        let n_images = i64::from(slice.n_images());
        let factor = backward.scale * batch.gradient.size()[1] as f64 / n_images as f64;
        let gradients = batch.gradient.narrow(1, slice.positions().start as i64, n_images) * factor;

        let mut before_last = Some(backward.before_last);
        for (number, views) in (1..).zip(&forward.passes) {
            let outputs = Tensor::stack(
                &forward.views[views.clone()]
                    .iter()
                    .map(|view| self.read(view))
                    .collect_vec(),
                0,
            );
            let own = gradients.narrow(0, views.start as i64, views.len() as i64);
            // See `of_terms` for the empty sum.
            let surrogate =
                (outputs * own).sum(None) + forward.views[views.start].last().narrow(0, 0, 0).sum(None);
            if number == forward.passes.len()
                && let Some(begin_reduction) = before_last.take()
            {
                begin_reduction();
            }
            surrogate.backward();
        }

        let SliceLoss { mean, parts, .. } = &batch.loss;
        SliceOutput {
            loss: SliceLoss {
                mean: mean.shallow_clone(),
                by_image: vec![mean.expand([n_images], false)],
                parts: parts
                    .iter()
                    .map(|(name, part)| (name.clone(), part.shallow_clone()))
                    .collect(),
                exchanged: Vec::new(),
            },
            statistics: forward.statistics,
            features: Some(forward.features),
        }
    }

    /// Returns the outputs of a view that the loss reads, side by side.
    fn read(&self, view: &ViewOutputs) -> Tensor {
        let all = izip!([&view.features, &view.projection, view.last()], self.widths(view));
        let read = all
            .filter(|(_, width)| *width > 0)
            .map(|(output, _)| output.to_kind(view.last().kind()));
        Tensor::cat(&read.collect_vec(), 1)
    }

    /// Returns the widths of features, projection and prediction, or 0 for those that the loss does not read.
    fn widths(&self, view: &ViewOutputs) -> [i64; 3] {
        let has_teacher = view.prediction.is_some();
        let uses = |names: &[&str]| {
            self.function
                .as_ref()
                .is_some_and(|own| names.iter().any(|name| own.uses(name)))
        };
        let [features, projection] = [
            uses(&["features"]),
            !has_teacher || uses(&["projection", "projections"]),
        ];
        let prediction = has_teacher && (uses(&["prediction", "predictions"]) || !(features || projection));

        let [wide, low] = [&view.features, &view.projection].map(|output| output.size()[1]);
        [
            wide * i64::from(features),
            low * i64::from(projection),
            low * i64::from(prediction),
        ]
    }
}

fn next_buffers<'a>(state: &State, values: impl Iterator<Item = &'a Tensor>) -> Option<Tensor> {
    let flat = state.loss_buffers.as_ref()?.zeros_like();
    for (place, value) in state.spec.loss_buffers.parameters.iter().zip(values) {
        view_of_parameter(&flat, place).copy_(value);
    }
    Some(flat)
}

/// The loss need not depend on a leaf.
fn gradient_of(leaf: &Tensor) -> Tensor {
    Some(leaf.grad())
        .filter(Tensor::defined)
        .unwrap_or_else(|| leaf.zeros_like())
}

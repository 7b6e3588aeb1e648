//! A loss on the whole batch: a slice's outputs become rows of one table, and each slice gets its rows of the table's gradient.
//!
//! Unless it is synchronised, BatchNorm still sees one slice, so the result is that of one process that runs the slices one after the other before its loss.

use itertools::{Itertools, izip};
use m2t_common::Slice;
use m2t_encoder::model::norm::Statistics;
use m2t_encoder::model::view_of_parameter;
use m2t_encoder::state::State;
use tch::{Kind, Tensor};

use super::function::ViewOutputs;
use super::views::{ComparedViews, Targets, ViewObjective, ViewPass, projections};
use super::{Backward, SliceLoss, SliceOutput, StepModel};

/// The forward passes of a slice, with the student's activations.
pub struct SliceForward<'a> {
    views: &'a ComparedViews,
    targets: Option<Targets>,
    passes: Vec<ViewPass>,
    running: Statistics,
}

/// The loss of a batch, and what follows from it.
#[derive(Debug)]
pub struct BatchLoss {
    loss: SliceLoss,
    /// [views, B, w], for the outputs that the loss reads.
    gradient: Tensor,
    /// Of the loss's parameters.
    pub parameter_gradients: Vec<Tensor>,
    /// The next [`State::loss_buffers`].
    pub buffers: Option<Tensor>,
}

impl<'a> SliceForward<'a> {
    /// Runs the student, and the teacher unless its `targets` are known.
    pub fn of(
        objective: &'a dyn ViewObjective,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        targets: Option<Targets>,
    ) -> Self {
        let targets = targets.or_else(|| objective.teacher(model, inputs));
        let mut passes = Vec::new();
        let running = objective.student(model, inputs, &mut |pass| passes.push(pass));
        Self {
            views: objective.views(),
            targets,
            passes,
            running,
        }
    }

    /// Frees the activations.
    pub fn into_targets(self) -> Option<Targets> {
        self.targets.map(|targets| Targets {
            // They may be a view of all tokens.
            features: targets.features.copy(),
            ..targets
        })
    }

    /// Returns a row for each image of the slice, with all that the loss reads of its views and then its targets.
    pub fn rows(&self) -> Tensor {
        let _no_gradient = tch::no_grad_guard();
        let in_order = self.passes.iter().sorted_by_key(|pass| pass.first);
        let mut columns = in_order.flat_map(|pass| self.read(pass)).collect_vec();
        columns.extend(
            projections(self.targets.as_ref())
                .iter()
                .map(Tensor::shallow_clone),
        );
        Tensor::cat(&columns, 1)
    }

    /// Computes the loss of the `table` of all slices' rows. It is the same for any of these slices.
    pub fn batch_loss(&self, table: &Tensor, model: &StepModel<'_>, state: &State) -> BatchLoss {
        let widths = self.widths();
        let n_views = self.passes.iter().map(|pass| pass.views.len() as i64).sum();
        let n_of_student = n_views * widths.iter().sum::<i64>();
        let of_student = table.narrow(1, 0, n_of_student).unflatten(1, [n_views, -1]);
        let leaf = of_student.transpose(0, 1).contiguous(); // [views, B, w]
        let leaf = leaf.detach().set_requires_grad(true);

        let parts = leaf.split_with_sizes(widths, 2);
        let views = izip!(parts[0].unbind(0), parts[1].unbind(0), parts[2].unbind(0));
        let views = Vec::from_iter(views.map(|(features, projection, prediction)| ViewOutputs {
            features,
            projection,
            prediction: self.has_predictions().then_some(prediction),
        }));
        let targets = match projections(self.targets.as_ref()).len() as i64 {
            0 => Vec::new(),
            n => table.slice(1, n_of_student, None, 1).chunk(n, 1),
        };

        let [parameters, buffers] = state.loss_tensors();
        let parameters = Vec::from_iter(parameters.iter().map(|own| own.detach().set_requires_grad(true)));
        let declared = self.views.function.iter().flat_map(|function| &function.state);
        let mut sources = [buffers.iter(), parameters.iter()];
        let mut context = self.views.context(model, table);
        for tensor in declared.clone() {
            let value = sources[usize::from(tensor.is_parameter)].next();
            context.variables.extend(value.map(Tensor::shallow_clone));
        }

        let mut backward = Backward::new(1.0, || {});
        let all = ViewPass { first: 0, views };
        let losses = self.views.loss(&all, &targets, &mut context, &mut backward);
        let mut loss = backward.last(&losses);

        let changed = izip!(&context.variables, declared).filter(|(_, tensor)| !tensor.is_parameter);
        let buffers = next_buffers(state, changed.map(|(buffer, _)| buffer));
        if let Some((next, now)) = buffers.as_ref().zip(state.loss_buffers.as_ref()) {
            // A new value that is not finite would outlast its step, so it makes the loss NaN. A mask may have had −∞ all along.
            loss.mean += (next.masked_fill(&next.eq_tensor(now), 0) * 0.0).sum(Kind::Double);
        }
        BatchLoss {
            loss,
            gradient: gradient_of(&leaf),
            parameter_gradients: parameters.iter().map(gradient_of).collect(),
            buffers,
        }
    }

    /// Runs the backward passes.
    pub fn backward(mut self, batch: &BatchLoss, slice: Slice, backward: Backward<'_>) -> SliceOutput {
        let n_images = i64::from(slice.n_images());
        let gradients = batch.gradient.narrow(1, slice.positions().start as i64, n_images);
        let gradients = gradients * batch.factor(slice, &backward);

        let surrogate = |pass: &ViewPass| {
            let own = gradients.narrow(0, pass.first as i64, pass.views.len() as i64);
            (Tensor::stack(&self.read(pass), 0) * own).sum(None) + pass.views[0].zero()
        };
        let (last, earlier) = self.passes.split_last().expect("a recipe has views");
        for pass in earlier {
            surrogate(pass).backward();
        }
        let last = surrogate(last);
        (backward.before_last)();
        last.backward();

        let SliceLoss { mean, parts, .. } = &batch.loss;
        let parts = parts
            .iter()
            .map(|(name, part)| (name.clone(), part.shallow_clone()));
        let loss = SliceLoss {
            mean: mean.shallow_clone(),
            by_image: vec![mean.expand([n_images], false)],
            parts: parts.collect(),
            exchanged: Vec::new(),
        };
        self.passes
            .remove(0)
            .into_output(self.views, loss, self.running, self.targets)
    }

    /// Returns for each view of a pass the outputs that the loss reads, side by side.
    fn read(&self, pass: &ViewPass) -> Vec<Tensor> {
        let of_view = |view: &ViewOutputs| {
            let all = izip!([&view.features, &view.projection, view.last()], self.widths());
            let read = all
                .filter(|(_, width)| *width > 0)
                .map(|(output, _)| output.to_kind(view.last().kind()));
            Tensor::cat(&read.collect_vec(), 1)
        };
        pass.views.iter().map(of_view).collect()
    }

    fn has_predictions(&self) -> bool {
        self.passes[0].views[0].prediction.is_some()
    }

    /// Returns the widths of features, projection and prediction, or 0 for those that the loss does not read.
    fn widths(&self) -> [i64; 3] {
        let has_teacher = self.targets.is_some();
        let uses = |name| self.views.function.as_ref().is_some_and(|own| own.uses(name));
        let features = uses("features");
        let projection = !has_teacher || uses("projection") || uses("projections");
        let prediction = self.has_predictions()
            && (uses("prediction") || uses("predictions") || !(features || projection));

        let view = &self.passes[0].views[0];
        let [wide, low] = [&view.features, &view.projection].map(|output| output.size()[1]);
        [
            wide * i64::from(features),
            low * i64::from(projection),
            low * i64::from(prediction),
        ]
    }
}

impl BatchLoss {
    /// Returns the factor on a slice's part of the gradient. The step averages the gradients of the ranks, so each counts `world` times.
    pub fn factor(&self, slice: Slice, backward: &Backward<'_>) -> f64 {
        backward.scale * self.gradient.size()[1] as f64 / f64::from(slice.n_images())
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

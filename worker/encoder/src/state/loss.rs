//! The parameters and buffers of a user's loss. They are zeros until the first step gives them their values.

use m2t_weights::state_spec::StateSpec;
use tch::Tensor;

use super::{Parameters, State};
use crate::model::view_of_parameter;

impl State {
    /// Returns all of them in flat vectors, sharing memory.
    pub fn loss_vectors(&self) -> Vec<Tensor> {
        let parameters =
            Some(parameters_in(&self.spec, &self.student.flat)).filter(|vector| vector.numel() > 0);
        parameters
            .into_iter()
            .chain(self.loss_buffers.iter().map(Tensor::shallow_clone))
            .collect()
    }

    /// Returns the parameters and the buffers, each in the order of the loss's file. They share memory.
    pub fn loss_tensors(&self) -> [Vec<Tensor>; 2] {
        let parameters = &self.student.views[self.spec.loss_parameters.clone()];
        let buffers = self.loss_buffers.iter().flat_map(|flat| {
            let layout = &self.spec.loss_buffers.parameters;
            layout.iter().map(move |buffer| view_of_parameter(flat, buffer))
        });
        [
            parameters.iter().map(Tensor::shallow_clone).collect(),
            buffers.collect(),
        ]
    }

    /// Returns a state whose loss can change without this one. It shares other tensors, so only one of the two may be trained.
    pub fn with_own_loss(&self) -> Self {
        let layout = &self.spec.layout;
        Self {
            student: Parameters::new(layout, layout.prefix(), self.student.flat.copy()),
            loss_buffers: self.loss_buffers.as_ref().map(Tensor::copy),
            ..self.map(Tensor::shallow_clone)
        }
    }
}

pub(super) fn parameters_in(spec: &StateSpec, student: &Tensor) -> Tensor {
    let first = spec.layout.parameters[spec.loss_parameters.clone()].first();
    let end = student.size()[0];
    student.slice(0, first.map_or(end, |first| first.offset), end, 1)
}

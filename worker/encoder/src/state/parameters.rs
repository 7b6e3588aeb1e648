//! A network's parameters: one flat vector, and a view of it for each parameter.

use m2t_common::network::layout::{LayoutPrefix, ParameterLayout, ParameterRole};
use m2t_torch::flat;
use tch::{Device, Kind, Tensor};

use crate::model;

#[derive(Debug)]
pub struct Parameters {
    /// All parameters, padded with zeros.
    pub flat: Tensor,
    pub views: Vec<Tensor>,
}

impl Parameters {
    /// `flat` has the parameters of `prefix`.
    pub fn new(layout: &ParameterLayout, prefix: LayoutPrefix, flat: Tensor) -> Self {
        let parameters = &layout.parameters[..prefix.n_parameters];
        let views = parameters
            .iter()
            .map(|parameter| model::view_of_parameter(&flat, parameter))
            .collect();
        Self { flat, views }
    }

    /// Returns weights for forward passes: those of convolutions and linear layers in `kind`, all others unchanged.
    pub fn cast(&self, layout: &ParameterLayout, kind: Kind) -> Vec<Tensor> {
        self.views_with(layout, &self.flat.to_kind(kind))
    }

    /// Like [`Self::cast`], where `all` is the flat vector in the other type.
    pub fn views_with(&self, layout: &ParameterLayout, all: &Tensor) -> Vec<Tensor> {
        let mut weights = Vec::with_capacity(self.views.len());
        for (own, parameter) in self.views.iter().zip(&layout.parameters) {
            let stays_wide = matches!(
                parameter.role,
                ParameterRole::NormWeight | ParameterRole::NormBias | ParameterRole::Other
            );
            if stays_wide || own.kind() == all.kind() {
                weights.push(own.shallow_clone());
            } else {
                weights.push(model::view_of_parameter(all, parameter));
            }
        }
        weights
    }

    /// teacher ← m·teacher + (1−m)·student, for the parameters that both have.
    pub fn ema_update(&mut self, student: &Self, momentum: f64) {
        let n_elements = self.flat.size()[0];
        flat::ema_update(&mut self.flat, &student.flat.narrow(0, 0, n_elements), momentum)
            .expect("both are flat vectors of the teacher's length");
    }
}

/// Returns a vector with zeros only in the padding, because filling 400 MB takes as long as reading them.
pub(super) fn blank(layout: &ParameterLayout, prefix: LayoutPrefix, options: (Kind, Device)) -> Tensor {
    let flat = Tensor::empty([prefix.n_elements], options);

    let parameters = &layout.parameters[..prefix.n_parameters];
    let ends = parameters.iter().map(|p| p.offset + p.len());
    let begins = parameters
        .iter()
        .skip(1)
        .map(|p| p.offset)
        .chain([prefix.n_elements]);

    for (end, begin) in ends.zip(begins) {
        let _ = flat.narrow(0, end, begin - end).zero_();
    }
    flat
}

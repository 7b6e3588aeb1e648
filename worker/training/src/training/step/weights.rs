//! The weights that the passes read, in the type of the activations.
//!
//! They keep their memory and their views from step to step. Making a view for each parameter would cost the host of a GPU more
//! than a thousand calls of libtorch.

use m2t_encoder::state::{Parameters, State};
use tch::{Kind, Tensor};

#[derive(Debug)]
pub(super) struct Weights {
    pub(super) student: Vec<Tensor>,
    /// Empty without a momentum teacher.
    pub(super) teacher: Vec<Tensor>,
    /// Each flat vector of the state that has another type, with its copy.
    copies: Vec<[Tensor; 2]>,
}

impl Weights {
    /// They have values only after [`Self::refresh`].
    pub(super) fn of(state: &State, kind: Kind, teacher: Option<&Parameters>) -> Self {
        let mut copies = Vec::new();
        let mut views = |network: &Parameters| {
            let mut flat = network.flat.shallow_clone();
            if flat.kind() != kind {
                flat = Tensor::empty(flat.size(), (kind, flat.device()));
                copies.push([network.flat.shallow_clone(), flat.shallow_clone()]);
            }
            network.views_with(&state.spec.layout, &flat)
        };

        Self {
            student: views(&state.student),
            teacher: teacher.map(views).unwrap_or_default(),
            copies,
        }
    }

    /// Takes the values that the state has now.
    pub(super) fn refresh(&self) {
        for [source, copy] in &self.copies {
            copy.shallow_clone().copy_(source);
        }
    }

    /// Returns the flat vectors that are not the state's own.
    pub(super) fn copies(&self) -> impl Iterator<Item = Tensor> {
        self.copies.iter().map(|[_, copy]| copy.shallow_clone())
    }
}

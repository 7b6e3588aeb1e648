//! How a step updates the student's parameters. Each file below this folder has one optimizer; [`of`] selects it.

pub mod lars;
pub mod sgd;

use std::fmt::Debug;
use std::ops::Range;

use m2t_common::Step;
use m2t_common::recipe::{OptimizerKind, Training};
use m2t_weights::layout::{ParameterLayout, StateSpec};
use tch::Tensor;

pub trait Optimizer: Debug + Send {
    /// Updates parameters and buffers in place. It cannot fail.
    fn update(&self, update: Update<'_>);
}

/// The flat vectors of a step, all of one layout.
#[derive(Debug)]
pub struct Update<'a> {
    pub layout: &'a ParameterLayout,
    pub parameters: &'a mut Tensor,
    /// In the order of [`StateSpec::buffers`].
    pub buffers: Vec<&'a mut Tensor>,
    pub gradient: &'a Tensor,
    pub learning_rate: f64,
    /// They cover the layout, in its order.
    pub parts: Vec<Part>,
    /// Number of earlier updates.
    pub step: Step,
}

/// Adjacent parameters with one learning rate.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    pub parameters: Range<usize>,
    pub elements: Range<i64>,
    /// Their share of the learning rate; `None` while they are frozen, with buffers that are still zero.
    pub share: Option<f64>,
}

/// Returns encoder, projector and the rest. Neighbours with one share are one part, which needs fewer kernels.
pub fn parts(spec: &StateSpec, encoder_share: Option<f64>, projector_share: f64) -> Vec<Part> {
    let ends = [
        (spec.encoder, encoder_share),
        (spec.teacher, Some(projector_share)),
        (spec.layout.prefix(), Some(1.0)),
    ];
    let mut parts: Vec<Part> = Vec::new();
    for (end, share) in ends.into_iter().filter(|(end, _)| end.n_parameters > 0) {
        match parts.last_mut() {
            Some(last) if last.share == share => {
                last.parameters.end = end.n_parameters;
                last.elements.end = end.n_elements;
            }
            last => {
                let part = Part {
                    parameters: last.as_ref().map_or(0, |last| last.parameters.end)..end.n_parameters,
                    elements: last.map_or(0, |last| last.elements.end)..end.n_elements,
                    share,
                };
                parts.push(part);
            }
        }
    }
    parts
}

pub fn of(training: &Training) -> Box<dyn Optimizer> {
    match training.optimizer {
        OptimizerKind::Sgd => Box::new(sgd::Sgd::new(training)),
        OptimizerKind::Lars => Box::new(lars::Lars::new(training)),
    }
}

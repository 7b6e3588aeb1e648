//! How a step updates the student's parameters. Each file below this folder has one optimizer; [`of`] selects it.

pub mod lars;
pub mod sgd;

use std::fmt::Debug;

use m2t_common::Step;
use m2t_common::recipe::{OptimizerKind, Training};
use m2t_weights::layout::{LayoutPrefix, ParameterLayout};
use tch::Tensor;

pub trait Optimizer: Debug + Send {
    /// Names of the buffers in a checkpoint. Each buffer has the layout of the parameters, and starts with
    /// zeros.
    fn buffers(&self) -> &'static [&'static str];

    /// Updates parameters and buffers in place. It cannot fail.
    fn update(&self, update: Update<'_>);
}

/// The flat vectors of a step, all of one layout.
#[derive(Debug)]
pub struct Update<'a> {
    pub layout: &'a ParameterLayout,
    pub parameters: &'a mut Tensor,
    /// In the order of [`Optimizer::buffers`].
    pub buffers: Vec<&'a mut Tensor>,
    pub gradient: &'a Tensor,
    pub learning_rate: f64,
    /// The encoder's part of the layout.
    pub encoder: LayoutPrefix,
    /// The encoder's share of the learning rate; `None` while it is frozen, with buffers that are still zero.
    pub encoder_share: Option<f64>,
    /// Number of earlier updates.
    pub step: Step,
}

pub fn of(training: &Training) -> Box<dyn Optimizer> {
    match training.optimizer {
        OptimizerKind::Sgd => Box::new(sgd::Sgd::new(training)),
        OptimizerKind::Lars => Box::new(lars::Lars::new(training)),
    }
}

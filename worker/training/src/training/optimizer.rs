//! How a step updates the student's parameters. Each file below this folder has one optimizer; [`of`] selects it.

pub mod adamw;
pub mod lars;
pub mod muon;
pub mod sgd;

use std::fmt::Debug;
use std::ops::Range;

use m2t_common::Step;
use m2t_common::network::layout::{ALIGNMENT, Parameter, ParameterLayout};
use m2t_common::recipe::{OptimizerKind, Training, WarmStart, WeightDecayOn};
use m2t_torch::flat::Clipping;
use m2t_torch::stream::constant;
use m2t_weights::state_spec::StateSpec;
use tch::{Device, Kind, Tensor};

pub trait Optimizer: Debug + Send {
    /// Updates parameters and buffers in place. It cannot fail.
    fn update(&self, update: Update<'_>);

    /// Returns the part of its work that the devices share before the commit, if it has any.
    fn matrix_steps(&self) -> Option<&muon::MatrixSteps> {
        None
    }
}

/// The flat vectors of a step, all of one layout.
#[derive(Debug)]
pub struct Update<'a> {
    pub layout: &'a ParameterLayout,
    pub parameters: &'a mut Tensor,
    /// In the order of [`StateSpec::buffers`].
    pub buffers: Vec<&'a mut Tensor>,
    pub gradient: &'a mut Tensor,
    /// Not yet applied to the gradient.
    pub clipping: Clipping,
    pub learning_rate: f64,
    /// The factor on the recipe's weight decay.
    pub decay_growth: f64,
    /// The result of [`Optimizer::matrix_steps`].
    pub matrix_steps: Option<&'a Tensor>,
    /// They cover the layout, in its order.
    pub parts: Vec<Part>,
}

/// Adjacent parameters with one learning rate.
#[derive(Clone, Debug, PartialEq)]
pub struct Part {
    pub parameters: Range<usize>,
    pub elements: Range<i64>,
    /// Their share of the learning rate; `None` while they are frozen, with buffers that are still zero.
    pub share: Option<f64>,
    /// Steps in which they were frozen do not count.
    pub n_earlier_updates: u64,
}

impl Part {
    /// Returns the part's elements of a flat vector, sharing memory.
    fn of(&self, flat: &Tensor) -> Tensor {
        flat.narrow(0, self.elements.start, self.elements.end - self.elements.start)
    }
}

/// Returns the frozen layers, the encoder, the projector the heads of a grid and the rest, for the step that begins at `step`. Neighbours that are updated alike are one
/// part, which needs fewer kernels. The positions are those of [`StateSpec::trained`].
pub fn parts(spec: &StateSpec, warm_start: &WarmStart, projector_share: f64, step: Step) -> Vec<Part> {
    let n_unfrozen = step.0.saturating_sub(warm_start.frozen_steps);
    let mut ends = vec![
        (spec.first_layers(warm_start), None, n_unfrozen),
        (spec.encoder, warm_start.share_at(step), n_unfrozen),
        (spec.teacher, Some(projector_share), step.0),
    ];
    ends.extend(spec.grid.iter().map(|&(end, rate)| (end, Some(rate), step.0)));
    ends.push((spec.layout.prefix(), Some(1.0), step.0));

    let mut parts: Vec<Part> = Vec::new();
    for (end, share, n_earlier_updates) in ends {
        let end = end.after(spec.omitted);
        let first_parameter = parts.last().map_or(0, |last| last.parameters.end);
        let first_element = parts.last().map_or(0, |last| last.elements.end);
        if end.n_parameters == first_parameter {
            continue;
        }

        match parts.last_mut() {
            Some(last) if last.share == share && last.n_earlier_updates == n_earlier_updates => {
                last.parameters.end = end.n_parameters;
                last.elements.end = end.n_elements;
            }
            _ => parts.push(Part {
                parameters: first_parameter..end.n_parameters,
                elements: first_element..end.n_elements,
                share,
                n_earlier_updates,
            }),
        }
    }
    parts
}

/// Returns what scales the gradient to a norm of at most `limit`; 0 is no limit. The gradient is the sum over all slices, so the result
/// does not depend on their placement.
pub fn clipping(gradient: &Tensor, norm: &Tensor, limit: f64) -> Clipping {
    if limit <= 0.0 {
        Clipping::None
    } else if gradient.device().is_cuda() {
        // The rounding of `norm`, one long float32 sum, depends on the GPU's number of multiprocessors, and would let replicas diverge.
        let excess = (row_norms(gradient).norm() / limit).clamp_min(1.0);
        Clipping::Divisor(excess.to_kind(gradient.kind()))
    } else {
        Clipping::Factor((limit / norm.double_value(&[0])).min(1.0))
    }
}

/// Scales the gradient of each parameter to a norm of at most `limit`, with the ε of DINO and of PyTorch's clipping.
pub fn clip_each(gradient: &Tensor, layout: &ParameterLayout, limit: f64) {
    let excess = ((parameter_norms(gradient, layout) + 1e-6) / limit).clamp_min(1.0);
    let mut rows = rows(gradient);
    rows /= of_each_row(&excess.to_kind(gradient.kind()), layout);
}

/// Returns the factor on the weight decay, which goes from 1 to `growth` along half a cosine.
pub fn decay_growth(growth: f64, share_left: f64) -> f64 {
    1.0 + (growth - 1.0) * (1.0 + (std::f64::consts::PI * share_left).cos()) / 2.0
}

/// Returns the L2 norm of each parameter of a flat vector, in float64. It needs few kernels, and reads no number back.
fn parameter_norms(flat: &Tensor, layout: &ParameterLayout) -> Tensor {
    let lengths = constant(
        &Vec::from_iter(layout.parameters.iter().map(n_rows)),
        flat.device(),
    );
    let squares = row_norms(flat).square_();
    Tensor::segment_reduce(&squares, "sum", Some(&lengths), None, None, 0, true, 0.0).sqrt_()
}

/// Repeats the value of each parameter for its [`rows`], as a column.
fn of_each_row(values: &Tensor, layout: &ParameterLayout) -> Tensor {
    let n_rows = Vec::from_iter(layout.parameters.iter().map(n_rows));
    let lengths = constant(&n_rows, values.device());
    values
        .repeat_interleave_self_tensor(&lengths, 0, n_rows.iter().sum::<i64>())
        .unsqueeze(1)
}

/// Each row belongs to one parameter, so one kernel can treat the parameters differently.
fn rows(flat: &Tensor) -> Tensor {
    flat.view([-1, ALIGNMENT])
}

fn n_rows(parameter: &Parameter) -> i64 {
    (parameter.len() + ALIGNMENT - 1) / ALIGNMENT
}

fn row_norms(flat: &Tensor) -> Tensor {
    rows(flat).norm_scalaropt_dim(2.0, 1, false).to_kind(Kind::Double)
}

pub fn of(training: &Training, spec: &StateSpec, device: Device) -> Box<dyn Optimizer> {
    match training.optimizer {
        OptimizerKind::Sgd if training.weight_decay_on != WeightDecayOn::Matrices => {
            Box::new(sgd::Sgd::new(training))
        }
        OptimizerKind::Sgd | OptimizerKind::Lars | OptimizerKind::Larc => Box::new(lars::Lars::new(training)),
        OptimizerKind::AdamW => Box::new(adamw::AdamW::new(training, &[])),
        OptimizerKind::Muon => Box::new(muon::Muon::new(training, spec, device)),
    }
}

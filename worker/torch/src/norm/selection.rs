//! Decides on the GPU itself which operations use m2t's kernels: those that are right, and faster than libtorch's.

use std::collections::BTreeSet;
use std::fmt;
use std::time::Duration;

use tch::Kind;

use super::comparison::{Case, Deviation, Ending};
use super::kernels::{NormKernels, Operation};
use crate::TorchError;
use crate::cuda::timed;

/// A shape that takes the narrow kernels, and fills neither its tile nor its rows of threads.
const ODD_SHAPE: [i64; 4] = [3, 5, 7, 7];
/// Layers are tried with fewer images if they have more elements, so that the check needs less memory than a step.
const MAX_ELEMENTS: i64 = 1 << 25;
/// The shortest of these runs counts. The first one also loads code and allocates memory.
const N_TIMINGS: usize = 3;

/// Whether speed is a reason against a kernel.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Criterion {
    RightAndFaster,
    /// For runs that must repeat their bits, which a choice by the clock would not.
    Right,
}

/// A layer of the network that will be trained.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Layer {
    /// `[B, C]` or `[B, C, H, W]`.
    pub shape: Vec<i64>,
    pub ending: Ending,
}

/// What became of an operation's kernels.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Verdict {
    /// Used. Has their speed as a multiple of libtorch's, if it was measured.
    Used(Option<f64>),
    Differs(Deviation),
    /// Has their speed as a multiple of libtorch's.
    Slower(f64),
}

impl Verdict {
    pub fn is_used(self) -> bool {
        matches!(self, Self::Used(_))
    }
}

impl fmt::Display for Verdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Used(None) => f.write_str("right"),
            Self::Used(Some(speed)) => write!(f, "{speed:.1} times as fast as libtorch"),
            Self::Differs(Deviation { result, size }) => {
                write!(
                    f,
                    "the {result} differs from libtorch's by {size:.1} times the rounding"
                )
            }
            Self::Slower(speed) => write!(f, "only {speed:.2} times as fast as libtorch"),
        }
    }
}

/// Tries each operation on these layers and on a small one of each of the `widths`, which decide how a kernel fills its
/// tiles. Uses the kernels for those that pass. After an error or a panic of libtorch, the caller must turn them off.
pub fn select(
    kernels: &'static NormKernels,
    layers: &[Layer],
    widths: &BTreeSet<i64>,
    criterion: Criterion,
) -> Result<Vec<(Operation, Verdict)>, TorchError> {
    let case = |shape: &[i64], ending| generated_case(kernels, shape, ending);
    let of_network = layers
        .iter()
        .map(|layer| case(&affordable(&layer.shape), layer.ending));
    let mut cases: Vec<Case> = of_network.collect();
    cases.extend(Ending::ALL.map(|ending| case(&ODD_SHAPE, ending)));
    cases.extend(
        widths
            .iter()
            .map(|&width| case(&[2, width, 3, 3], Ending::AddRelu)),
    );

    let timed = match criterion {
        Criterion::RightAndFaster => &cases[..layers.len()],
        Criterion::Right => &[],
    };
    let mut verdicts = Vec::new();
    for operation in Operation::ALL {
        verdicts.push((operation, judge(kernels, operation, &cases, timed)?));
    }

    let used = verdicts.iter().filter(|(_, verdict)| verdict.is_used());
    kernels.use_for(&Vec::from_iter(used.map(|&(operation, _)| operation)));
    Ok(verdicts)
}

fn generated_case(kernels: &NormKernels, shape: &[i64], ending: Ending) -> Case {
    let options = (kernels.element.kind(), kernels.context.device());
    let case = Case::new(shape, ending, options, 0);
    // The output of a block has two uses.
    if ending == Ending::AddRelu {
        case.forked()
    } else {
        case
    }
}

fn judge(
    kernels: &'static NormKernels,
    operation: Operation,
    compared: &[Case],
    timed: &[Case],
) -> Result<Verdict, TorchError> {
    kernels.use_for(&[operation]);
    for case in compared {
        // libtorch's own gradients in 16 bits are further from the truth than rounding explains.
        let deviation = case.deviation(operation, Kind::Float)?;
        if !deviation.is_rounding() {
            return Ok(Verdict::Differs(deviation));
        }
    }

    if timed.is_empty() {
        return Ok(Verdict::Used(None));
    }

    let ours = total_time(kernels, operation, timed)?;
    kernels.use_for(&[]);
    let theirs = total_time(kernels, operation, timed)?;

    let speed = theirs.div_duration_f64(ours);
    Ok(if speed < 1.0 {
        Verdict::Slower(speed)
    } else {
        Verdict::Used(Some(speed))
    })
}

fn total_time(kernels: &NormKernels, operation: Operation, cases: &[Case]) -> Result<Duration, TorchError> {
    let mut total = Duration::ZERO;
    for case in cases {
        let mut shortest = Duration::MAX;
        for _ in 0..N_TIMINGS {
            let copy = case.copy();
            shortest = shortest.min(timed(&kernels.context, || copy.run(operation).map(drop))?);
        }
        total += shortest;
    }
    Ok(total)
}

/// Returns the shape with as many images as [`MAX_ELEMENTS`] allows. It has at least 16 values a channel, because the
/// variance of fewer can be so small that rounding decides the gradients.
fn affordable(shape: &[i64]) -> Vec<i64> {
    let n_positions: i64 = shape[2..].iter().product();
    let most = MAX_ELEMENTS / (n_positions * shape[1]);
    let least = (15 + n_positions) / n_positions;
    [&[shape[0].min(most).max(least)], &shape[1..]].concat()
}

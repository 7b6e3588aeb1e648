//! Sums over slices: first over the slices of a device, then over devices.
//!
//! [`Reduction::Exact`] adds integers at one power-of-two scale per segment, so that every placement and
//! order gives equal bits. [`Reduction::Float`] adds in floating point. Neither reads a number back from
//! the device: a value that is not finite makes the sum so, and the step checks its sums once, before the commit.
//! The same read has the group's proof, without which no sum of this module counts.
//! Gradients are summed in [`buckets`] while the last slice's backward pass runs. Everything else that a step needs
//! from all slices is in one vector of float64 ([`statistics`]).

pub mod buckets;
pub mod exact;
pub mod statistics;

use std::sync::Arc;

use itertools::Itertools;
use m2t_common::recipe::Reduction;
use m2t_common::{Rank, Slice};
use m2t_torch::collective::{Collective, ReduceOp};
use m2t_torch::{TorchError, flat};
use tch::Tensor;

/// Why a step was dropped. The state has not changed.
#[derive(Debug, thiserror::Error)]
pub enum StepError {
    #[error("the group is broken: {0}")]
    Collective(#[from] TorchError),
    #[error("cannot attach a gradient to its buffer: {0}")]
    Gradients(#[source] TorchError),
    #[error(
        "{what} of rank {} is not finite; lower the learning rate, or check its images",
        ranks.iter().join(", ")
    )]
    NotFinite {
        what: &'static str,
        ranks: Vec<Rank>,
        /// The slices of this device that are at fault.
        own: Vec<Slice>,
        /// Of the slices of this device, if they were known.
        losses: Vec<(Slice, f64)>,
    },
    #[error("the gradient overflows at this loss scale")]
    Overflow,
    #[error("the gradient reducer thread stopped unexpectedly")]
    ReducerGone,
}

/// One vector per slice of this device, in ascending order, with the same length, kind and device.
pub type SliceVectors<'a> = &'a [(Slice, Tensor)];

/// Sums over the slices of a batch, which the devices of `group` host.
#[derive(Clone)]
pub struct Summation {
    pub reduction: Reduction,
    /// The sum of all slices' weights.
    pub world: u32,
    pub n_slices: u32,
    pub group: Arc<dyn Collective>,
}

impl Summation {
    /// Averages long flat vectors over all slices, with a single scale and few passes. Every device calls it
    /// with vectors of the same length, in the same order. Each already includes the weight of its slice.
    pub fn mean(&self, parts: SliceVectors<'_>, into: &mut Tensor) -> Result<(), TorchError> {
        match self.reduction {
            Reduction::Exact => exact::mean(parts, self, into),
            Reduction::Float => {
                self.float_sum(parts, into)?;
                *into /= f64::from(self.world);
                Ok(())
            }
        }
    }

    /// Sums vectors over all slices. `segments` are the lengths of their parts, each with a scale of its own. Every
    /// device calls it with the same segments, in the same order.
    pub fn sum(&self, parts: SliceVectors<'_>, segments: &[i64]) -> Result<Tensor, TorchError> {
        match self.reduction {
            Reduction::Exact => exact::sum(parts, segments, self),
            Reduction::Float => {
                let mut sum = parts[0].1.empty_like();
                self.float_sum(parts, &mut sum)?;
                Ok(sum)
            }
        }
    }

    /// Fails with the ranks whose parts are not finite, unless their `sum` is finite. Every device must call it. It
    /// waits for the device.
    pub fn require_finite(
        &self,
        what: &'static str,
        sum: &Tensor,
        parts: SliceVectors<'_>,
    ) -> Result<(), StepError> {
        let is_finite = |vector| flat::largest(vector).map(|largest| largest.double_value(&[0]).is_finite());
        if is_finite(sum)? {
            return Ok(());
        }

        let mut flags = vec![0.0; self.world as usize];
        let mut own = Vec::new();
        for (slice, vector) in parts {
            if !is_finite(vector)? {
                own.push(*slice);
                slice.parts().for_each(|part| flags[part.rank.0 as usize] = 1.0);
            }
        }
        let flags = self.group.combine(&flags, ReduceOp::Max)?;

        let flagged = (0..).zip(flags).filter(|(_, flag)| *flag > 0.0);
        Err(StepError::NotFinite {
            what,
            ranks: flagged.map(|(rank, _)| Rank(rank)).collect(),
            own,
            losses: Vec::new(),
        })
    }

    fn float_sum(&self, parts: SliceVectors<'_>, sum: &mut Tensor) -> Result<(), TorchError> {
        sum.copy_(&parts[0].1);
        for (_, part) in &parts[1..] {
            *sum += part;
        }
        self.all_reduce(sum, ReduceOp::Sum)
    }

    /// Leaves the proof to the step, which has one for all its sums.
    fn all_reduce(&self, tensor: &Tensor, op: ReduceOp) -> Result<(), TorchError> {
        self.group.all_reduce(tensor, op)?.wait()
    }
}

#[cfg(test)]
mod tests;

//! Sums over slices: first over the slices of a device, then over devices.
//!
//! Exact sums add integers at a common scale, so that every placement and order gives identical bits: in 64 bits
//! (`exact`), or for gradients in 32 or 16 (`narrow`). [`Reduction::Float`] adds in floating point. None reads a number
//! back from the device: a value that is not finite makes the sum so, and the step checks its sums once, before the commit.
//! The same read has the group's proof, without which no sum of this module counts.
//! Gradients are summed in [`buckets`] while the last slice's backward pass runs. Everything else that a step needs
//! from all slices is in one vector of float64 ([`statistics`]).
//!
//! ```text
//! begin ─► BegunSum ── send ──► SentSum ── finish ──► the result
//!          the maxima travel    the values travel
//! ```
//! Several sums may be under way, if all devices begin and send them in one order.

pub mod buckets;
mod exact;
mod narrow;
pub mod statistics;

use std::sync::Arc;

use itertools::Itertools;
use m2t_common::recipe::Reduction;
use m2t_common::{Rank, Slice};
use m2t_torch::blocks::{Blocks, Format, Width};
use m2t_torch::collective::{Collective, Handle, ReduceOp};
use m2t_torch::{TorchError, flat};
use tch::{Device, Kind, Tensor};

use exact::{SegmentedSum, WideMean};
use narrow::NarrowMean;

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

/// Long flat vectors of this device, and the place for their mean over all devices. Each part already includes the weight of
/// its slices. The place may be the first part.
#[derive(Debug)]
pub struct Terms {
    pub parts: Vec<Tensor>,
    pub result: Tensor,
}

/// A sum whose scales the devices are agreeing on.
#[must_use = "the other devices wait for this sum"]
pub struct BegunSum {
    encoding: Box<dyn Encoding>,
    agreed: Option<Handle>,
    group: Arc<dyn Collective>,
}

/// A sum whose values the devices are exchanging.
#[must_use = "only `finish` yields the result"]
pub struct SentSum {
    encoding: Box<dyn Encoding>,
    total: Tensor,
    summed: Handle,
}

/// How a sum's values travel.
trait Encoding {
    /// Returns the largest |values| from which the scales follow. The group combines them in place before [`Self::encode`].
    fn maxima(&self) -> Option<&Tensor>;

    /// Returns this device's term of the all-reduce.
    fn encode(&mut self) -> Result<Tensor, TorchError>;

    /// Turns the total of all devices into the result.
    fn decode(self: Box<Self>, total: &Tensor) -> Result<Tensor, TorchError>;
}

struct FloatSum {
    terms: Terms,
    divisor: Option<f64>,
}

/// A result that needed no other device.
struct Finished(Tensor);

impl Summation {
    /// Returns the blocks of a gradient whose parameters have these padded lengths; `None` if the sums have no blocks.
    pub fn blocks(&self, lengths: &[i64], device: Device) -> Option<Blocks> {
        let width = match self.reduction {
            Reduction::Exact16 => Width::Bits16,
            Reduction::Exact32 => Width::Bits32,
            Reduction::Exact | Reduction::Float => return None,
        };

        // Fewer slices than ranks leave the precision as it is.
        let format = Format {
            width,
            n_terms: self.n_slices.max(self.world),
            divisor: self.world,
        };
        Some(Blocks::new(lengths, format, device))
    }

    /// Begins to average gradients over all slices. `blocks` are those of [`Self::blocks`].
    pub fn begin_mean(&self, mut terms: Terms, blocks: Option<&Blocks>) -> Result<BegunSum, TorchError> {
        // Such a device needs fewer passes over its memory.
        let is_alone = self.group.size() == 1 && !terms.result.device().is_cuda();
        let finished = Finished(terms.result.shallow_clone());

        match blocks {
            Some(blocks) if is_alone => {
                blocks.mean(&terms.parts, &mut terms.result)?;
                self.begin(finished)
            }
            Some(blocks) => self.begin(NarrowMean::of(blocks, terms)?),
            None if self.reduction == Reduction::Float => {
                let divisor = (self.world > 1).then_some(self.world.into());
                self.begin(FloatSum { terms, divisor })
            }
            None if is_alone => {
                WideMean::of(terms, self)?.alone()?;
                self.begin(finished)
            }
            None => self.begin(WideMean::of(terms, self)?),
        }
    }

    /// Begins to sum short vectors over all slices, in 64 bits. `segments` are the lengths of their parts, each with a scale of
    /// its own, and are the same on every device.
    pub fn begin_sum(&self, parts: SliceVectors<'_>, segments: &[i64]) -> Result<BegunSum, TorchError> {
        let parts = Vec::from_iter(parts.iter().map(|(_, part)| part.shallow_clone()));
        if self.reduction != Reduction::Float {
            return self.begin(SegmentedSum::of(parts, segments, self));
        }

        let result = parts[0].empty_like();
        self.begin(FloatSum {
            terms: Terms { parts, result },
            divisor: None,
        })
    }

    /// Begins to give all devices the elements of a contiguous tensor that one of them has, and that are zero on the others. A sum of
    /// integers copies their bits.
    pub fn share(&self, tensor: &Tensor) -> Result<Handle, TorchError> {
        let bits = tensor.view([-1]).view_dtype(Kind::Int);
        self.group.all_reduce(&bits, ReduceOp::Sum)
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

    /// Leaves the proof to the step, which has one for all its sums.
    fn begin(&self, encoding: impl Encoding + 'static) -> Result<BegunSum, TorchError> {
        let maxima = encoding.maxima();
        let agreed = maxima.map(|maxima| self.group.all_reduce(maxima, ReduceOp::Max));

        Ok(BegunSum {
            agreed: agreed.transpose()?,
            encoding: Box::new(encoding),
            group: Arc::clone(&self.group),
        })
    }
}

impl BegunSum {
    /// Waits for the scales, and starts the all-reduce of the values.
    pub fn send(mut self) -> Result<SentSum, TorchError> {
        self.agreed.map(Handle::wait).transpose()?;

        let total = self.encoding.encode()?;
        Ok(SentSum {
            summed: self.group.all_reduce(&total, ReduceOp::Sum)?,
            encoding: self.encoding,
            total,
        })
    }
}

impl SentSum {
    /// Returns the size of the values that travel.
    pub fn n_bytes(&self) -> u64 {
        (self.total.numel() * self.total.kind().elt_size_in_bytes()) as u64
    }

    /// Waits for the all-reduce, and returns the result.
    pub fn finish(self) -> Result<Tensor, TorchError> {
        self.summed.wait()?;
        self.encoding.decode(&self.total)
    }
}

impl Encoding for FloatSum {
    fn maxima(&self) -> Option<&Tensor> {
        None
    }

    fn encode(&mut self) -> Result<Tensor, TorchError> {
        let Terms { parts, result } = &mut self.terms;
        result.copy_(&parts[0]);
        for part in &parts[1..] {
            *result += part;
        }
        Ok(result.shallow_clone())
    }

    fn decode(mut self: Box<Self>, _: &Tensor) -> Result<Tensor, TorchError> {
        if let Some(divisor) = self.divisor {
            self.terms.result /= divisor;
        }
        Ok(self.terms.result)
    }
}

impl Encoding for Finished {
    fn maxima(&self) -> Option<&Tensor> {
        None
    }

    fn encode(&mut self) -> Result<Tensor, TorchError> {
        Ok(self.0.shallow_clone())
    }

    fn decode(self: Box<Self>, _: &Tensor) -> Result<Tensor, TorchError> {
        Ok(self.0)
    }
}

#[cfg(test)]
mod tests;

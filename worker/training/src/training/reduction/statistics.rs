//! The vector of float64 that carries everything but gradients between the slices of a step.
//!
//! It consists of segments, each summed at a scale of its own: the losses, with a slot per rank; the stop
//! requests of the devices, so that all follow the strongest one after the same step; the parts of the loss, if it has any; and
//! the segments of the objective. Their number and order are part of the result, because a floating-point sum depends on where the
//! group cuts the vector.

use std::collections::BTreeMap;

use m2t_common::Slice;
use m2t_common::protocol::machine::StopRequest;
use m2t_common::quality::Measures;
use m2t_torch::collective::Proof;
use m2t_torch::flat;
use m2t_torch::stream::upload;
use tch::{Kind, Tensor};

use super::{BegunSum, StepError, Summation};

/// Requests that are counted, each in a slot of its own.
const STOP_REQUESTS: [StopRequest; 2] = [StopRequest::Quiesce, StopRequest::Stop];
/// The first device adds this to the first of those counts if it wants a checkpoint. Another slot would move the cuts.
const CHECKPOINT_REQUEST: f64 = 0.5;

/// What a device asks its group to do after a step.
#[derive(Clone, Copy, Debug)]
pub struct Requests {
    pub stop: StopRequest,
    /// Only the first device may set it.
    pub wants_checkpoint: bool,
}

/// What a slice adds to the vector, in float64.
#[derive(Debug)]
pub struct SliceValues<'a> {
    pub slice: Slice,
    /// What it adds to the loss of each rank that it has images of.
    pub losses: Tensor,
    /// The parts of its mean loss, with the same names for all slices.
    pub parts: &'a BTreeMap<String, Tensor>,
    /// Of the objective, with the same segments for all slices.
    pub vectors: Vec<Segmented>,
}

#[derive(Debug)]
pub struct Segmented {
    pub values: Tensor,
    pub lengths: Vec<i64>,
}

/// The vectors of this device's slices.
#[derive(Debug)]
pub struct StepValues {
    parts: Vec<(Slice, Tensor)>,
    segments: Vec<i64>,
    /// Lengths of the numbers that the host reads, and of the objective's vectors.
    lengths: Vec<i64>,
    /// Of the parts of the loss.
    names: Vec<String>,
}

#[derive(Debug)]
pub struct ReducedValues {
    pub loss_by_rank: Vec<f64>,
    /// Means over all images.
    pub loss_parts: Measures,
    /// The strongest request of any device.
    pub stop_request: StopRequest,
    pub is_checkpoint_wanted: bool,
    pub gradient_norm: f64,
    /// Whether the losses and all other sums are finite, whatever the gradient is.
    has_finite_sums: bool,
    /// Sums of the objective's vectors, on the device.
    pub vectors: Vec<Tensor>,
}

impl ReducedValues {
    pub fn is_finite(&self) -> bool {
        self.has_finite_sums && self.gradient_norm.is_finite()
    }

    /// Whether only the backward pass has left the range of its numbers, which a lower loss scale may prevent.
    pub fn is_overflow(&self) -> bool {
        self.has_finite_sums && !self.gradient_norm.is_finite()
    }
}

impl StepValues {
    pub fn of(slices: &[SliceValues<'_>], requests: Requests, world: u32) -> Self {
        let mut parts = Vec::new();
        for (i, of_slice) in slices.iter().enumerate() {
            // Only the first slice of a device carries its request.
            let mut slots = vec![0.0; world as usize];
            slots.extend(STOP_REQUESTS.map(|request| f64::from(i == 0 && request == requests.stop)));
            if i == 0 && requests.wants_checkpoint {
                slots[world as usize] += CHECKPOINT_REQUEST;
            }
            let slots = upload(&slots, of_slice.losses.device());
            let first = of_slice.slice.first_rank().0.into();
            slots
                .narrow(0, first, of_slice.losses.size()[0])
                .copy_(&of_slice.losses);

            let of_loss = Vec::from_iter(of_slice.parts.values());
            let share = of_slice.slice.weight() / f64::from(world);
            let of_loss =
                (!of_loss.is_empty()).then(|| Tensor::stack(&of_loss, 0).to_kind(Kind::Double) * share);

            let mut vectors = vec![&slots];
            vectors.extend(&of_loss);
            vectors.extend(of_slice.vectors.iter().map(|vector| &vector.values));
            parts.push((of_slice.slice, Tensor::cat(&vectors, 0)));
        }

        let mut segments = vec![i64::from(world), STOP_REQUESTS.len() as i64];
        let names = Vec::from_iter(slices[0].parts.keys().cloned());
        segments.extend((!names.is_empty()).then_some(names.len() as i64));
        let mut lengths = vec![segments.iter().sum()];
        for vector in &slices[0].vectors {
            segments.extend(&vector.lengths);
            lengths.push(vector.values.size()[0]);
        }

        Self {
            parts,
            segments,
            lengths,
            names,
        }
    }

    pub fn begin_sum(&self, summation: &Summation) -> Result<BegunSum, StepError> {
        Ok(summation.begin_sum(&self.parts, &self.segments)?)
    }

    /// Reads all numbers that the host needs of a step, in one copy, among them the gradient's `norm`. Fails unless `proof` holds.
    pub fn read(&self, sum: &Tensor, norm: Tensor, proof: Proof) -> Result<ReducedValues, StepError> {
        let mut vectors = sum.split_with_sizes(&self.lengths, 0);
        let largest = flat::largest(sum)?;
        let numbers = proof.read(vec![norm, largest, vectors.remove(0)])?;

        let (loss_by_rank, others) = numbers[2..].split_at(self.segments[0] as usize);
        let (n_requests, parts) = others.split_at(STOP_REQUESTS.len());
        let requests = STOP_REQUESTS.into_iter().zip(n_requests);
        let requests = requests.filter_map(|(request, n)| (*n >= 1.0).then_some(request));

        Ok(ReducedValues {
            loss_by_rank: loss_by_rank.to_vec(),
            loss_parts: self.names.iter().cloned().zip(parts.iter().copied()).collect(),
            stop_request: requests.max().unwrap_or_default(),
            is_checkpoint_wanted: n_requests[0].fract() > 0.0,
            gradient_norm: numbers[0],
            has_finite_sums: numbers[1..].iter().all(|number| number.is_finite()),
            vectors,
        })
    }

    /// See [`Summation::require_finite`].
    pub fn require_finite(&self, sum: &Tensor, summation: &Summation) -> Result<(), StepError> {
        summation.require_finite("loss or statistics", sum, &self.parts)
    }
}

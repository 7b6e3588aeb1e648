//! Buckets of gradients, which are summed while the last slice's backward pass still runs.
//!
//! The flat gradient is cut into contiguous buckets from its end, where the backward pass begins. The cut
//! depends only on the layout. Every device sums the buckets in this order, whatever the order in which they
//! fill. A separate thread does the sums, and the hooks of the backward pass report complete buckets to it. On a
//! GPU that thread has its own stream, which waits for each bucket by an event.

use std::ops::Range;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use m2t_common::Slice;
use m2t_torch::TorchError;
use m2t_torch::cuda::catch_failure;
use m2t_torch::stream::{Event, SideStream, record_stream};
use m2t_weights::layout::ParameterLayout;
use parking_lot::Mutex;
use tch::{Device, Tensor};

use super::{StepError, Summation};
use crate::progress;

/// Elements per bucket, unless a single parameter has more: 25 MiB of float32, as in PyTorch.
pub const CAPACITY: i64 = 25 * (1 << 20) / 4;

/// A range of the flat gradient, and the range of its parameters in the layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GradientBucket {
    pub elements: Range<i64>,
    pub parameters: Range<usize>,
}

/// Cuts the flat gradient, last parameters first.
pub fn build_buckets(layout: &ParameterLayout) -> Vec<GradientBucket> {
    cut_at(layout, CAPACITY)
}

fn cut_at(layout: &ParameterLayout, capacity: i64) -> Vec<GradientBucket> {
    let mut buckets = Vec::new();
    let mut end = layout.prefix().n_elements;
    let mut last = layout.parameters.len();
    for (i, parameter) in layout.parameters.iter().enumerate().rev() {
        let begins_here = i == 0 || end - layout.parameters[i - 1].offset > capacity;
        if begins_here {
            buckets.push(GradientBucket {
                elements: parameter.offset..end,
                parameters: i..last,
            });
            end = parameter.offset;
            last = i;
        }
    }
    buckets
}

#[derive(Debug)]
pub struct FilledBucket {
    index: usize,
    /// Completes when the device has written the gradients.
    written: Result<Event, TorchError>,
}

/// Counts the missing gradients of each bucket. The hooks of the backward pass share it.
#[derive(Debug)]
pub struct BucketReadiness {
    pub buckets: Vec<GradientBucket>,
    armed: Mutex<Option<Countdown>>,
}

#[derive(Debug)]
struct Countdown {
    missing: Vec<usize>,
    filled: Sender<FilledBucket>,
}

impl BucketReadiness {
    /// Counts nothing before [`BucketReadiness::arm`].
    pub fn new(buckets: Vec<GradientBucket>) -> Self {
        let armed = Mutex::default();
        Self { buckets, armed }
    }

    /// Starts to count for the next backward pass. The receiver gets each complete bucket.
    pub fn arm(&self) -> Receiver<FilledBucket> {
        let (filled, receiver) = channel();
        let missing = Vec::from_iter(self.buckets.iter().map(|bucket| bucket.parameters.len()));
        *self.armed.lock() = Some(Countdown { missing, filled });
        receiver
    }

    /// Stops counting. A reducer that still waits for a bucket fails.
    pub fn disarm(&self) {
        *self.armed.lock() = None;
    }

    pub fn mark_ready(&self, parameter: usize, device: Device) {
        progress::made();
        let mut armed = self.armed.lock();
        let Some(countdown) = &mut *armed else { return };

        let is_later = |bucket: &GradientBucket| bucket.parameters.start > parameter;
        let index = self.buckets.partition_point(is_later);
        countdown.missing[index] = countdown.missing[index].wrapping_sub(1);
        if countdown.missing[index] == 0 {
            let written = Event::record(device);
            // Fails only if the reduction has failed, which the step notices when it waits for the result.
            let _ = countdown.filled.send(FilledBucket { index, written });
        }
    }
}

#[derive(Debug)]
pub struct GradientReducer(JoinHandle<Result<Submitted, TorchError>>);

/// What the reducer's thread leaves. Its stream may still be working, even after an error.
#[derive(Debug)]
struct Submitted {
    result: Result<ReducedGradient, StepError>,
    over: Event,
}

#[derive(Debug)]
pub struct ReducedGradient {
    /// Flat mean over all slices.
    pub gradient: Tensor,
    /// Duration of the sums, without the waits for buckets.
    pub busy: Duration,
}

impl GradientReducer {
    /// Starts the reduction. `parts` are the gradients of this device's slices;
    /// the last is still being filled.
    pub fn start(readiness: &BucketReadiness, parts: Vec<(Slice, Tensor)>, summation: Summation) -> Self {
        let buckets = readiness.buckets.clone();
        let filled = readiness.arm();

        let body = move || {
            let device = parts[0].1.device();
            let _stream = SideStream::Reduction.enter(device)?;
            parts.iter().try_for_each(|(_, part)| record_stream(part))?;

            let result = catch_failure(|| reduce(&buckets, &filled, &parts, &summation));
            Ok(Submitted {
                result: result.unwrap_or_else(|error| Err(TorchError::from(error).into())),
                over: Event::record(device)?,
            })
        };
        Self(std::thread::spawn(body))
    }

    pub fn wait(self) -> Result<ReducedGradient, StepError> {
        let Submitted { result, over } = self.0.join().map_err(|_| StepError::ReducerGone)??;
        over.wait()?;

        let reduced = result?;
        record_stream(&reduced.gradient)?;
        Ok(reduced)
    }
}

fn reduce(
    buckets: &[GradientBucket],
    filled: &Receiver<FilledBucket>,
    parts: &[(Slice, Tensor)],
    summation: &Summation,
) -> Result<ReducedGradient, StepError> {
    let gradient = parts[0].1.empty_like();
    let mut busy = Duration::ZERO;
    let mut ready = vec![false; buckets.len()];

    for (i, bucket) in buckets.iter().enumerate() {
        while !ready[i] {
            let FilledBucket { index, written } = filled.recv().map_err(|_| StepError::ReducerGone)?;
            written?.wait()?;
            ready[index] = true;
        }

        let began = Instant::now();
        let Range { start, end } = bucket.elements;
        let cut = |flat: &Tensor| flat.narrow(0, start, end - start);
        let views: Vec<_> = parts.iter().map(|(slice, part)| (*slice, cut(part))).collect();
        summation.mean(&views, &mut cut(&gradient))?;
        busy += began.elapsed();
    }
    Ok(ReducedGradient { gradient, busy })
}

#[cfg(test)]
mod tests {
    use super::*;
    use m2t_weights::layout::ParameterRole;

    fn layout(lengths: &[i64]) -> ParameterLayout {
        let mut layout = ParameterLayout::default();
        for (i, &length) in lengths.iter().enumerate() {
            layout.parameter(format!("p{i}"), &[length], ParameterRole::NormWeight);
        }
        layout
    }

    #[test]
    fn buckets_cover_the_gradient_from_its_end() {
        let layout = layout(&[16, 160, 16, 30, 16]);
        let buckets = cut_at(&layout, 64);
        let elements: Vec<_> = buckets.iter().map(|b| b.elements.clone()).collect();
        assert_eq!(
            elements,
            [176..240, 16..176, 0..16].map(|r: Range<i64>| r).to_vec()
        );
        assert_eq!(build_buckets(&layout).len(), 1);
        let parameters: usize = buckets.iter().map(|b| b.parameters.len()).sum();
        assert_eq!(parameters, 5);
    }

    #[test]
    fn a_bucket_is_told_of_once_and_only_when_full() {
        let buckets = cut_at(&layout(&[16, 16, 16]), 32);
        let readiness = BucketReadiness::new(buckets);
        readiness.mark_ready(2, Device::Cpu);
        let filled = readiness.arm();
        readiness.mark_ready(0, Device::Cpu);
        readiness.mark_ready(2, Device::Cpu);
        assert_eq!(
            filled.try_iter().map(|bucket| bucket.index).collect::<Vec<_>>(),
            [1]
        );
        readiness.mark_ready(1, Device::Cpu);
        readiness.disarm();
        assert_eq!(filled.iter().map(|bucket| bucket.index).collect::<Vec<_>>(), [0]);
    }
}

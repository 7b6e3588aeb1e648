//! Buckets of gradients, which are summed while the last slice's backward pass still runs.
//!
//! The flat gradient is cut into contiguous buckets from its end, where the backward pass begins. The cut
//! depends only on the layout and the kind of sum. Every device sums the buckets in this order, whatever the order in which
//! they fill. A separate thread does the sums, two at a time, and the hooks of the backward pass report complete buckets to it.
//! On a GPU that thread has its own stream, which waits for each bucket by an event.
//!
//! The last bucket is full only when the pass is over. The step's own thread sums it, beside the statistics.
//!
//! Frozen parameters are in no bucket, and their mean is zero.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use itertools::Itertools;
use m2t_common::network::layout::{LayoutPrefix, ParameterLayout};
use m2t_common::recipe::Reduction;
use m2t_encoder::progress;
use m2t_torch::TorchError;
use m2t_torch::blocks::Blocks;
use m2t_torch::cuda::catch_failure;
use m2t_torch::stream::{Event, SideStream, record_stream};
use parking_lot::Mutex;
use tch::{Device, Tensor};

use super::{BegunSum, SentSum, StepError, Summation, Terms};

/// Elements per bucket, unless a single parameter has more: 25 MiB of float32, as in PyTorch.
pub const CAPACITY: i64 = 25 * (1 << 20) / 4;
/// The elements before which further buckets end, so that little is left to send after the backward pass.
const SMALL_ENDS: [i64; 2] = [1 << 18, 1 << 21];
/// While one sum ends, the next keeps the network busy.
const N_UNDER_WAY: usize = 2;

/// A range of the flat gradient, and the range of its parameters in the layout.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GradientBucket {
    pub elements: Range<i64>,
    pub parameters: Range<usize>,
}

/// A bucket with what its sum needs on the device.
#[derive(Clone, Debug)]
struct PreparedBucket {
    elements: Range<i64>,
    blocks: Option<Blocks>,
}

/// The buckets of the steps in which the same parameters are frozen.
#[derive(Debug)]
pub struct Buckets {
    /// So many of the first parameters get no gradient.
    pub n_frozen: usize,
    pub readiness: Arc<BucketReadiness>,
    prepared: Vec<PreparedBucket>,
}

impl Buckets {
    pub fn new(
        layout: &ParameterLayout,
        frozen: LayoutPrefix,
        summation: &Summation,
        device: Device,
    ) -> Self {
        let mut buckets = build_buckets(layout, summation.reduction, frozen.n_elements);
        if let Some(last) = buckets.last_mut() {
            last.elements.start = frozen.n_elements;
            last.parameters.start = frozen.n_parameters;
        }

        let prepared = buckets
            .iter()
            .map(|bucket| bucket.prepare(layout, summation, device));
        Self {
            n_frozen: frozen.n_parameters,
            prepared: prepared.collect(),
            readiness: Arc::new(BucketReadiness::new(buckets)),
        }
    }
}

/// Cuts the flat gradient, from its end to the bucket with the element `first`.
fn build_buckets(layout: &ParameterLayout, reduction: Reduction, first: i64) -> Vec<GradientBucket> {
    let mut buckets = match reduction {
        Reduction::Exact | Reduction::Float => cut_at(layout, CAPACITY, &[]),
        Reduction::Exact32 | Reduction::Exact16 => {
            cut_at(layout, CAPACITY, &SMALL_ENDS.map(|end| first + end))
        }
    };
    buckets.retain(|bucket| bucket.elements.end > first);
    buckets
}

fn cut_at(layout: &ParameterLayout, capacity: i64, small_ends: &[i64]) -> Vec<GradientBucket> {
    let mut buckets = Vec::new();
    let mut end = layout.prefix().n_elements;
    let mut last = layout.parameters.len();
    for (i, parameter) in layout.parameters.iter().enumerate().rev() {
        let passes_an_end = small_ends
            .iter()
            .any(|small| (parameter.offset..end).contains(small));
        let begins_here = i == 0 || passes_an_end || end - layout.parameters[i - 1].offset > capacity;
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

impl GradientBucket {
    fn prepare(&self, layout: &ParameterLayout, summation: &Summation, device: Device) -> PreparedBucket {
        let parameters = layout.parameters[self.parameters.clone()].iter();
        let bounds = parameters
            .map(|parameter| parameter.offset)
            .chain([self.elements.end]);
        let lengths = bounds
            .tuple_windows()
            .map(|(start, end)| end - start)
            .collect_vec();

        PreparedBucket {
            elements: self.elements.clone(),
            blocks: summation.blocks(&lengths, device),
        }
    }
}

impl PreparedBucket {
    fn begin(&self, whole: &Terms, summation: &Summation) -> Result<BegunSum, TorchError> {
        let Range { start, end } = self.elements;
        let cut = |flat: &Tensor| flat.narrow(0, start, end - start);

        let terms = Terms {
            parts: whole.parts.iter().map(cut).collect(),
            result: cut(&whole.result),
        };
        summation.begin_mean(terms, self.blocks.as_ref())
    }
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

/// The thread that sums the early buckets of every step. It ends when this value is dropped.
#[derive(Debug)]
pub struct ReducerThread(Sender<(EarlyBuckets, Sender<Outcome>)>);

type Outcome = Result<Submitted, TorchError>;

/// The sums of one step's gradient.
#[derive(Debug)]
pub struct GradientReducer {
    terms: Terms,
    last: PreparedBucket,
    /// Gets a message once the thread has sent all its buckets.
    sent: Receiver<()>,
    /// `None` once the step has waited for the thread.
    outcome: Option<Receiver<Outcome>>,
}

/// What the reducer's thread works with.
struct EarlyBuckets {
    buckets: Vec<PreparedBucket>,
    filled: Receiver<FilledBucket>,
    terms: Terms,
    summation: Summation,
    sent: Sender<()>,
}

/// What the reducer's thread leaves. Its stream may still be working, even after an error.
#[derive(Debug)]
struct Submitted {
    result: Result<Effort, StepError>,
    over: Event,
}

/// What sums have cost.
#[derive(Clone, Copy, Debug, Default)]
pub struct Effort {
    pub n_bytes: u64,
    /// Without the waits for buckets.
    pub busy: Duration,
}

impl ReducerThread {
    pub fn spawn() -> Self {
        let (sender, steps) = channel::<(EarlyBuckets, Sender<Outcome>)>();
        std::thread::spawn(move || {
            for (early, outcome) in steps {
                // A step always waits for its outcome.
                let _ = outcome.send(early.submit());
            }
        });
        Self(sender)
    }

    /// Starts the reduction. The last part of `terms` is still being filled.
    pub fn start(&self, buckets: &Buckets, terms: Terms, summation: &Summation) -> GradientReducer {
        let (last, earlier) = buckets.prepared.split_last().expect("the heads are trained");
        let Terms { parts, result } = &terms;
        let _ = result.narrow(0, 0, last.elements.start).zero_();

        let (sender, sent) = channel();
        let early = EarlyBuckets {
            buckets: earlier.to_vec(),
            filled: buckets.readiness.arm(),
            terms: Terms {
                parts: parts.iter().map(Tensor::shallow_clone).collect(),
                result: result.shallow_clone(),
            },
            summation: summation.clone(),
            sent: sender,
        };
        let (sender, outcome) = channel();
        // Fails only if the thread has panicked, which the step notices when it waits for the outcome.
        let _ = self.0.send((early, sender));

        GradientReducer {
            terms,
            last: last.clone(),
            sent,
            outcome: Some(outcome),
        }
    }
}

impl GradientReducer {
    /// Begins the sum of the last bucket, after the backward pass. The thread starts no operation after this.
    pub fn begin_last(&mut self, summation: &Summation) -> Result<BegunSum, StepError> {
        if self.sent.recv().is_err() {
            return Err(self.join().err().unwrap_or(StepError::ReducerGone));
        }
        Ok(self.last.begin(&self.terms, summation)?)
    }

    /// Waits for all buckets, and returns the flat mean over all slices. The effort's time is that of the thread.
    pub fn finish(mut self, last: SentSum) -> Result<(Tensor, Effort), StepError> {
        let mut effort = self.join()?;
        effort.n_bytes += last.n_bytes();

        drop(last.finish()?);
        Ok((self.terms.result.shallow_clone(), effort))
    }

    fn join(&mut self) -> Result<Effort, StepError> {
        let outcome = self.outcome.take().ok_or(StepError::ReducerGone)?;
        let Submitted { result, over } = outcome.recv().map_err(|_| StepError::ReducerGone)??;
        over.wait()?;
        result
    }
}

impl Drop for GradientReducer {
    /// Waits for the thread, because it reads the gradient buffers that the next attempt fills.
    fn drop(&mut self) {
        // The step is dropped, so the result does not matter.
        let _ = self.join();
    }
}

impl EarlyBuckets {
    fn submit(self) -> Outcome {
        let Terms { parts, result } = &self.terms;
        let _stream = SideStream::Reduction.enter(result.device())?;
        parts.iter().chain([result]).try_for_each(record_stream)?;

        let summed = catch_failure(|| self.sum());
        Ok(Submitted {
            result: summed.unwrap_or_else(|error| Err(TorchError::from(error).into())),
            over: Event::record(result.device())?,
        })
    }

    fn sum(&self) -> Result<Effort, StepError> {
        let began = Instant::now();
        let mut idle = Duration::ZERO;
        let mut n_bytes = 0;
        let mut ready = vec![false; self.buckets.len() + 1];
        let mut under_way: VecDeque<SentSum> = VecDeque::new();

        for (i, bucket) in self.buckets.iter().enumerate() {
            let waits_since = Instant::now();
            while !ready[i] {
                let FilledBucket { index, written } =
                    self.filled.recv().map_err(|_| StepError::ReducerGone)?;
                written?.wait()?;
                ready[index] = true;
            }
            idle += waits_since.elapsed();

            let begun = bucket.begin(&self.terms, &self.summation)?;
            if under_way.len() == N_UNDER_WAY {
                under_way.pop_front().map(SentSum::finish).transpose()?;
            }
            let sent = begun.send()?;
            n_bytes += sent.n_bytes();
            under_way.push_back(sent);
        }

        // Fails only if the step was dropped.
        let _ = self.sent.send(());
        under_way.into_iter().try_for_each(|sum| sum.finish().map(drop))?;
        let busy = began.elapsed().saturating_sub(idle);
        Ok(Effort { n_bytes, busy })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use m2t_common::network::layout::ParameterRole;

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
        let buckets = cut_at(&layout, 64, &[]);
        let elements: Vec<_> = buckets.iter().map(|b| b.elements.clone()).collect();
        assert_eq!(
            elements,
            [176..240, 16..176, 0..16].map(|r: Range<i64>| r).to_vec()
        );
        assert_eq!(build_buckets(&layout, Reduction::Exact, 0).len(), 1);
        let parameters: usize = buckets.iter().map(|b| b.parameters.len()).sum();
        assert_eq!(parameters, 5);
    }

    #[test]
    fn narrow_sums_end_with_small_buckets() {
        let layout = layout(&[100_000; 100]);
        let starts = |reduction| {
            build_buckets(&layout, reduction, 0)
                .into_iter()
                .map(|b| b.elements.start)
        };

        assert!(starts(Reduction::Exact).eq([3_500_000, 0]));
        assert!(starts(Reduction::Exact16).eq([3_500_000, 2_000_000, 200_000, 0]));
    }

    #[test]
    fn a_bucket_is_told_of_once_and_only_when_full() {
        let buckets = cut_at(&layout(&[16, 16, 16]), 32, &[]);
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

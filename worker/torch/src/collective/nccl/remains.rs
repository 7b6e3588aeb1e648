//! What the GPU may still use when a runner has left its group.

use std::collections::VecDeque;
use std::time::Instant;

use tch::Tensor;

use crate::cuda::{CudaEvent, CudaStream};

/// An operation that may still run on the GPU, which needs the tensor until then.
pub(super) struct InFlight {
    pub(super) number: u64,
    pub(super) _tensor: Tensor,
    pub(super) over: CudaEvent,
    pub(super) launched: Instant,
}

/// What a runner leaves behind. It must not be freed before the abort is over.
#[derive(Default)]
pub(super) struct RunnerRemains {
    pub(super) _in_flight: VecDeque<InFlight>,
    pub(super) _stream: Option<CudaStream>,
}

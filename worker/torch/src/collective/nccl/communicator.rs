//! A communicator of NCCL, with errors as values.
//!
//! Only its owner calls NCCL with it. Threads hand it over and never share it. It is aborted, never
//! destroyed, because destroying waits for the peers, and one may be dead.

use std::ffi::c_int;
use std::ptr;
use std::sync::Arc;

use tch::{Kind, Tensor};

use super::NcclError;
use super::library::{Config, IN_PROGRESS, Library, RawComm};
use super::unique_id::UniqueId;
use crate::collective::{Operation, ReduceOp, int};
use crate::cuda::CudaStream;

pub(super) struct Communicator {
    pub(super) library: Arc<Library>,
    raw: *mut RawComm,
}

// SAFETY: a communicator is not tied to a thread, because callers set the device, and it has one owner.
unsafe impl Send for Communicator {}

impl Communicator {
    /// Starts to create this device's part, number `index` of `size`. The caller polls [`Self::is_settled`].
    pub(super) fn begin(
        library: &Arc<Library>,
        id: UniqueId,
        (index, size): (usize, usize),
    ) -> Result<Self, NcclError> {
        let mut config = Config::nonblocking();
        let mut raw = ptr::null_mut();
        // SAFETY: both pointers refer to live locals. Since NCCL 2.18 neither is used after the call returns.
        unsafe { library.begin(&raw mut raw, int(size), id, int(index), &raw mut config) }?;
        if raw.is_null() {
            return Err(NcclError::Call {
                call: "ncclCommInitRankConfig",
                message: "no communicator".to_owned(),
            });
        }
        let library = Arc::clone(library);
        Ok(Self { library, raw })
    }

    /// Whether the last call is over; only then may the next one begin. An error is that of the call, or of the group
    /// since then.
    pub(super) fn is_settled(&self) -> Result<bool, NcclError> {
        let mut state = 0;
        // SAFETY: the communicator lives until `abort` consumes it, and `state` is a live local.
        unsafe { self.library.state(self.raw, &raw mut state) }?;
        self.library.checked("the group", state)?;
        Ok(state != IN_PROGRESS)
    }

    /// Queues an in-place operation on the stream.
    pub(super) fn queue(&self, operation: Operation, x: &Tensor, on: &CudaStream) -> Result<(), NcclError> {
        let (data, n, kind) = (x.data_ptr(), x.numel(), datatype(x.kind())?);
        let (library, raw, stream) = (&self.library, self.raw, on.raw());
        // SAFETY: `check` accepted the tensor, so `data` has `n` elements of this type. The runner
        // keeps it until the stream is past the call. Communicator and stream are alive.
        unsafe {
            match operation {
                Operation::AllReduce(op) => library.all_reduce(data, data, n, kind, code(op), raw, stream),
                Operation::Broadcast { root } => {
                    library.broadcast(data, data, n, kind, int(root), raw, stream)
                }
            }
        }
    }

    /// Starts to flush everything to the peers. The caller polls [`Self::is_settled`].
    pub(super) fn finalize(&self) -> Result<(), NcclError> {
        // SAFETY: the communicator is alive. Afterwards the runner only polls and aborts it.
        unsafe { self.library.finalize(self.raw) }
    }

    /// Stops the device's work and frees the communicator, even during a call. May hang.
    pub(super) fn abort(self) -> Result<(), NcclError> {
        // SAFETY: the communicator is alive, and no other thread uses it, because `self` is its only owner.
        unsafe { self.library.abort(self.raw) }
    }
}

/// Fails if NCCL cannot exchange the tensor.
pub(super) fn check(tensor: &Tensor, device: tch::Device) -> Result<(), NcclError> {
    let found = tensor.device();
    let fault = if found != device {
        format!("is on {found:?}, but the group's tensors are on {device:?}")
    } else if !tensor.is_contiguous() {
        "is not contiguous".to_owned()
    } else {
        return datatype(tensor.kind()).map(drop);
    };
    Err(NcclError::Tensor { fault })
}

/// Returns the kind's `ncclDataType_t`.
fn datatype(kind: Kind) -> Result<c_int, NcclError> {
    match kind {
        Kind::Uint8 => Ok(1),
        Kind::Int => Ok(2),
        Kind::Int64 => Ok(4),
        Kind::Float => Ok(7),
        Kind::Double => Ok(8),
        Kind::BFloat16 => Ok(9),
        _ => Err(NcclError::Tensor {
            fault: format!("has elements of kind {kind:?}, which groups do not support"),
        }),
    }
}

/// Returns the operation's `ncclRedOp_t`.
fn code(op: ReduceOp) -> c_int {
    match op {
        ReduceOp::Sum => 0,
        ReduceOp::Max => 2,
    }
}

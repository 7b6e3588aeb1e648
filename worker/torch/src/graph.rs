//! CUDA graphs: the launches of a piece of work are recorded once, and then repeated by one call.
//!
//! A replay reads and writes the same addresses as the capture, and repeats every number that the host gave to a kernel. It must have
//! no collective operation, because `ncclCommAbort` does not return while a graph with its communicator exists.

use std::ffi::c_void;
use std::ptr;

use tch::Device;

use crate::TorchError;
use crate::cuda::{CudaError, catch_failure};
use crate::shim::{self, checked};
use crate::stream::SideStream;

/// It keeps the memory of all tensors that its work allocated, apart from libtorch's cache.
#[derive(Debug)]
pub struct Graph(*mut c_void);

impl Graph {
    /// Records `work` without running it. The tensors that it returns get their values in each replay, and so do the moments of its
    /// events. `work` must neither wait for the GPU, nor upload anything.
    ///
    /// The graph shares its memory with `beside`, so a replay of either overwrites the results of both.
    ///
    /// Returns `None` if the memory runs out.
    ///
    /// # Errors
    /// After any other failure libtorch's allocator may be broken (pytorch#180395), and the process must end.
    pub fn capture<T>(
        device: Device,
        beside: Option<&Self>,
        work: impl FnOnce() -> T,
    ) -> Result<Option<(Self, T)>, TorchError> {
        let _stream = SideStream::Capture.enter(device)?;
        let mut raw = ptr::null_mut();
        // SAFETY: the other graph is live or null, and the out-pointer refers to a live local.
        checked(unsafe {
            shim::m2t_graph_begin(beside.map_or(ptr::null_mut(), |other| other.0), &raw mut raw)
        })?;
        let graph = Self(raw);

        // An operation that fails within `tch::no_grad` leaves gradients off.
        let result = tch::with_grad(|| catch_failure(work));
        // SAFETY: the graph is live, and this thread began its capture on the current stream.
        let ended = checked(unsafe { shim::m2t_graph_end(graph.0) });
        match result {
            Ok(result) => ended.map(|()| Some((graph, result))),
            Err(CudaError::OutOfMemory) => ended.map(|()| None),
            Err(error) => Err(error.into()),
        }
    }

    /// Queues the work on the current stream. The tensors that it read from outside must still be where they were.
    pub fn replay(&self) -> Result<(), TorchError> {
        // SAFETY: the graph is live. The host never follows its pointers, so a stale one harms only kernels.
        checked(unsafe { shim::m2t_graph_replay(self.0) })
    }
}

impl Drop for Graph {
    fn drop(&mut self) {
        // SAFETY: the pointer comes from `m2t_graph_begin`, and this is its last use. A replay that is under way still completes.
        unsafe { shim::m2t_graph_free(self.0) }
    }
}

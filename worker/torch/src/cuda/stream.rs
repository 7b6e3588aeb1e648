//! A CUDA stream beside libtorch's, and events that order the two.
//!
//! libtorch computes on the legacy default stream, for which ordinary streams wait. This one is non-blocking,
//! so its work overlaps with libtorch's, and only events impose an order.

use std::ffi::c_uint;
use std::ptr;
use std::time::Duration;

use tch::Device;

use super::driver::RawEvent;
use super::{Context, CudaError};
use crate::TorchError;
use crate::shim::RawStream;

/// `CU_STREAM_NON_BLOCKING`: no implicit order with the default stream.
const APART: c_uint = 1;
/// `CU_EVENT_DISABLE_TIMING`: the event only orders work.
const WITHOUT_TIME: c_uint = 2;
/// `CU_EVENT_DEFAULT`.
const WITH_TIME: c_uint = 0;

pub(crate) struct CudaStream {
    context: Context,
    raw: *mut RawStream,
}

// SAFETY: a stream belongs to its context, not to a thread. Every call makes the context current first.
unsafe impl Send for CudaStream {}

impl CudaStream {
    pub(crate) fn new(context: &Context) -> Result<Self, CudaError> {
        let context = context.clone();
        let mut raw = ptr::null_mut();
        // SAFETY: `raw` is a live local.
        unsafe { context.enter()?.stream_new(&raw mut raw, APART) }?;
        Ok(Self { context, raw })
    }

    /// Makes later work on this stream wait for the event. The thread does not wait.
    pub(crate) fn wait(&self, event: &CudaEvent) -> Result<(), CudaError> {
        // SAFETY: both handles live as long as their owners.
        unsafe { self.context.enter()?.stream_wait(self.raw, event.raw, 0) }
    }

    /// Records an event that completes after all current work on this stream.
    pub(crate) fn event(&self) -> Result<CudaEvent, CudaError> {
        CudaEvent::recorded(&self.context, self.raw, WITHOUT_TIME)
    }

    /// Handle for NCCL, valid while the stream lives.
    pub(crate) fn raw(&self) -> *mut RawStream {
        self.raw
    }
}

impl Drop for CudaStream {
    fn drop(&mut self) {
        // Ignores the result, which may be an error of an earlier call.
        // SAFETY: this is the last use of the handle.
        let _ = unsafe { self.context.enter().map(|driver| driver.stream_free(self.raw)) };
    }
}

pub(crate) struct CudaEvent {
    context: Context,
    raw: *mut RawEvent,
}

// SAFETY: an event belongs to its context, not to a thread. Every call makes the context current first.
unsafe impl Send for CudaEvent {}

impl CudaEvent {
    /// Records an event that completes after the work on libtorch's current stream.
    pub(crate) fn of_libtorch(context: &Context, device: Device) -> Result<Self, TorchError> {
        let stream = crate::stream::current(device)?;
        Ok(Self::recorded(context, stream, WITHOUT_TIME)?)
    }

    fn recorded(context: &Context, stream: *mut RawStream, flags: c_uint) -> Result<Self, CudaError> {
        let driver = context.enter()?;
        let context = context.clone();
        let mut raw = ptr::null_mut();
        // SAFETY: `raw` is a live local.
        unsafe { driver.event_new(&raw mut raw, flags) }?;
        let event = Self { context, raw };

        // SAFETY: the event is new, and the stream is libtorch's or that of a live `CudaStream`.
        unsafe { driver.event_record(raw, stream) }.map(|()| event)
    }

    pub(crate) fn is_over(&self) -> Result<bool, CudaError> {
        // SAFETY: the event lives as long as `self`.
        unsafe { self.context.enter()?.event_is_over(self.raw) }
    }

    /// Makes later work of libtorch wait for the event.
    pub(crate) fn before_libtorch(&self) -> Result<(), CudaError> {
        // SAFETY: the event lives as long as `self`. The null stream is libtorch's.
        unsafe { self.context.enter()?.stream_wait(ptr::null_mut(), self.raw, 0) }
    }
}

impl Drop for CudaEvent {
    fn drop(&mut self) {
        // SAFETY: this is the last use of the handle. A pending event still completes.
        let _ = unsafe { self.context.enter().map(|driver| driver.event_free(self.raw)) };
    }
}

/// Returns how long the GPU needs for what `work` queues on libtorch's current stream, with its waits for the host.
pub(crate) fn timed(
    context: &Context,
    work: impl FnOnce() -> Result<(), TorchError>,
) -> Result<Duration, TorchError> {
    let stream = crate::stream::current(context.device())?;
    let began = CudaEvent::recorded(context, stream, WITH_TIME)?;
    work()?;
    let ended = CudaEvent::recorded(context, stream, WITH_TIME)?;

    let driver = context.enter()?;
    let mut milliseconds = 0.0;
    // SAFETY: both events are live and recorded, and the out-pointer refers to a live local.
    unsafe {
        driver.event_wait(ended.raw)?;
        driver.event_time(&raw mut milliseconds, began.raw, ended.raw)?;
    }
    Ok(Duration::try_from_secs_f32(milliseconds / 1000.0).unwrap_or_default())
}

//! A CUDA stream beside libtorch's, and events that order the two.
//!
//! libtorch computes on the legacy default stream, for which ordinary streams wait. This one is non-blocking,
//! so its work overlaps with libtorch's, and only events impose an order.

use std::ffi::c_uint;
use std::ptr;

use tch::Device;

use super::driver::{RawEvent, RawStream};
use super::{Context, CudaError};
use crate::TorchError;

/// `CU_STREAM_NON_BLOCKING`: no implicit order with the default stream.
const APART: c_uint = 1;
/// `CU_EVENT_DISABLE_TIMING`: the event only orders work.
const WITHOUT_TIME: c_uint = 2;

pub(crate) struct CudaStream {
    context: Context,
    raw: *mut RawStream,
}

// SAFETY: a stream belongs to its context, not to a thread. Every call makes the context current first.
unsafe impl Send for CudaStream {}

impl CudaStream {
    pub(crate) fn new(context: &Context) -> Result<Self, CudaError> {
        context.enter()?;
        Ok(Self {
            context: context.clone(),
            raw: context.driver.stream_new(APART)?,
        })
    }

    /// Makes later work on this stream wait for the event. The thread does not wait.
    pub(crate) fn wait(&self, event: &CudaEvent) -> Result<(), CudaError> {
        self.context.enter()?;
        self.context.driver.stream_wait(self.raw, event.raw)
    }

    /// Records an event that completes after all current work on this stream.
    pub(crate) fn event(&self) -> Result<CudaEvent, CudaError> {
        CudaEvent::recorded(&self.context, self.raw)
    }

    /// Handle for NCCL, valid while the stream lives.
    pub(crate) fn raw(&self) -> *mut RawStream {
        self.raw
    }
}

impl Drop for CudaStream {
    fn drop(&mut self) {
        if self.context.enter().is_ok() {
            self.context.driver.stream_free(self.raw);
        }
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
        Ok(Self::recorded(context, crate::stream::current(device)?)?)
    }

    fn recorded(context: &Context, stream: *mut RawStream) -> Result<Self, CudaError> {
        context.enter()?;
        let event = Self {
            context: context.clone(),
            raw: context.driver.event_new(WITHOUT_TIME)?,
        };
        context.driver.event_record(event.raw, stream)?;
        Ok(event)
    }

    pub(crate) fn is_over(&self) -> Result<bool, CudaError> {
        self.context.enter()?;
        self.context.driver.event_is_over(self.raw)
    }

    /// Makes later work of libtorch wait for the event.
    pub(crate) fn before_libtorch(&self) -> Result<(), CudaError> {
        self.context.enter()?;
        self.context.driver.stream_wait(ptr::null_mut(), self.raw)
    }
}

impl Drop for CudaEvent {
    fn drop(&mut self) {
        if self.context.enter().is_ok() {
            self.context.driver.event_free(self.raw);
        }
    }
}

//! Work that overlaps with the main computation of a GPU, and copies for which the host need not wait.
//!
//! Each thread submits its operations to a current stream. Streams run independently unless an [`Event`] orders them.
//! A CPU does all work at once, so streams and events have no effect there.

use std::collections::HashMap;
use std::ffi::c_void;
use std::ptr::{self, NonNull};
use std::sync::LazyLock;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tch::kind::Element;
use tch::{Device, Kind, Tensor};
use zerocopy::{Immutable, IntoBytes};

use crate::shim::{self, RawStream, checked};
use crate::{TorchError, put_bytes};

/// A stream beside the default one.
#[derive(Clone, Copy, Debug)]
pub enum SideStream {
    Upload,
    Reduction,
}

/// Keeps a stream current on this thread.
#[must_use = "dropping the guard returns to the previous stream"]
pub struct StreamGuard(*mut c_void);

/// The end of the work that a stream had at one moment.
#[derive(Debug)]
pub struct Event(Option<NonNull<c_void>>);

// SAFETY: an event belongs to its device, not to a thread, and this value is its only owner.
unsafe impl Send for Event {}

/// The moment at which a device has done the work that the current stream has now, on the device's clock. The host runs
/// ahead of a GPU, so its own clock says nothing about the GPU's work.
#[derive(Debug)]
pub struct Moment {
    event: Event,
    on_host: Instant,
}

impl SideStream {
    pub fn enter(self, device: Device) -> Result<StreamGuard, TorchError> {
        let mut guard = StreamGuard(ptr::null_mut());
        if let Some(gpu) = ordinal(device) {
            // SAFETY: the out-pointer refers to a live local, which then owns the shim's guard.
            checked(unsafe { shim::m2t_stream_enter(gpu, self as u8, &raw mut guard.0) })?;
        }
        Ok(guard)
    }
}

impl Drop for StreamGuard {
    fn drop(&mut self) {
        // SAFETY: the pointer is null or comes from `m2t_stream_enter` on this thread, and this is its last use.
        unsafe { shim::m2t_stream_leave(self.0) }
    }
}

impl Event {
    /// Records the end of the current stream's work.
    pub fn record(device: Device) -> Result<Self, TorchError> {
        let mut event = ptr::null_mut();
        if let Some(gpu) = ordinal(device) {
            // SAFETY: the out-pointer refers to a live local.
            checked(unsafe { shim::m2t_event_record(gpu, &raw mut event) })?;
        }
        Ok(Self(NonNull::new(event)))
    }

    /// Makes later work of the current stream wait for the event. The thread does not wait.
    pub fn wait(&self) -> Result<(), TorchError> {
        let Some(event) = self.0 else { return Ok(()) };
        // SAFETY: the event lives until `self` is dropped.
        checked(unsafe { shim::m2t_event_wait(event.as_ptr()) })
    }
}

impl Drop for Event {
    fn drop(&mut self) {
        if let Some(event) = self.0 {
            // SAFETY: the pointer comes from `m2t_event_record`, and this is its last use.
            unsafe { shim::m2t_event_free(event.as_ptr()) }
        }
    }
}

impl Moment {
    /// Waits for nothing.
    pub fn record(device: Device) -> Result<Self, TorchError> {
        let mut event = ptr::null_mut();
        if let Some(gpu) = ordinal(device) {
            // SAFETY: the out-pointer refers to a live local.
            checked(unsafe { shim::m2t_event_record_timed(gpu, &raw mut event) })?;
        }
        Ok(Self {
            event: Event(NonNull::new(event)),
            on_host: Instant::now(),
        })
    }

    /// Returns the time since `earlier`. Neither waits nor copies, so it is `None` unless the device has passed both.
    pub fn since(&self, earlier: &Self) -> Option<Duration> {
        let (Some(from), Some(to)) = (earlier.event.0, self.event.0) else {
            return self.on_host.checked_duration_since(earlier.on_host);
        };

        let mut milliseconds = 0.0;
        // SAFETY: both events live as long as their moments, and the out-pointer refers to a live local.
        checked(unsafe { shim::m2t_event_elapsed(from.as_ptr(), to.as_ptr(), &raw mut milliseconds) })
            .ok()?;
        Duration::try_from_secs_f64(milliseconds / 1e3).ok()
    }
}

/// Declares that the current stream uses a tensor of another stream, so that its memory is not reused too early.
pub fn record_stream(tensor: &Tensor) -> Result<(), TorchError> {
    if !tensor.device().is_cuda() {
        return Ok(());
    }
    // SAFETY: the tensor is live and on a GPU.
    checked(unsafe { shim::m2t_record_stream(tensor.as_ptr()) })
}

/// Starts to copy values to a vector on `device`. Unlike `Tensor::to_device`, it does not wait for the stream.
///
/// # Panics
/// If the device fails or memory runs out, as the operations of tch do.
pub fn upload<T: Element + IntoBytes + Immutable>(values: &[T], device: Device) -> Tensor {
    if !device.is_cuda() || values.is_empty() {
        return Tensor::from_slice(values).to_device(device);
    }

    let mut staged = pinned(values.len(), T::KIND);
    put_bytes(&mut staged, 0, values.as_bytes());
    staged.to_device_(device, T::KIND, true, false)
}

/// Like [`upload`], for a short table that steps need again and again. A GPU keeps it, so nobody may change it.
pub fn constant<T: Element + IntoBytes + Immutable>(values: &[T], device: Device) -> Tensor {
    type Tables = HashMap<(Device, Kind, Vec<u8>), Tensor>;
    static KEPT: LazyLock<Mutex<Tables>> = LazyLock::new(Mutex::default);

    if !device.is_cuda() {
        return upload(values, device);
    }
    let key = (device, T::KIND, values.as_bytes().to_vec());
    let mut kept = KEPT.lock();
    kept.entry(key)
        .or_insert_with(|| upload(values, device))
        .shallow_clone()
}

/// Like [`upload`], for a tensor on any device. It keeps the memory format.
pub fn upload_tensor(tensor: &Tensor, device: Device) -> Tensor {
    if !device.is_cuda() || tensor.device().is_cuda() || tensor.numel() == 0 {
        return tensor.to_device(device);
    }

    let strides = tensor.empty_like().stride();
    let mut staged = pinned(tensor.numel(), tensor.kind()).as_strided(tensor.size(), strides, 0);
    staged.copy_(tensor);
    staged.to_device_(device, tensor.kind(), true, false)
}

/// Starts to copy a tensor to the CPU. The result is valid only once the host has waited for the current stream.
pub fn start_download(tensor: &Tensor) -> Tensor {
    tensor.to_device_(Device::Cpu, tensor.kind(), true, false)
}

/// Returns a vector on the CPU. One of a GPU is copied to pinned memory.
///
/// # Panics
/// Like [`upload`].
pub fn download(vector: &Tensor) -> Tensor {
    if !vector.device().is_cuda() || vector.numel() == 0 {
        return vector.to_device(Device::Cpu);
    }

    let mut staged = pinned(vector.numel(), vector.kind());
    staged.copy_(vector);
    staged
}

/// libtorch keeps pinned buffers in a pool, and reuses one only when the copies that read it are over.
pub(crate) fn pinned(length: usize, kind: Kind) -> Tensor {
    let n_bytes = (length * kind.elt_size_in_bytes()) as i64;
    let mut bytes = ptr::null_mut();
    // SAFETY: on success `bytes` is a new tensor without another owner.
    let bytes = unsafe {
        checked(shim::m2t_pinned(n_bytes, &raw mut bytes)).unwrap_or_else(|error| panic!("{error}"));
        Tensor::from_ptr(bytes)
    };
    bytes.view_dtype(kind)
}

/// Returns the driver's handle of the current stream.
pub(crate) fn current(device: Device) -> Result<*mut RawStream, TorchError> {
    let mut handle = ptr::null_mut();
    if let Some(gpu) = ordinal(device) {
        // SAFETY: the out-pointer refers to a live local.
        checked(unsafe { shim::m2t_stream_handle(gpu, &raw mut handle) })?;
    }
    Ok(handle.cast())
}

pub(crate) fn ordinal(device: Device) -> Option<i8> {
    match device {
        Device::Cuda(ordinal) => i8::try_from(ordinal).ok(),
        _ => None,
    }
}

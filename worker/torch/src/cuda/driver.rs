//! The functions of `libcuda.so.1` that m2t calls, with their errors as values.

use std::ffi::{CStr, c_char, c_int, c_uint, c_void};
use std::path::PathBuf;
use std::ptr;

use super::{CudaError, CudaRelease};
use crate::library::{OpenLibrary, Scope, functions};
use crate::shim::RawStream;

#[repr(C)]
pub(super) struct RawContext([u8; 0]);

#[repr(C)]
pub(super) struct RawEvent([u8; 0]);

#[repr(C)]
pub(super) struct RawModule([u8; 0]);

#[repr(C)]
pub(super) struct RawFunction([u8; 0]);

/// `CUDA_ERROR_NOT_READY`: the work before an event has not finished.
pub(super) const NOT_READY: c_int = 600;
const NO_DEVICE: c_int = 100;

// The types are those of cuda.h since CUDA 11.4. Any thread may call the functions.
functions! {
    checked by Driver -> CudaError {
        init = "cuInit"(flags: c_uint);
        version = "cuDriverGetVersion"(version: *mut c_int);
        device_count = "cuDeviceGetCount"(count: *mut c_int);
        device_get = "cuDeviceGet"(device: *mut c_int, ordinal: c_int);
        device_name = "cuDeviceGetName"(name: *mut c_char, length: c_int, device: c_int);
        device_uuid = "cuDeviceGetUuid_v2"(uuid: *mut [u8; 16], device: c_int);
        device_memory = "cuDeviceTotalMem_v2"(n_bytes: *mut usize, device: c_int);
        device_attribute = "cuDeviceGetAttribute"(value: *mut c_int, attribute: c_int, device: c_int);
        context = "cuDevicePrimaryCtxRetain"(context: *mut *mut RawContext, device: c_int);
        enter = "cuCtxSetCurrent"(context: *mut RawContext);
        memory = "cuMemGetInfo_v2"(free: *mut usize, total: *mut usize);
        stream_new = "cuStreamCreate"(stream: *mut *mut RawStream, flags: c_uint);
        stream_wait = "cuStreamWaitEvent"(stream: *mut RawStream, event: *mut RawEvent, flags: c_uint);
        stream_free = "cuStreamDestroy_v2"(stream: *mut RawStream);
        event_new = "cuEventCreate"(event: *mut *mut RawEvent, flags: c_uint);
        event_record = "cuEventRecord"(event: *mut RawEvent, stream: *mut RawStream);
        event_wait = "cuEventSynchronize"(event: *mut RawEvent);
        event_time = "cuEventElapsedTime"(milliseconds: *mut f32, from: *mut RawEvent, to: *mut RawEvent);
        event_free = "cuEventDestroy_v2"(event: *mut RawEvent);
        module_load = "cuModuleLoadData"(module: *mut *mut RawModule, image: *const c_void);
        module_function = "cuModuleGetFunction"(function: *mut *mut RawFunction, module: *mut RawModule, name: *const c_char);
        launch = "cuLaunchKernel"(
            function: *mut RawFunction,
            grid_x: c_uint,
            grid_y: c_uint,
            grid_z: c_uint,
            block_x: c_uint,
            block_y: c_uint,
            block_z: c_uint,
            shared_bytes: c_uint,
            stream: *mut RawStream,
            parameters: *mut *mut c_void,
            extra: *mut *mut c_void
        );
    }
    plain {
        error_string = "cuGetErrorString"(c_int, *mut *const c_char) -> c_int;
        event_query = "cuEventQuery"(*mut RawEvent) -> c_int;
    }
}

pub struct Driver {
    functions: Functions,
    release: CudaRelease,
    /// Release of the CUDA runtime through which libtorch uses this driver, if it is known.
    pub(super) runtime: Option<CudaRelease>,
}

impl Driver {
    pub fn open(places: &[PathBuf]) -> Result<Self, CudaError> {
        let library = OpenLibrary::open(places, Scope::Own).map_err(CudaError::NoDriver)?;
        // SAFETY: the declared types are those of cuda.h.
        let functions = unsafe { Functions::of(&library) }.map_err(CudaError::NoDriver)?;

        let mut release = CudaRelease(0);
        let driver = Self {
            functions,
            release,
            runtime: None,
        };

        // SAFETY: cuInit takes no pointers and may be repeated.
        unsafe { driver.init(0) }?;
        // SAFETY: the out-pointer refers to a live local.
        unsafe { driver.version(&raw mut release.0) }?;

        match driver.n_gpus()? {
            0 => Err(CudaError::NoGpu),
            _ => Ok(Self { release, ..driver }),
        }
    }

    /// Newest CUDA release that the driver supports.
    pub fn release(&self) -> CudaRelease {
        self.release
    }

    pub(super) fn n_gpus(&self) -> Result<u32, CudaError> {
        let mut n: c_int = 0;
        // SAFETY: `n` is a live local.
        unsafe { self.device_count(&raw mut n) }?;
        Ok(u32::try_from(n).unwrap_or(0))
    }

    pub(super) fn device(&self, ordinal: u32) -> Result<c_int, CudaError> {
        let mut device = 0;
        // SAFETY: `device` is a live local, and the driver checks the number.
        unsafe { self.device_get(&raw mut device, ordinal.cast_signed()) }.map(|()| device)
    }

    /// # Safety
    /// The event must be alive.
    pub(super) unsafe fn event_is_over(&self, event: *mut RawEvent) -> Result<bool, CudaError> {
        // SAFETY: the caller guarantees the event.
        match unsafe { (self.functions.event_query)(event) } {
            NOT_READY => Ok(false),
            code => self.checked("cuEventQuery", code).map(|()| true),
        }
    }

    fn checked(&self, call: &'static str, code: c_int) -> Result<(), CudaError> {
        match code {
            0 => Ok(()),
            NO_DEVICE => Err(CudaError::NoGpu),
            code => Err(CudaError::Call {
                call: call.trim_end_matches("_v2"),
                code,
                message: self.message(code),
            }),
        }
    }

    fn message(&self, code: c_int) -> String {
        let mut text = ptr::null();
        // SAFETY: the driver accepts any code, and `text` is a live local.
        let known = unsafe { (self.functions.error_string)(code, &raw mut text) };
        if known != 0 || text.is_null() {
            return "unknown error".to_owned();
        }

        // SAFETY: on success `text` is a NUL-terminated string that lives as long as the driver.
        unsafe { CStr::from_ptr(text) }.to_string_lossy().into_owned()
    }
}

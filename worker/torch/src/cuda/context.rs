//! The primary context of a GPU in this process, which libtorch uses too, and the GPU's memory use.

use std::ptr;
use std::sync::Arc;

use m2t_common::protocol::gpu::GpuInfo;

use super::driver::RawContext;
use super::{CudaError, CudaRelease, Driver};

/// Environment variable with the MiB that may be in use, for a GPU that also drives a desktop.
pub const MAX_USED_VARIABLE: &str = "M2T_GPU_MAX_USED_MIB";
/// Upper limit of the GPU memory that the context and modules of this process take.
const MAX_USED_MIB: u64 = 1024;

/// The primary context of a GPU. It is never released, because libtorch uses it until the process exits.
#[derive(Clone)]
pub struct Context {
    driver: Arc<Driver>,
    raw: *mut RawContext,
    pub gpu: Arc<GpuInfo>,
}

// SAFETY: a context is not tied to a thread. Each thread makes it current before use.
unsafe impl Send for Context {}
// SAFETY: the fields never change, and the driver locks the context's own state.
unsafe impl Sync for Context {}

/// The driver reports these numbers for the whole GPU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuMemory {
    pub free: u64,
    pub total: u64,
}

/// Peak memory use of a GPU, minus the use at the start.
///
/// libtorch keeps what it has allocated, so the peak is what a run needs, including the context and NCCL's buffers.
pub struct PeakMemory {
    context: Context,
    at_start: u64,
    most: u64,
}

impl Context {
    /// Retains the context of a GPU. Fails if its memory is full or another process has it exclusively.
    pub fn retain(driver: &Arc<Driver>, ordinal: u32) -> Result<Self, CudaError> {
        let mut raw = ptr::null_mut();
        // SAFETY: the device comes from cuDeviceGet, and `raw` is a live local.
        unsafe { driver.context(&raw mut raw, driver.device(ordinal)?) }?;
        Ok(Self {
            driver: Arc::clone(driver),
            raw,
            gpu: Arc::new(super::gpu::gpu(driver, ordinal)?),
        })
    }

    pub fn device(&self) -> tch::Device {
        tch::Device::Cuda(self.gpu.number as usize)
    }

    /// Release of libtorch's CUDA runtime, if it is known.
    pub(crate) fn runtime(&self) -> Option<CudaRelease> {
        self.driver.runtime
    }

    /// Makes this the thread's current context, for the driver and for NCCL.
    pub(crate) fn enter(&self) -> Result<&Driver, CudaError> {
        // SAFETY: the context comes from the driver and is never released.
        unsafe { self.driver.enter(self.raw) }.map(|()| &*self.driver)
    }

    pub fn memory(&self) -> Result<GpuMemory, CudaError> {
        let mut free = 0;
        let mut total = 0;
        // SAFETY: both out-pointers refer to live locals.
        unsafe { self.enter()?.memory(&raw mut free, &raw mut total) }?;
        Ok(GpuMemory {
            free: free as u64,
            total: total as u64,
        })
    }

    /// Fails if another process, such as an earlier trainer, uses the GPU. Call it before the first tensor.
    pub fn check_unused(&self) -> Result<(), CudaError> {
        let used_mib = self.memory()?.used().div_ceil(1 << 20);
        if used_mib <= max_used_mib()? {
            return Ok(());
        }
        Err(CudaError::InUse {
            uuid: self.gpu.uuid.clone(),
            used_mib,
        })
    }
}

impl GpuMemory {
    pub fn used(self) -> u64 {
        self.total.saturating_sub(self.free)
    }
}

impl PeakMemory {
    pub fn begin(context: &Context) -> Result<Self, CudaError> {
        let at_start = context.memory()?.used();
        Ok(Self {
            context: context.clone(),
            at_start,
            most: 0,
        })
    }

    /// Samples the memory in use and returns the peak so far, in bytes.
    pub fn update(&mut self) -> Result<u64, CudaError> {
        let used = self.context.memory()?.used();
        self.most = self.most.max(used.saturating_sub(self.at_start));
        Ok(self.most)
    }
}

/// Returns how much of a GPU's memory may be in use when a trainer starts.
pub fn max_used_mib() -> Result<u64, CudaError> {
    let Some(typed) = std::env::var_os(MAX_USED_VARIABLE).filter(|typed| !typed.is_empty()) else {
        return Ok(MAX_USED_MIB);
    };

    let typed = typed.to_string_lossy();
    typed
        .trim()
        .parse()
        .map_err(|_| CudaError::MaxUsed(typed.into_owned()))
}

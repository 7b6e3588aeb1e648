//! The primary context of a GPU in this process, which libtorch uses too.

use std::ptr;
use std::sync::Arc;

use m2t_common::gpu::GpuInfo;

use super::driver::RawContext;
use super::{CudaError, Driver, GpuMemory};

/// Upper limit of the GPU memory that the context and modules of this process take.
const CONTEXT_BYTES: u64 = 1 << 30;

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

    /// Makes this the thread's current context, for the driver and for NCCL.
    pub(crate) fn enter(&self) -> Result<&Driver, CudaError> {
        // SAFETY: the context comes from the driver and is never released.
        unsafe { self.driver.enter(self.raw) }.map(|()| &*self.driver)
    }

    pub fn memory(&self) -> Result<GpuMemory, CudaError> {
        let (mut free, mut total) = (0, 0);
        // SAFETY: both out-pointers refer to live locals.
        unsafe { self.enter()?.memory(&raw mut free, &raw mut total) }?;
        Ok(GpuMemory {
            free: free as u64,
            total: total as u64,
        })
    }

    /// Fails if another process, such as an earlier trainer, uses the GPU. Call it before the first tensor.
    pub fn check_unused(&self) -> Result<(), CudaError> {
        let used = self.memory()?.used();
        if used <= CONTEXT_BYTES {
            return Ok(());
        }
        Err(CudaError::InUse {
            ordinal: self.gpu.number,
            used_mib: used >> 20,
        })
    }
}

//! Compiled kernels in the context of a GPU. They are never unloaded, because launches may be on their way.

use std::ffi::{CString, c_void};
use std::ptr;

use super::driver::{RawFunction, RawModule};
use super::{Compiled, Context, CudaError};
use crate::shim::RawStream;

pub(crate) struct Module {
    context: Context,
    raw: *mut RawModule,
}

/// A kernel with one parameter, without dynamic shared memory.
pub(crate) struct Kernel {
    context: Context,
    raw: *mut RawFunction,
}

// SAFETY: a function belongs to its context, not to a thread. Every launch makes the context current first.
unsafe impl Send for Kernel {}
// SAFETY: the fields never change, and any thread may launch.
unsafe impl Sync for Kernel {}

impl Module {
    pub(crate) fn load(context: &Context, compiled: &Compiled) -> Result<Self, CudaError> {
        let mut raw = ptr::null_mut();
        let driver = context.enter()?;
        // SAFETY: `raw` is a live local, and the image is a whole one from NVRTC.
        unsafe { driver.module_load(&raw mut raw, compiled.image.as_ptr().cast()) }?;

        let context = context.clone();
        Ok(Self { context, raw })
    }

    pub(crate) fn kernel(&self, name: &str) -> Result<Kernel, CudaError> {
        let name = CString::new(name).expect("the name of a kernel contains no NUL");
        let mut raw = ptr::null_mut();
        let driver = self.context.enter()?;
        // SAFETY: `raw` is a live local, the module is never unloaded, and the name ends in NUL.
        unsafe { driver.module_function(&raw mut raw, self.raw, name.as_ptr()) }?;

        let context = self.context.clone();
        Ok(Kernel { context, raw })
    }
}

impl Kernel {
    /// Queues the kernel on a grid of blocks. The driver copies the parameter before this returns.
    ///
    /// # Safety
    /// `parameter` must point to a value of the kernel's parameter type that suits the grid. The memory that it names
    /// must stay allocated in the order of `stream`, which belongs to the kernel's context.
    pub(crate) unsafe fn launch(
        &self,
        [x, y]: [u32; 2],
        n_threads: u32,
        mut parameter: *mut c_void,
        stream: *mut RawStream,
    ) -> Result<(), CudaError> {
        let driver = self.context.enter()?;
        let parameters = &raw mut parameter;

        // SAFETY: the caller guarantees parameter and stream.
        unsafe {
            driver.launch(
                self.raw,
                x,
                y,
                1,
                n_threads,
                1,
                1,
                0,
                stream,
                parameters,
                ptr::null_mut(),
            )
        }
    }
}

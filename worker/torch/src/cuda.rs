//! Optional CUDA: the driver and libtorch's CUDA library are opened at run time. Call [`load`] first.
//!
//! [`Driver`] wraps the functions of `libcuda.so.1` that the collectives and m2t's own kernels need.

mod arithmetic;
mod context;
mod driver;
mod gpu;
mod module;
mod nvrtc;
mod stream;

use std::ffi::c_int;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::ptr;
use std::sync::Arc;

use m2t_common::protocol::gpu::Capability;
use m2t_common::protocol::torch_message::gpu_error;
use m2t_set_up::Variant;

pub use arithmetic::{configure, configure_exact, configure_repeatable, with_tf32_products};
pub use context::{Context, GpuMemory, MAX_USED_VARIABLE, PeakMemory, max_used_mib};
pub use driver::Driver;
pub use gpu::{check_kernels, find, gpus};
pub(crate) use module::{Kernel, Module};
pub use nvrtc::{Compiled, Header, Nvrtc, NvrtcError, Source};
pub(crate) use stream::{CudaEvent, CudaStream, timed};

use crate::library::{LibraryError, OpenLibrary, Scope, folder_of_libtorch};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CudaError {
    #[error(
        "no NVIDIA driver on this machine: {0}; install the driver, or train on shares of the CPU (--devices cpu:2)"
    )]
    NoDriver(LibraryError),
    #[error("libtorch was set up without CUDA: {}; for GPUs, run: {}", .0, command_for_gpus())]
    NoLibtorchCuda(LibraryError),
    #[error(
        "the NVIDIA driver supports CUDA {driver} and libtorch needs {needed}; update the driver{}",
        for_older_driver(*driver)
    )]
    DriverTooOld {
        driver: CudaRelease,
        needed: CudaRelease,
    },
    #[error(
        "the NVIDIA driver sees no GPU; look at nvidia-smi and CUDA_VISIBLE_DEVICES, or train on shares of the CPU (--devices cpu:2)"
    )]
    NoGpu,
    #[error("there is no GPU {wanted} here; this machine has {present}")]
    UnknownGpu { wanted: String, present: String },
    #[error(
        "GPU {ordinal} already has {used_mib} MiB of its memory in use; find the process with nvidia-smi and end it, use another GPU, or set {MAX_USED_VARIABLE} to the MiB that may be in use, such as those of a desktop"
    )]
    InUse { ordinal: u32, used_mib: u64 },
    #[error("{MAX_USED_VARIABLE} is {0:?}; set it to a number of MiB, such as 4096")]
    MaxUsed(String),
    #[error("this libtorch has no kernels for GPU {ordinal} ({name}); {}", for_other_kernels(*capability))]
    NoKernels {
        ordinal: u32,
        name: String,
        capability: Capability,
    },
    /// ATen says this after any error of cuDNN. Too little memory for a workspace is only one of them.
    #[error("cuDNN found no algorithm that runs a convolution")]
    NoEngine,
    /// A kernel, the memory or the whole GPU failed. The process cannot use the GPU again.
    #[error("{0}")]
    Failed(String),
    #[error("CUDA out of memory")]
    OutOfMemory,
    #[error("{call}: {message} (CUDA error {code})")]
    Call {
        call: &'static str,
        code: i32,
        message: String,
    },
}

impl CudaError {
    /// Finds an error of the GPU in a message of libtorch, or in a panic that quotes one.
    pub fn in_message(text: &str) -> Option<Self> {
        let of_memory = [
            "CUDA out of memory",
            "CUDA error: out of memory",
            "_ALLOC_FAILED",
            "_ALLOCATION_FAILED",
            "Cuda(OutOfMemory)",
        ];
        if of_memory.iter().any(|words| text.contains(words)) {
            return Some(Self::OutOfMemory);
        }

        if text.contains("was unable to find an engine") || text.contains("Cuda(NoEngine)") {
            return Some(Self::NoEngine);
        }

        gpu_error(text).map(|line| Self::Failed(line.to_owned()))
    }
}

/// Runs `work`. tch panics if a GPU fails or its memory runs out: this returns such a panic as an error.
pub fn catch_failure<T>(work: impl FnOnce() -> T) -> Result<T, CudaError> {
    catch_unwind(AssertUnwindSafe(work)).map_err(|panic| {
        let error = panic
            .downcast_ref::<String>()
            .and_then(|text| CudaError::in_message(text));
        error.unwrap_or_else(|| resume_unwind(panic))
    })
}

/// A release of CUDA in NVIDIA's numbering: 13020 is 13.2.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CudaRelease(pub i32);

impl CudaRelease {
    fn major(self) -> i32 {
        self.0 / 1000
    }
}

impl std::fmt::Display for CudaRelease {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}.{}", self.major(), self.0 % 1000 / 10)
    }
}

/// Opens the driver and libtorch's CUDA library. Call it before any use of libtorch, which checks only once.
///
/// # Errors
/// If the driver is missing or too old, there is no GPU, or libtorch was installed without CUDA.
pub fn load() -> Result<Arc<Driver>, CudaError> {
    let driver = load_from(&["libcuda.so.1".into()], &places_of_libtorch())?;
    if let Some(libtorch) = folder_of_libtorch() {
        nvrtc::preload(&libtorch, driver.runtime);
    }
    Ok(driver)
}

/// Checks that libtorch has its CUDA library, whether or not the machine has a driver.
pub fn check_libtorch() -> Result<(), CudaError> {
    let opened = OpenLibrary::open(&places_of_libtorch(), Scope::Process);
    opened.map(drop).map_err(CudaError::NoLibtorchCuda)
}

/// Returns the command that installs libtorch for this machine's GPUs.
pub fn command_for_gpus() -> String {
    command_for(Variant::for_gpus().unwrap_or(Variant::Cuda13))
}

/// Returns the command that replaces the libtorch of this process, which depends on how that was installed.
pub fn command_for(variant: Variant) -> String {
    m2t_set_up::command_to_install(variant, folder_of_libtorch().as_deref())
}

fn for_older_driver(driver: CudaRelease) -> String {
    if driver.major() != 12 || cfg!(target_arch = "aarch64") {
        return String::new();
    }
    format!(
        ", or install the build for CUDA 12.6: {}",
        command_for(Variant::Cuda126)
    )
}

fn for_other_kernels(capability: Capability) -> String {
    if cfg!(target_arch = "aarch64") {
        let served = "on ARM, PyPI's torch serves the A100 and newer cards, but no Jetson Orin";
        return format!("{served}; for another GPU, build torch yourself");
    }
    format!(
        "install the build for it: {}",
        command_for(Variant::for_card(capability.0))
    )
}

/// `M2T_TORCH_CUDA` names another library, such as the tests' stand-in.
fn places_of_libtorch() -> Vec<PathBuf> {
    if let Some(named) = std::env::var_os("M2T_TORCH_CUDA") {
        return vec![named.into()];
    }

    let name = "libtorch_cuda.so";
    let beside = folder_of_libtorch().map(|folder| folder.join(name));
    beside.into_iter().chain([name.into()]).collect()
}

/// Opens the driver and libtorch's CUDA library from explicit paths.
pub fn load_from(driver: &[PathBuf], libtorch_cuda: &[PathBuf]) -> Result<Arc<Driver>, CudaError> {
    let mut driver = Driver::open(driver)?;
    let libtorch = OpenLibrary::open(libtorch_cuda, Scope::Process).map_err(CudaError::NoLibtorchCuda)?;
    driver.runtime = release_of_runtime(&libtorch);

    if let Some(needed) = driver.runtime
        && driver.release().major() < needed.major()
    {
        return Err(CudaError::DriverTooOld {
            driver: driver.release(),
            needed,
        });
    }
    Ok(Arc::new(driver))
}

/// Release of the CUDA runtime beside libtorch. Older drivers of the same major release support it.
fn release_of_runtime(libtorch: &OpenLibrary) -> Option<CudaRelease> {
    // SAFETY: cudaRuntimeGetVersion has this type in every release of CUDA.
    let get =
        unsafe { libtorch.function::<unsafe extern "C" fn(*mut c_int) -> c_int>("cudaRuntimeGetVersion") };
    let get = get.ok()?;

    let mut release = 0;
    // SAFETY: the out-pointer refers to a live local, and the call touches no device.
    (unsafe { get(ptr::from_mut(&mut release)) } == 0).then_some(CudaRelease(release))
}

//! Optional CUDA: the driver and libtorch's CUDA library are opened at run time. Call [`load`] first.
//!
//! [`Driver`] wraps the functions of `libcuda.so.1` that the collectives and m2t's own kernels need.

mod context;
mod driver;
mod gpu;
mod module;
mod nvrtc;
mod own_libraries;
mod stream;

use std::ffi::c_int;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::PathBuf;
use std::ptr;
use std::sync::Arc;

use m2t_common::protocol::gpu::{Capability, DRIVER_NOT_READY, hides_all_gpus};
use m2t_common::protocol::torch_message::gpu_error;
use m2t_common::recipe::RunConfig;
use m2t_set_up::{Cards, SetUpError, Variant};

use crate::TorchError;
use crate::library::{LibraryError, OpenLibrary, Scope, folder_of_libtorch, mapped_library};
use crate::shim::{checked, m2t_arithmetic, m2t_tf32_products};

pub use context::{Context, GpuMemory, MAX_USED_VARIABLE, PeakMemory, max_used_mib};
pub use driver::Driver;
pub use gpu::{check_kernels, find, gpus};
pub(crate) use module::{Kernel, Module};
pub use nvrtc::{Compiled, Header, Nvrtc, NvrtcError, Source};
pub(crate) use stream::{CudaEvent, CudaStream, timed};

const DRIVER: &str = "libcuda.so.1";
/// `CUDA_ERROR_SYSTEM_NOT_READY`: a daemon of the driver is not running.
const SYSTEM_NOT_READY: i32 = 802;

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum CudaError {
    #[error(
        "no NVIDIA driver on this machine: {0}; install the driver, or train on shares of the CPU (--devices cpu:2)"
    )]
    NoDriver(LibraryError),
    /// The machine shows a GPU or a driver, but the driver does not load or start.
    #[error(
        "the NVIDIA driver does not work: {0}; put the folder of the driver's own libcuda.so.1 first in LD_LIBRARY_PATH, or install the driver if nvidia-smi fails too"
    )]
    BrokenDriver(String),
    #[error(
        "{DRIVER_NOT_READY} (CUDA error {SYSTEM_NOT_READY}); a machine with NVSwitches needs NVIDIA's Fabric Manager, so look at systemctl status nvidia-fabricmanager"
    )]
    NotReady,
    #[error(
        "nvidia-smi lists a GPU, but CUDA sees none; check CUDA_VISIBLE_DEVICES and the permissions of /dev/nvidia*"
    )]
    HiddenGpu,
    #[error("libtorch {}: {}; {}", if .0.is_missing() { "was set up without CUDA" } else { "cannot load CUDA" }, .0, advice_for_gpus())]
    NoLibtorchCuda(LibraryError),
    #[error(
        "the NVIDIA driver supports CUDA {driver} and libtorch needs {needed}; update the driver{}",
        for_older_driver(*other_build)
    )]
    DriverTooOld {
        driver: CudaRelease,
        needed: CudaRelease,
        /// A build that runs on this driver and on all GPUs.
        other_build: Option<Variant>,
    },
    #[error(
        "the NVIDIA driver sees no GPU; look at nvidia-smi and CUDA_VISIBLE_DEVICES, or train on shares of the CPU (--devices cpu:2)"
    )]
    NoGpu,
    #[error("there is no GPU {wanted} here; this machine has {present}")]
    UnknownGpu { wanted: String, present: String },
    #[error(
        "{uuid} already has {used_mib} MiB of its memory in use; find the process with nvidia-smi and end it, use another GPU, or set {MAX_USED_VARIABLE} to the MiB that may be in use, such as those of a desktop"
    )]
    InUse {
        /// A trainer sees only its own GPU, whose number is then always 0.
        uuid: String,
        used_mib: u64,
    },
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
            // For its report of a lack of memory, the allocator asks NVML for the GPU's processes, which a MIG instance refuses.
            "NVML_SUCCESS == r INTERNAL ASSERT FAILED",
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
/// [`CudaError::NoDriver`] or [`CudaError::NoGpu`] if the machine shows no GPU. Any other error means that it has one that
/// m2t cannot use.
pub fn load() -> Result<Arc<Driver>, CudaError> {
    let libtorch = folder_of_libtorch();
    if let Some(libtorch) = &libtorch {
        own_libraries::preload(libtorch);
    }

    let driver = load_from(&[DRIVER.into()], &places_of_libtorch()).map_err(with_signs_of_machine)?;
    if let Some(libtorch) = &libtorch {
        nvrtc::preload(libtorch, driver.runtime);
    }
    Ok(driver)
}

/// Distinguishes a machine without GPUs from one whose GPUs are out of reach.
fn with_signs_of_machine(error: CudaError) -> CudaError {
    let visible = std::env::var("CUDA_VISIBLE_DEVICES");
    let are_all_hidden = visible.is_ok_and(|visible| hides_all_gpus(&visible));

    match error {
        CudaError::NoDriver(cause) if !cause.is_missing() || m2t_set_up::shows_gpu() => {
            CudaError::BrokenDriver(cause.to_string())
        }
        CudaError::NoGpu if !are_all_hidden && Cards::of_machine().is_ok_and(|cards| !cards.is_empty()) => {
            CudaError::HiddenGpu
        }
        CudaError::Call {
            code: SYSTEM_NOT_READY,
            ..
        } => CudaError::NotReady,
        // The toolkit's stub of the driver, or the library of another driver, fails here.
        CudaError::Call { call: "cuInit", .. } => {
            let file = mapped_library("libcuda.so").unwrap_or(DRIVER.into());
            CudaError::BrokenDriver(format!("{}: {error}", file.display()))
        }
        other => other,
    }
}

/// Checks that libtorch has its CUDA library, whether or not the machine has a driver.
pub fn check_libtorch() -> Result<(), CudaError> {
    let opened = OpenLibrary::open(&places_of_libtorch(), Scope::Process);
    opened.map(drop).map_err(CudaError::NoLibtorchCuda)
}

/// Says how to get a libtorch for this machine's GPUs, or why there is none.
pub fn advice_for_gpus() -> String {
    match Variant::for_gpus() {
        Ok(variant) => format!("for GPUs, run: {}", command_for(variant)),
        Err(SetUpError::UnknownCards(_)) => format!("for GPUs, run: {}", command_for(Variant::Cuda13)),
        Err(error) => error.to_string(),
    }
}

/// Returns the command that replaces the libtorch of this process, which depends on how that was installed.
pub fn command_for(variant: Variant) -> String {
    m2t_set_up::command_to_install(variant, folder_of_libtorch().as_deref())
}

fn for_older_driver(other_build: Option<Variant>) -> String {
    let advice = |variant| format!(", or install the build for CUDA 12.6: {}", command_for(variant));
    other_build.map(advice).unwrap_or_default()
}

fn for_other_kernels(capability: Capability) -> String {
    if cfg!(target_arch = "aarch64") {
        let served = "on ARM, PyPI's torch serves the A100 and newer cards, but no Jetson Orin";
        return format!("{served}; for another GPU, build torch yourself");
    }

    let Some(variant) = Variant::for_card(capability.0) else {
        return "m2t needs a Pascal GPU or a newer one, so select other devices with --devices".to_owned();
    };
    format!(
        "install the build for it, which needs driver {} or newer: {}",
        variant.oldest_driver(),
        command_for(variant)
    )
}

/// `M2T_TORCH_CUDA` names another library, such as the tests' stand-in. The loader's search could find another torch's.
fn places_of_libtorch() -> Vec<PathBuf> {
    let named = std::env::var_os("M2T_TORCH_CUDA").map(PathBuf::from);
    vec![named.unwrap_or_else(|| folder_of_libtorch().unwrap_or_default().join("libtorch_cuda.so"))]
}

/// Opens the driver and libtorch's CUDA library from explicit paths.
pub fn load_from(driver: &[PathBuf], libtorch_cuda: &[PathBuf]) -> Result<Arc<Driver>, CudaError> {
    let mut driver = Driver::open(driver)?;
    let libtorch = OpenLibrary::open(libtorch_cuda, Scope::Process).map_err(CudaError::NoLibtorchCuda)?;
    driver.runtime = release_of_runtime(&libtorch);

    if let Some(needed) = driver.runtime
        && driver.release().major() < needed.major()
    {
        let gpus = gpus(&driver)?;
        let has_kernels = gpus
            .iter()
            .all(|gpu| Variant::Cuda126.has_kernels_for(gpu.capability.0));
        return Err(CudaError::DriverTooOld {
            driver: driver.release(),
            needed,
            other_build: (driver.release().major() == 12 && has_kernels).then_some(Variant::Cuda126),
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

// Numerical settings of libtorch on a GPU.

/// Lets cuDNN search for its fastest algorithms and use TF32, as far as the run allows it.
pub fn configure(run: &RunConfig) -> Result<(), TorchError> {
    set_flags(run.deterministic.into(), run.uses_tf32().into())
}

/// Keeps to deterministic algorithms, like `torch.use_deterministic_algorithms(True)`, on the same units of the GPU as the run.
pub fn configure_repeatable(run: &RunConfig) -> Result<(), TorchError> {
    set_flags(1, run.uses_tf32().into())
}

/// Keeps to deterministic algorithms in float32, for commands whose results should be those of a CPU up to rounding.
pub fn configure_exact() -> Result<(), TorchError> {
    set_flags(1, 0)
}

fn set_flags(deterministic: u8, tf32: u8) -> Result<(), TorchError> {
    // SAFETY: the shim only sets flags of libtorch. No memory is shared.
    checked(unsafe { m2t_arithmetic(deterministic, tf32) })
}

/// Lets products of matrices use TF32 during `work`, on all threads. If that panics, [`configure`] forbids it again.
pub fn with_tf32_products<T>(work: impl FnOnce() -> T) -> Result<T, TorchError> {
    // SAFETY: as in `set_flags`.
    let allow = |tf32| checked(unsafe { m2t_tf32_products(tf32) });
    allow(1)?;
    let result = work();
    allow(0).map(|()| result)
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

    #[test]
    fn libtorch_takes_to_it_and_says_so() {
        // The shim reads the flags back and fails if one did not take effect.
        for set in [
            "run.deterministic=true",
            "run.deterministic=false",
            "run.tf32=false",
        ] {
            let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &[set.to_owned()], None);
            configure(&recipe.unwrap().run).unwrap();
        }
    }
}

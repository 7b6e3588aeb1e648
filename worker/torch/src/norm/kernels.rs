//! Compiles `cpp/gpu/norm_kernels.cu` for a GPU, and lets the functions of [`crate::norm`] use it.

use std::ffi::{c_int, c_void};
use std::fmt;

use itertools::iproduct;
use tch::Kind;

use crate::cuda::{Context, CudaError, Header, Kernel, Module, Nvrtc, NvrtcError, Source};
use crate::shim::{RawLaunch, m2t_use_norm_kernels};

/// In the order of `Kernel` in `cpp/gpu/norm_launch.h`.
const KERNELS: [&str; 4] = ["moments", "normalise", "gradient_sums", "input_gradient"];
const VARIANTS: [&str; 2] = ["narrow", "wide"];
pub(crate) const ELEMENTS: Header<'static> = Header {
    name: "norm_elements.h",
    text: include_str!("../../cpp/gpu/norm_elements.h"),
};
const HEADERS: [Header<'static>; 6] = [
    Header {
        name: "norm_backward.h",
        text: include_str!("../../cpp/gpu/norm_backward.h"),
    },
    ELEMENTS,
    Header {
        name: "norm_forward.h",
        text: include_str!("../../cpp/gpu/norm_forward.h"),
    },
    Header {
        name: "norm_launch.h",
        text: include_str!("../../cpp/gpu/norm_launch.h"),
    },
    Header {
        name: "norm_sums.h",
        text: include_str!("../../cpp/gpu/norm_sums.h"),
    },
    Header {
        name: "norm_threads.h",
        text: include_str!("../../cpp/gpu/norm_threads.h"),
    },
];

/// The types of activations for which there are kernels, in the order of `modules` in `cpp/gpu_norm.cpp`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Element {
    Float32,
    Bfloat16,
    Float16,
}

/// The functions of [`crate::norm`] that kernels can compute, each with its backward pass if it has one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Normalise,
    BlendedNorm,
    BatchNorm,
    FixedNorm,
}

#[derive(Clone, Debug, thiserror::Error)]
pub enum KernelError {
    #[error(transparent)]
    Nvrtc(#[from] NvrtcError),
    #[error(transparent)]
    Driver(#[from] CudaError),
}

/// The kernels for one type of elements. A process computes on one GPU, and never unloads them.
pub struct NormKernels {
    pub context: Context,
    pub element: Element,
    /// In the order of [`kernel_names`].
    kernels: Vec<Kernel>,
}

impl Element {
    pub const ALL: [Self; 3] = [Self::Float32, Self::Bfloat16, Self::Float16];

    pub fn of(kind: Kind) -> Option<Self> {
        Self::ALL.into_iter().find(|element| element.kind() == kind)
    }

    pub fn kind(self) -> Kind {
        match self {
            Self::Float32 => Kind::Float,
            Self::Bfloat16 => Kind::BFloat16,
            Self::Float16 => Kind::Half,
        }
    }

    pub(crate) fn source(self) -> Source<'static> {
        Source {
            name: "norm_kernels.cu",
            text: include_str!("../../cpp/gpu/norm_kernels.cu"),
            headers: &HEADERS,
            definition: match self {
                Self::Float32 => "M2T_ELEMENT=float",
                Self::Bfloat16 => "M2T_ELEMENT=m2t::gpu::BFloat16",
                Self::Float16 => "M2T_ELEMENT=m2t::gpu::Float16",
            },
        }
    }
}

impl Operation {
    pub const ALL: [Self; 4] = [
        Self::Normalise,
        Self::BlendedNorm,
        Self::BatchNorm,
        Self::FixedNorm,
    ];

    pub(super) fn has_backward(self) -> bool {
        matches!(self, Self::BatchNorm | Self::FixedNorm)
    }
}

/// Names an operation after its use in a run.
impl fmt::Display for Operation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Normalise => "evaluation",
            Self::BlendedNorm => "teacher",
            Self::BatchNorm => "student",
            Self::FixedNorm => "warm start",
        })
    }
}

impl NormKernels {
    /// Compiles and loads the kernels. No operation uses them yet.
    pub fn load(context: &Context, element: Element) -> Result<&'static Self, KernelError> {
        let compiled = Nvrtc::load(context.runtime())?.compile(element.source(), context.gpu.capability)?;
        let module = Module::load(context, &compiled)?;
        let kernels = kernel_names().map(|name| module.kernel(&name));
        Ok(Box::leak(Box::new(Self {
            context: context.clone(),
            element,
            kernels: kernels.collect::<Result<_, _>>()?,
        })))
    }

    /// Lets these operations use the kernels from now on, in all threads, and the others libtorch's.
    pub fn use_for(&'static self, operations: &[Operation]) {
        let bits = operations
            .iter()
            .fold(0, |bits, &operation| bits | (1 << operation as u32));
        // SAFETY: the shim passes the pointer only to `launch`, and `self` lives as long as the process.
        unsafe { m2t_use_norm_kernels(self.element as u8, bits, launch, std::ptr::from_ref(self).cast()) }
    }
}

pub(crate) fn kernel_names() -> impl Iterator<Item = String> {
    iproduct!(KERNELS, VARIANTS).map(|(kernel, variant)| format!("{kernel}_{variant}"))
}

/// Returns 0, or else 1 after it has written the error to `text`.
///
/// # Safety
/// `kernels` must point to [`NormKernels`], `what` must be valid for [`Kernel::launch`], and `text` must point to `room`
/// bytes of NUL.
unsafe extern "C" fn launch(
    kernels: *const c_void,
    what: *const RawLaunch,
    text: *mut u8,
    room: usize,
) -> c_int {
    // SAFETY: the caller guarantees all pointers. The last byte of the text stays NUL.
    unsafe {
        let what = &*what;
        let kernels = &*kernels.cast::<NormKernels>();
        let kernel = &kernels.kernels[what.kernel as usize * VARIANTS.len() + what.is_wide as usize];
        let grid = [what.n_tiles, what.n_slabs];
        let Err(error) = kernel.launch(grid, what.n_threads, what.arguments, what.stream) else {
            return 0;
        };

        let message = error.to_string();
        text.copy_from_nonoverlapping(message.as_ptr(), message.len().min(room - 1));
        1
    }
}

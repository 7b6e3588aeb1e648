//! Compiles `cpp/gpu/sum_kernels.cu` for a GPU, checks the kernels against libtorch's operations, and launches them.

use std::ffi::{c_int, c_void};
use std::ptr;
use std::sync::Arc;

use itertools::Itertools;
use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use super::{Blocks, Format, LONGEST, Operands, Pass, Width, unfused};
use crate::cuda::{Context, Kernel, Module, Nvrtc, Source};
use crate::norm::kernels::{ELEMENTS, KernelError};
use crate::{TorchError, bytes_of, stream};

pub(crate) const SOURCE: Source<'static> = Source {
    name: "sum_kernels.cu",
    text: include_str!("../../cpp/gpu/sum_kernels.cu"),
    headers: &[ELEMENTS],
    definition: "M2T_ELEMENT=float",
};

/// A process computes on one GPU.
static IN_USE: Mutex<Option<Arc<SumKernels>>> = Mutex::new(None);

pub struct SumKernels {
    device: Device,
    measure: Kernel,
    quantise: Kernel,
    dequantise: Kernel,
}

/// `SumArguments` of `cpp/gpu/sum_kernels.cu`.
#[repr(C)]
struct Arguments {
    bounds: *mut c_void,
    part: *mut c_void,
    largest: *mut c_void,
    total: *mut c_void,
    mean: *mut c_void,
    limit: f64,
    factor: f64,
    is_paired: c_int,
    accumulates: c_int,
}

/// Lets the GPU use these kernels from now on, or libtorch's operations.
pub fn set_in_use(kernels: Option<SumKernels>) {
    *IN_USE.lock() = kernels.map(Arc::new);
}

pub(super) fn in_use() -> Option<Arc<SumKernels>> {
    IN_USE.lock().clone()
}

impl SumKernels {
    /// Compiles and loads the kernels. No sum uses them yet.
    pub fn load(context: &Context) -> Result<Self, KernelError> {
        let compiled = Nvrtc::load(context.runtime())?.compile(SOURCE, context.gpu.capability)?;
        let module = Module::load(context, &compiled)?;

        Ok(Self {
            device: Device::Cuda(context.gpu.number as usize),
            measure: module.kernel("sum_measure")?,
            quantise: module.kernel("sum_quantise")?,
            dequantise: module.kernel("sum_dequantise")?,
        })
    }

    /// Whether they give the bits of libtorch's operations.
    pub fn are_right(&self) -> Result<bool, TorchError> {
        for width in [Width::Bits16, Width::Bits32] {
            let fused = sample(width, self.device, |blocks, pass, of| self.run(blocks, pass, of))?;
            if fused != sample(width, self.device, unfused::run)? {
                return Ok(false);
            }
        }
        Ok(true)
    }

    /// The operands must have passed [`Blocks::check`].
    pub(super) fn run(&self, blocks: &Blocks, pass: Pass, operands: Operands<'_>) -> Result<(), TorchError> {
        let parts = operands.parts.iter().map(Some).collect_vec();
        let (kernel, parts, total, mean) = match pass {
            Pass::Measure => (&self.measure, parts, None, None),
            Pass::Quantise => (&self.quantise, parts, operands.total, None),
            Pass::Dequantise => (&self.dequantise, vec![None], operands.total, operands.mean),
        };

        let address = |x: Option<&Tensor>| x.map_or(ptr::null_mut(), Tensor::data_ptr);
        let grid = [blocks.n_blocks() as u32, 1];
        let stream = stream::current(self.device)?;
        for (number, part) in parts.into_iter().enumerate() {
            let mut arguments = Arguments {
                bounds: blocks.bounds.data_ptr(),
                part: address(part),
                largest: operands.largest.data_ptr(),
                total: address(total),
                mean: address(mean),
                limit: blocks.format.limit(),
                factor: blocks.format.factor(),
                is_paired: blocks.format.is_paired().into(),
                accumulates: (number > 0).into(),
            };
            // SAFETY: the tensors are on this GPU and have the lengths that the bounds need. libtorch keeps their memory in
            // the order of the current stream.
            unsafe { kernel.launch(grid, LONGEST as u32 / 2, (&raw mut arguments).cast(), stream) }?;
        }
        Ok(())
    }
}

/// Sums three generated vectors by `run`, and returns the bytes of every result. Their blocks are short and long, one is zero,
/// and one is not finite.
pub(super) fn sample(
    width: Width,
    device: Device,
    run: impl Fn(&Blocks, Pass, Operands<'_>) -> Result<(), TorchError>,
) -> Result<[Vec<u8>; 3], TorchError> {
    let format = Format {
        width,
        n_terms: 3,
        divisor: 3,
    };
    let blocks = Blocks::new(&[16, 32, 3 * LONGEST + 48, LONGEST, 16], format, device);

    let parts = [1.0, -2.7, 31.4].map(|frequency: f32| {
        let value = |i: i64| (frequency * i as f32).sin() * (i as f32 / 100.0 - 20.0).exp();
        let mut values = (0..blocks.n_elements).map(value).collect_vec();
        values[..16].fill(0.0);
        values[20] = frequency.sqrt();
        stream::upload(&values, device)
    });
    let largest = blocks.empty(blocks.n_blocks(), Kind::Float)?;
    let total = blocks.empty(blocks.n_words(), Kind::Int)?;
    let mean = blocks.empty(blocks.n_elements, Kind::Float)?;

    let operands = Operands {
        parts: &parts,
        largest: &largest,
        total: Some(&total),
        mean: Some(&mean),
    };
    for pass in [Pass::Measure, Pass::Quantise, Pass::Dequantise] {
        run(&blocks, pass, operands)?;
    }

    // NaN has several patterns of bits.
    let mean = mean.f_nan_to_num(f64::from(f32::MAX), None, None)?;
    Ok([largest, total, mean].map(|result| bytes_of(&result)))
}

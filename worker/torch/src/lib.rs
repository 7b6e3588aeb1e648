//! Safe wrapper for libtorch and its collectives, with all C++ code; independent of models, steps and ranks.
//!
//! It adds what tch lacks: gradients as views of one buffer, with a hook for their completion ([`autograd`]),
//! groups of devices ([`collective`]), optional CUDA ([`cuda`], [`stream`]), fused norms ([`norm`]), views on a GPU ([`views`]), narrow
//! integers for exact sums ([`blocks`]), faster arithmetic and allocation on the CPU ([`convolution`], [`tokens`], [`flat`], [`memory`]), timing ([`profile`]) and version facts ([`facts`]).
//!
//! A program that uses this crate exits without libtorch's static destructors (`cpp/exit.cpp`), and can list its
//! libraries before they initialise (`cpp/libraries.cpp`).

pub mod autograd;
pub mod blocks;
pub mod collective;
pub mod convolution;
pub mod cuda;
pub mod facts;
pub mod flat;
mod library;
pub mod memory;
pub mod norm;
pub mod profile;
mod shim;
pub mod stream;
pub mod tokens;
pub mod views;

use m2t_common::protocol::torch_message::plain_message;
use tch::Tensor;

use crate::collective::nccl::NcclError;
use crate::cuda::CudaError;
pub use crate::library::LibraryError;

#[derive(Clone, Debug, thiserror::Error)]
pub enum TorchError {
    /// An exception from libtorch. In a collective operation it means that a peer is lost.
    #[error("libtorch: {0}")]
    Libtorch(String),
    /// This device aborted the group. No peer is at fault.
    #[error("the group of devices was aborted")]
    Aborted,
    /// A proof of the group's operations does not hold.
    #[error("a peer left during an operation, whose result is therefore dropped")]
    Spoiled,
    #[error(transparent)]
    Cuda(#[from] CudaError),
    /// An error from NCCL. In a collective operation it may mean that a peer is lost.
    #[error(transparent)]
    Nccl(#[from] NcclError),
    /// CPU devices could not form their group.
    #[error(transparent)]
    Rendezvous(#[from] collective::RendezvousError),
}

impl TorchError {
    fn of_message(text: &str) -> Self {
        CudaError::in_message(text).map_or_else(|| Self::Libtorch(plain_message(text)), Self::Cuda)
    }
}

impl From<tch::TchError> for TorchError {
    fn from(error: tch::TchError) -> Self {
        Self::of_message(&error.to_string())
    }
}

/// Sets the number of threads of each libtorch operation in this process. It affects the bits of results, so
/// call it before the first tensor operation.
pub fn set_threads(n_threads: u32) {
    tch::set_num_threads(i32::try_from(n_threads).unwrap_or(i32::MAX));
}

/// Returns the elements as bytes, in row-major order.
pub fn bytes_of(tensor: &Tensor) -> Vec<u8> {
    let tensor = tensor.to_device(tch::Device::Cpu).contiguous();
    let n_bytes = tensor.numel() * tensor.kind().elt_size_in_bytes();
    let mut bytes = vec![0u8; n_bytes];
    tensor.copy_data_u8(&mut bytes, tensor.numel());
    bytes
}

/// Copies elements, given as bytes, into a contiguous CPU tensor, from element `first` on.
///
/// # Panics
/// If the tensor is not contiguous on the CPU, or if the bytes are not whole elements or do not fit.
pub fn put_bytes(into: &mut Tensor, first: usize, bytes: &[u8]) {
    let width = into.kind().elt_size_in_bytes();
    let n_elements = into.numel();
    assert!(
        into.device() == tch::Device::Cpu && into.is_contiguous(),
        "the tensor must be contiguous and on the CPU"
    );
    assert!(
        bytes.len().is_multiple_of(width) && first <= n_elements && bytes.len() / width <= n_elements - first,
        "cannot write {} bytes from element {first} on: the tensor has {n_elements} elements of {width} bytes",
        bytes.len()
    );

    // SAFETY: the tensor is live and contiguous on the CPU, and the asserts keep the range within it. `bytes`
    // cannot overlap, because no code creates slices of tensor memory.
    unsafe {
        let to = into.data_ptr().cast::<u8>().add(first * width);
        std::ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len());
    }
}

#[cfg(test)]
mod tests;

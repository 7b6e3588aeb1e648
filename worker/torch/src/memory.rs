//! The allocators of tensors, and their caches.

use tch::Device;

use crate::TorchError;
use crate::shim::{checked, m2t_empty_cache, m2t_failed_allocations, m2t_keep_memory};

/// Caches freed blocks of 1 MiB and more for reuse, because every training step allocates the same sizes.
/// Used and cached memory together stay within 9/8 of peak use. Takes effect with the next tensor.
pub fn keep_large_blocks() -> Result<(), TorchError> {
    // SAFETY: the allocator lives until the process exits. Blocks of the previous one keep their own deleter.
    checked(unsafe { m2t_keep_memory() })
}

/// Returns a GPU's cached memory to the driver, as `torch.cuda.empty_cache` does.
pub fn empty_cache(device: Device) -> Result<(), TorchError> {
    if !device.is_cuda() {
        return Ok(());
    }
    // SAFETY: the allocator frees only blocks that no tensor uses, under its own lock.
    checked(unsafe { m2t_empty_cache() })
}

/// Counts the out-of-memory errors of a GPU in this process, including those that libtorch caught itself.
pub fn n_failed_allocations(device: Device) -> Result<i64, TorchError> {
    let mut n_failed = 0;
    if let Device::Cuda(gpu) = device {
        // SAFETY: the out-pointer refers to a live local.
        checked(unsafe { m2t_failed_allocations(gpu as i8, &raw mut n_failed) })?;
    }
    Ok(n_failed)
}

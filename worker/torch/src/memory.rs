//! The allocators of tensors, and their caches.

use itertools::Itertools;
use tch::{Device, Tensor};

use crate::TorchError;
use crate::shim::{
    checked, m2t_empty_cache, m2t_failed_allocations, m2t_keep_memory, m2t_storage_allocate, m2t_storage_free,
};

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

/// Keeps those of `tensors` that are on a GPU in the host's memory while `work` runs, and frees their storage meanwhile. Their
/// views are valid again afterwards. Each must fill its storage, and `work` must not use it. After an error their values are lost.
pub fn with_offloaded<T>(tensors: &[Tensor], work: impl FnOnce() -> T) -> Result<T, TorchError> {
    let on_gpu = tensors.iter().filter(|x| x.device().is_cuda());
    let distinct = on_gpu.unique_by(|x| x.data_ptr()).collect_vec();

    let mut copies = Vec::new();
    for x in &distinct {
        // The copy is not pinned, because libtorch never returns pinned memory to the system.
        copies.push(x.f_to_device(Device::Cpu)?);
        // SAFETY: the tensor is live. The host never follows a pointer into a GPU's memory, so a null one harms only kernels.
        checked(unsafe { m2t_storage_free(x.as_ptr()) })?;
    }

    let result = work();

    for (x, copy) in distinct.into_iter().zip(copies) {
        // SAFETY: the tensor is live, and gets a storage of its former size.
        checked(unsafe { m2t_storage_allocate(x.as_ptr()) })?;
        x.shallow_clone().f_copy_(&copy)?;
    }
    Ok(result)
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

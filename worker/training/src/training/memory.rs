//! Survives a slice or a check that is too large for a GPU's memory.
//!
//! The user has chosen a rank that fits, but the coordinator chooses the slices. A device that cannot compute a larger one
//! is healthy: it reports the size and leaves the group with its state, and the next generation has smaller slices.
//! A device that hosts further ranks after a loss leaves with its state too, so that the run can save it.
//! Resident images give way first, whatever the size of the slice.

use m2t_common::Slice;
use m2t_common::protocol::machine::StateSource;
use m2t_common::protocol::report::DeviceEvent;
use m2t_torch::cuda::catch_failure;

use crate::training::context::GenerationContext;
use crate::training::group_exit::GroupExit;

/// Runs `work` on the device's own slices, and on those that it has `checked`. It must not change the state, because it may
/// end at any allocation.
pub(super) fn within_memory<T>(
    context: &GenerationContext<'_>,
    checked: &[Slice],
    work: impl FnOnce() -> Result<T, GroupExit>,
) -> Result<T, GroupExit> {
    let slices = context.own_slices.iter().chain(checked);
    let n_images = slices.map(|slice| slice.n_images()).max().unwrap_or(0);
    let recipe = &context.config.recipe;
    let n_ranks = n_images.div_ceil(recipe.training.batch_per_rank()) as usize;
    // With synchronised norms, a slice is the whole share of its device, and no other cut would make it smaller.
    let is_joined = recipe.synchronised_norms().any();
    let is_larger = n_ranks > 1 && !is_joined;
    let n_hosted = if is_joined {
        n_ranks
    } else {
        context.own_slices.len()
    };
    let images = context.gpu_views.as_ref().filter(|gpu| gpu.can_give_way());
    let has_trained = matches!(context.config.start_from, StateSource::Peer { step, .. } if step.0 > 0);
    let has_taken_over = n_hosted > 1 && has_trained;
    if !is_larger && !has_taken_over && images.is_none() {
        return work();
    }

    if let Some(result) = unless_out_of_memory(work)? {
        return Ok(result);
    }
    if let Some(images) = images {
        return Err(images.give_way());
    }
    if !is_larger {
        return Err(GroupExit::Broken(format!(
            "{n_hosted} slices do not fit into this GPU's memory; add devices, and raise --min-devices"
        )));
    }
    context.send(DeviceEvent::OutOfMemory { n_images });
    Err(GroupExit::Broken(format!(
        "a slice of {n_images} images does not fit into this GPU's memory"
    )))
}

/// Returns `None` if the GPU lacks the memory for `work`, which must not change the state.
pub(super) fn unless_out_of_memory<T>(
    work: impl FnOnce() -> Result<T, GroupExit>,
) -> Result<Option<T>, GroupExit> {
    // An operation that fails within `tch::no_grad` leaves gradients off.
    let result = tch::with_grad(|| catch_failure(work));
    match result.unwrap_or_else(|error| Err(GroupExit::Failed(error.into()))) {
        Err(exit) if exit.is_lack_of_memory() => Ok(None),
        result => result.map(Some),
    }
}

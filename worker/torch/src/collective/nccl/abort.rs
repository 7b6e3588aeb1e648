//! Aborts groups on a thread of its own, after their runners have left NCCL, and frees what they left.
//!
//! `ncclCommAbort` may hang, and so may a runner's call. The aborting caller continues and waits with a
//! timeout (`Nccl::wait_released`). If the abort hangs, only the end of the process frees the device.

use std::sync::Arc;

use super::NcclError;
use super::communicator::Communicator;
use super::group_state::GroupState;
use super::runner::RunnerRemains;
use crate::collective::{DeviceRelease, spawn};

/// Requires that the groups are marked as aborted and that their runners have the command to leave.
pub(super) fn begin(groups: Vec<Arc<GroupState>>) {
    let of_thread = groups.clone();
    if spawn("nccl-abort", move || release(&of_thread)).is_err() {
        for group in groups {
            group.end(DeviceRelease::Stuck);
        }
    }
}

fn release(groups: &[Arc<GroupState>]) {
    // Skips groups that another abort has taken.
    let (mine, mut remains): (Vec<&Arc<GroupState>>, Vec<RunnerRemains>) = groups
        .iter()
        .filter_map(|group| Some((group, group.take_remains()?)))
        .unzip();
    let release = if abort(&mut remains).is_ok() {
        drop(remains);
        DeviceRelease::Released
    } else {
        // The GPU may still write to tensors of pending operations.
        std::mem::forget(remains);
        DeviceRelease::Stuck
    };
    for group in mine {
        group.end(release);
    }
}

/// Aborts several communicators as one call, so that none waits for another.
fn abort(remains: &mut [RunnerRemains]) -> Result<(), NcclError> {
    // Only two or more communicators need a group call.
    let second = remains.iter().flat_map(|left| &left.communicator).nth(1);
    let Some(library) = second.map(|second| Arc::clone(&second.library)) else {
        return abort_each(remains);
    };
    // SAFETY: the call has no preconditions. `ncclGroupEnd` follows on this thread.
    unsafe { library.group_start() }?;
    // SAFETY: this thread called `ncclGroupStart` above.
    abort_each(remains).and(unsafe { library.group_end() })
}

/// Continues after a failure, and returns the first.
fn abort_each(remains: &mut [RunnerRemains]) -> Result<(), NcclError> {
    let mut result = Ok(());
    for left in remains {
        // If the context cannot become current, the abort reports the error.
        let _ = left.context.enter();
        result = result.and(left.communicator.take().map_or(Ok(()), Communicator::abort));
    }
    result
}

//! Ends groups on a thread of its own, and frees what their runners leave.
//!
//! The abort waits only for a call of NCCL that is under way. It does not wait for the runner: a call of CUDA can block
//! behind the very kernel that the abort ends.
//!
//! `ncclCommAbort` may hang, and so may a call of NCCL. The aborting caller continues and waits with a
//! timeout (`Nccl::wait_released`). If the abort hangs, only the end of the process frees the device.

use std::sync::Arc;

use super::NcclError;
use super::communicator::Communicator;
use super::group_state::GroupState;
use crate::collective::{DeviceRelease, spawn};

/// Requires that this is the first abort of the groups, and that their runners have the command to leave.
pub(super) fn begin(groups: Vec<Arc<GroupState>>) {
    let of_thread = groups.clone();
    if spawn("nccl-abort", move || release(&of_thread)).is_err() {
        for group in groups {
            group.end(DeviceRelease::Stuck);
        }
    }
}

fn release(groups: &[Arc<GroupState>]) {
    let communicators = groups.iter().filter_map(|group| group.take_communicator());
    let ended = end(communicators.collect());

    for group in groups {
        let remains = group.take_remains();
        if ended.is_ok() && remains.is_some() {
            drop(remains);
            group.end(DeviceRelease::Released);
        } else {
            // The GPU may still write to tensors of pending operations.
            std::mem::forget(remains);
            group.end(DeviceRelease::Stuck);
        }
    }
}

/// Ends several communicators as one call, so that none waits for another.
fn end(communicators: Vec<Communicator>) -> Result<(), NcclError> {
    // Only two or more communicators need a group call.
    let Some(second) = communicators.get(1) else {
        return end_each(communicators);
    };

    let library = Arc::clone(&second.library);
    // SAFETY: the call has no preconditions. `ncclGroupEnd` follows on this thread.
    unsafe { library.group_start() }?;
    // SAFETY: this thread called `ncclGroupStart` above.
    end_each(communicators).and(unsafe { library.group_end() })
}

/// Continues after a failure, and returns the first.
fn end_each(communicators: Vec<Communicator>) -> Result<(), NcclError> {
    let mut result = Ok(());
    for communicator in communicators {
        result = result.and(communicator.end());
    }
    result
}

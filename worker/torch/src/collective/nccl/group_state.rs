//! The state of a group, shared by its users, its runner and the thread that aborts it.
//!
//! ```text
//! forming ─► whole ── an error or a timeout ─► broken: every operation fails with the first failure
//!    │         │                                 │
//!    └─────────┴───────────── abort ─────────────┴─► aborted: each fails with `TorchError::Aborted`
//!
//! the runner:  running ─► left ─► its remains are being freed ─► ended: released or stuck
//! ```

use std::collections::{BTreeMap, VecDeque};
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};
use tch::Tensor;

use super::communicator::Communicator;
use super::{DeviceRelease, NcclError};
use crate::TorchError;
use crate::cuda::{CudaEvent, CudaStream};

#[derive(Default)]
pub(super) struct GroupState {
    state: Mutex<GroupStateInner>,
    changed: Condvar,
    /// Locked during each call of NCCL and for nothing else. `None` before it is created, and once an abort has it.
    communicator: Mutex<Option<Communicator>>,
}

#[derive(Default)]
struct GroupStateInner {
    phase: GroupPhase,
    runner: RunnerState,
    /// Where to send the result of each pending operation.
    waiting: BTreeMap<u64, Sender<Result<(), TorchError>>>,
    n_started: u64,
}

#[derive(Default)]
enum GroupPhase {
    #[default]
    Forming,
    Whole,
    Broken(TorchError),
    Aborted(Instant),
}

#[derive(Default)]
enum RunnerState {
    #[default]
    Running,
    Left(RunnerRemains),
    BeingFreed,
    Ended(DeviceRelease),
}

/// What the GPU may still use when a runner has left its group. It must not be freed before the abort is over.
#[derive(Default)]
pub(super) struct RunnerRemains {
    pub(super) _in_flight: VecDeque<InFlight>,
    pub(super) _stream: Option<CudaStream>,
}

/// An operation that may still run on the GPU, which needs the tensor until then.
pub(super) struct InFlight {
    pub(super) number: u64,
    pub(super) _tensor: Tensor,
    pub(super) over: CudaEvent,
    pub(super) launched: Instant,
}

type Guard<'a> = MutexGuard<'a, GroupStateInner>;

impl GroupState {
    /// Returns an error if the group is broken or aborted.
    pub(super) fn working(&self) -> Result<(), TorchError> {
        self.state.lock().working()
    }

    /// Creates the communicator, unless the group was aborted first.
    pub(super) fn create(
        &self,
        begin: impl FnOnce() -> Result<Communicator, NcclError>,
    ) -> Result<(), TorchError> {
        let mut communicator = self.communicator.lock();
        self.working()?;
        *communicator = Some(begin()?);
        Ok(())
    }

    /// Calls NCCL, unless an abort has taken the communicator.
    pub(super) fn call<T>(
        &self,
        call: impl FnOnce(&mut Communicator) -> Result<T, NcclError>,
    ) -> Result<T, TorchError> {
        match &mut *self.communicator.lock() {
            Some(communicator) => Ok(call(communicator)?),
            None => Err(TorchError::Aborted),
        }
    }

    /// Waits for a call that is under way. Requires that the group is aborted, so that none is created later.
    pub(super) fn take_communicator(&self) -> Option<Communicator> {
        self.communicator.lock().take()
    }

    /// Registers an operation. Returns its number and the receiver of its result.
    pub(super) fn start(&self) -> Result<(u64, Receiver<Result<(), TorchError>>), TorchError> {
        let mut state = self.state.lock();
        // An abort either finds the operation registered or came earlier and is seen here.
        state.working()?;

        let (ended, end) = channel();
        let number = state.n_started;
        state.n_started += 1;
        state.waiting.insert(number, ended);
        Ok((number, end))
    }

    pub(super) fn succeed(&self, number: u64) {
        if let Some(ended) = self.change().waiting.remove(&number) {
            // Fails if the handle was dropped.
            let _ = ended.send(Ok(()));
        }
    }

    pub(super) fn formed(&self) {
        let mut state = self.change();
        if state.is_forming() {
            state.phase = GroupPhase::Whole;
        }
    }

    /// Fails all pending and later operations. Keeps the first failure.
    pub(super) fn broken_by(&self, error: TorchError) {
        let mut state = self.change();
        if state.working().is_ok() {
            state.fail(GroupPhase::Broken(error));
        }
    }

    /// Fails all pending and later operations with [`TorchError::Aborted`], even after another failure. Returns
    /// whether this is the first abort.
    pub(super) fn abort(&self) -> bool {
        let mut state = self.change();
        let is_first = !matches!(state.phase, GroupPhase::Aborted(_));
        if is_first {
            state.fail(GroupPhase::Aborted(Instant::now()));
        }
        is_first
    }

    /// Waits until all devices are connected, or the group has failed.
    pub(super) fn until_formed(&self, deadline: Duration) -> Result<(), TorchError> {
        let state = self.wait_while(deadline, GroupStateInner::is_forming);
        if state.is_forming() {
            let waits_for = "all devices to connect";
            return Err(NcclError::Late { waits_for, deadline }.into());
        }
        state.working()
    }

    /// Waits until all operations have ended. Fails unless they did so while the group worked.
    pub(super) fn until_idle(&self) -> Result<(), TorchError> {
        self.wait_while(Duration::MAX, |state| !state.waiting.is_empty())
            .working()
    }

    /// Records that the runner has returned, and takes over what it had.
    pub(super) fn leave(&self, remains: RunnerRemains) {
        self.change().runner = RunnerState::Left(remains);
    }

    /// Waits until the runner has left. Returns `None` if it panicked.
    pub(super) fn take_remains(&self) -> Option<RunnerRemains> {
        let mut state = self.wait_while(Duration::MAX, GroupStateInner::is_running);
        match std::mem::replace(&mut state.runner, RunnerState::BeingFreed) {
            RunnerState::Left(remains) => Some(remains),
            other => {
                state.runner = other;
                None
            }
        }
    }

    /// Records how the abort ended. One that failed is not repeated.
    pub(super) fn end(&self, release: DeviceRelease) {
        self.change().runner = RunnerState::Ended(release);
    }

    pub(super) fn until_left(&self, within: Duration) {
        // The following abort checks the state itself.
        drop(self.wait_while(within, GroupStateInner::is_running));
    }

    /// Waits until the abort is over, at most `within` after it began.
    pub(super) fn departed(&self, within: Duration) -> DeviceRelease {
        let left = match self.state.lock().phase {
            GroupPhase::Aborted(since) => within.saturating_sub(since.elapsed()),
            _ => within,
        };

        let goes_on = |state: &GroupStateInner| !matches!(state.runner, RunnerState::Ended(_));
        match self.wait_while(left, goes_on).runner {
            RunnerState::Ended(release) => release,
            _ => DeviceRelease::Stuck,
        }
    }

    /// Locks the state. The threads that wait look at it again when the lock is released.
    fn change(&self) -> Guard<'_> {
        let state = self.state.lock();
        self.changed.notify_all();
        state
    }

    fn wait_while(&self, at_most: Duration, holds: fn(&GroupStateInner) -> bool) -> Guard<'_> {
        let mut state = self.state.lock();
        self.changed
            .wait_while_for(&mut state, |state| holds(state), at_most);
        state
    }
}

impl GroupStateInner {
    fn working(&self) -> Result<(), TorchError> {
        match &self.phase {
            GroupPhase::Forming | GroupPhase::Whole => Ok(()),
            GroupPhase::Broken(error) => Err(error.clone()),
            GroupPhase::Aborted(_) => Err(TorchError::Aborted),
        }
    }

    fn is_forming(&self) -> bool {
        matches!(self.phase, GroupPhase::Forming)
    }

    fn is_running(&self) -> bool {
        matches!(self.runner, RunnerState::Running)
    }

    /// Enters a phase in which the group does not work, and sends its error to all pending operations.
    fn fail(&mut self, phase: GroupPhase) {
        self.phase = phase;
        for (_, ended) in std::mem::take(&mut self.waiting) {
            // Fails if the handle was dropped.
            let _ = ended.send(self.working());
        }
    }
}

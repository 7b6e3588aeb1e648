//! The state of a group, shared by its users, its runner and the thread that aborts it.
//!
//! ```text
//! forming ─► whole ── an error or a timeout ─► broken: every operation fails with the first failure
//!    │         │                                 │
//!    └─────────┴───────────── abort ─────────────┴─► aborted: each fails with `TorchError::Aborted`
//!
//! the communicator:  run ─► left (the runner no longer uses NCCL) ─► being aborted ─► ended: released or stuck
//! ```

use std::collections::BTreeMap;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use parking_lot::{Condvar, Mutex, MutexGuard};

use super::runner::RunnerRemains;
use super::{DeviceRelease, NcclError};
use crate::TorchError;

#[derive(Default)]
pub(super) struct GroupState {
    state: Mutex<GroupStateInner>,
    changed: Condvar,
}

#[derive(Default)]
struct GroupStateInner {
    phase: GroupPhase,
    communicator: CommunicatorState,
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
enum CommunicatorState {
    #[default]
    Run,
    Left(RunnerRemains),
    BeingAborted,
    Ended(DeviceRelease),
}

type Guard<'a> = MutexGuard<'a, GroupStateInner>;

impl GroupState {
    /// Returns an error if the group is broken or aborted.
    pub(super) fn working(&self) -> Result<(), TorchError> {
        self.state.lock().working()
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
        if let Some(ended) = self.state.lock().waiting.remove(&number) {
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

    /// Records that the runner no longer uses NCCL, and takes over what it had.
    pub(super) fn leave(&self, remains: RunnerRemains) {
        self.change().communicator = CommunicatorState::Left(remains);
    }

    /// Waits until the runner has left. Returns `None` if another abort has taken its remains.
    pub(super) fn take_remains(&self) -> Option<RunnerRemains> {
        let mut state = self.wait_while(Duration::MAX, GroupStateInner::is_running);
        match std::mem::replace(&mut state.communicator, CommunicatorState::BeingAborted) {
            CommunicatorState::Left(remains) => Some(remains),
            other => {
                state.communicator = other;
                None
            }
        }
    }

    /// Records how the abort ended. One that failed is not repeated.
    pub(super) fn end(&self, release: DeviceRelease) {
        self.change().communicator = CommunicatorState::Ended(release);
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
        let goes_on = |state: &GroupStateInner| !matches!(state.communicator, CommunicatorState::Ended(_));
        match self.wait_while(left, goes_on).communicator {
            CommunicatorState::Ended(release) => release,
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
        matches!(self.communicator, CommunicatorState::Run)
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

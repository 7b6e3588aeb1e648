//! Groups of GPUs over NCCL, which can be aborted and replaced in the same process.
//!
//! NCCL's C functions are called directly, because libtorch's process group and existing crates block, hide
//! the communicator, or panic if NCCL is missing. The rules, with the module that keeps each:
//! 1. A communicator is nonblocking. After each call, poll until NCCL is done with it (`runner`).
//! 2. One thread at a time calls NCCL with a communicator, and none after its abort has begun (`group_state`).
//! 3. A communicator is destroyed only after a clean finalize. Any other is aborted, because destroying it would wait
//!    for dead peers (`communicator`).
//! 4. An abort wakes the waiting threads itself, since NCCL may not notice a dead peer (`group_state`).
//! 5. Each group has its own [`UniqueId`]. [`Library`] refuses releases with faulty aborts, and NVLS.
//! 6. Operations run on their own stream, between events on libtorch's stream (`runner`).
//! 7. A peer's abort lets an operation end on wrong bytes, so results count only after a [`Proof`].
//!
//! A thread waits for the end of an operation before it queues work on the result. If it ran ahead, a call of CUDA could block
//! behind an operation that has failed, and the thread would never learn that it must abort. Operations that begin together cost one wait.
//!
//! No crate `nccl-rs` is published. The safe communicator of `cudarc` 0.19 has no abort to call: its calls block,
//! and it aborts only when it is dropped. A regroup must end a collective that hangs. The raw bindings of `cudarc` have the
//! function, but panic where a library or a symbol is missing.

mod communicator;
mod group_state;
mod library;
mod runner;
mod shared_memory;

use std::fmt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Sender, channel};
use std::time::Duration;

use m2t_common::recipe::random::RandomStream;
use tch::{Device, Tensor};

use self::communicator::Communicator;
use self::group_state::GroupState;
use self::runner::{RunnerCommand, StartedOperation};
use super::{Collective, DeviceRelease, Handle, Operation, Proof, spawn};
use crate::TorchError;
use crate::cuda::{Context, CudaEvent};
use crate::library::LibraryError;

pub use library::{Library, NVLS_VARIABLE, PATH_VARIABLE, Version};
pub use shared_memory::{Cleared, clear_stale};

#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NcclError {
    #[error(
        "cannot load NCCL: {0}; install nvidia-nccl-cu13 beside torch, or set {PATH_VARIABLE}=/path/libnccl.so.2"
    )]
    NoLibrary(LibraryError),
    #[error(
        "NCCL {version} ({path}) {reason}; install another release, such as nvidia-nccl-cu13==2.28.9, or set {PATH_VARIABLE}=/path/libnccl.so.2"
    )]
    Refused {
        version: Version,
        path: String,
        reason: String,
    },
    #[error(
        "this process must be started with {NVLS_VARIABLE}=0, as m2t-worker does, because an aborted group leaves NVLS unusable"
    )]
    NvlsNotOff,
    #[error("NCCL: {call}: {message}")]
    Call {
        call: &'static str,
        fault: CallFault,
        message: String,
    },
    #[error("NCCL: timed out after {deadline:?} while waiting for {waits_for}")]
    Late {
        waits_for: &'static str,
        deadline: Duration,
    },
    #[error("{reason}; the group cannot be aborted either: end this process to free its GPU")]
    Stuck { reason: String },
    #[error("not the NCCL id of a group: {n_characters} characters instead of 256 hexadecimal digits")]
    NoUniqueId { n_characters: usize },
    #[error("NCCL: the tensor {fault}")]
    Tensor { fault: String },
}

/// What NCCL blames for a failed call.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CallFault {
    /// A call of CUDA failed in this process.
    Cuda,
    /// A peer left, or the network to it failed.
    Remote,
    Other,
}

/// The library and the GPU that all groups of this process use.
#[derive(Clone)]
pub struct NcclBackend {
    pub library: Arc<Library>,
    pub context: Context,
    /// Device of the exchanged tensors: that GPU.
    pub tensors: Device,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NcclTimeouts {
    /// For connecting all devices.
    pub connecting: Duration,
    /// For one operation. A last resort: an abort ends it much earlier.
    pub operation: Duration,
    /// For closing or aborting the group.
    pub parting: Duration,
}

/// A group of GPUs. `drop` waits for started operations; abort first if they may never end.
pub struct Nccl {
    state: Arc<GroupState>,
    orders: Sender<RunnerCommand>,
    context: Context,
    timeouts: NcclTimeouts,
    place: (usize, usize),
    device: Device,
    /// Equal on all devices of the group, and different for the next group.
    name: u64,
    n_proofs: AtomicU64,
}

impl Nccl {
    /// Starts to connect device `place.0` of `place.1` with the group of `id`, which serves only one group. The
    /// group can be aborted from now on, and used after [`Self::wait_connected`].
    pub fn start_connecting(
        backend: &NcclBackend,
        id: UniqueId,
        place: (usize, usize),
        timeouts: NcclTimeouts,
    ) -> Result<Self, TorchError> {
        let state = Arc::new(GroupState::default());
        let (commands, received) = channel();

        let shared = Arc::clone(&state);
        let of_runner = backend.clone();
        spawn("collectives", move || {
            let begin = || Communicator::begin(&of_runner, id, place);
            let body = || runner::run(&shared, &of_runner.context, begin, timeouts, &received);
            if catch_unwind(AssertUnwindSafe(body)).is_err() {
                // What the runner left is unknown, so the group counts as stuck.
                shared.broken_by(TorchError::Libtorch("the collectives thread panicked".to_owned()));
                shared.end(DeviceRelease::Stuck);
            }
        })?;

        Ok(Self {
            state,
            orders: commands,
            context: backend.context.clone(),
            timeouts,
            place,
            device: backend.tensors,
            name: id.hash(),
            n_proofs: AtomicU64::new(0),
        })
    }

    /// Waits until all devices are connected. If that fails, aborts the group.
    pub fn wait_connected(&self) -> Result<(), TorchError> {
        self.until_connected().map_err(|error| self.give_up(error))
    }

    /// Waits until all devices are connected. If that fails, the caller must abort the group.
    pub fn until_connected(&self) -> Result<(), TorchError> {
        self.state.until_formed(self.timeouts.connecting)
    }

    /// Aborts the group after `error`, and waits. Returns that error, or [`NcclError::Stuck`] if the abort fails too.
    fn give_up(&self, error: TorchError) -> TorchError {
        self.abort();
        let reason = error.to_string();
        match self.wait_released(self.timeouts.parting) {
            DeviceRelease::Released => error,
            DeviceRelease::Stuck => NcclError::Stuck { reason }.into(),
        }
    }

    /// Aborts several groups of this process, one per GPU, together, so that none waits for another.
    pub fn abort_together(groups: &[&Self]) {
        let mut to_abort = Vec::new();
        for group in groups.iter().filter(|group| group.state.abort()) {
            group.order(RunnerCommand::Abandon);
            to_abort.push(Arc::clone(&group.state));
        }

        if !to_abort.is_empty() {
            begin_abort(to_abort);
        }
    }

    fn order(&self, command: RunnerCommand) {
        // Fails if the runner has exited.
        let _ = self.orders.send(command);
    }
}

impl Collective for Nccl {
    fn size(&self) -> usize {
        self.place.1
    }

    fn index(&self) -> usize {
        self.place.0
    }

    fn tensor_device(&self) -> Option<Device> {
        Some(self.device)
    }

    fn start(&self, operation: Operation, tensor: &Tensor) -> Result<Handle, TorchError> {
        self.state.working()?;
        communicator::check(tensor, self.device)?;

        let ready = CudaEvent::of_libtorch(&self.context, tensor.device())?;
        let (number, end) = self.state.start()?;
        self.order(RunnerCommand::Run(StartedOperation {
            number,
            operation,
            tensor: tensor.shallow_clone(),
            ready,
        }));
        Ok(Handle(Some(end)))
    }

    fn prove(&self) -> Result<Proof, TorchError> {
        self.state.until_idle()?;
        Proof::sum(self, [self.name, self.n_proofs.fetch_add(1, Ordering::SeqCst)])
    }

    fn barrier(&self) -> Result<Handle, TorchError> {
        self.prove()?.check()?;
        Ok(Handle(None))
    }

    fn check_health(&self) -> Result<(), TorchError> {
        self.state.working()
    }

    fn abort(&self) {
        Self::abort_together(&[self]);
    }

    fn wait_released(&self, within: Duration) -> DeviceRelease {
        self.state.departed(within)
    }
}

impl Drop for Nccl {
    fn drop(&mut self) {
        if self.state.working().is_ok() {
            self.order(RunnerCommand::Close);
            self.state
                .until_left(self.timeouts.operation + self.timeouts.parting);
        }

        self.abort();
        // A stuck thread keeps what it needs, so the result does not matter here.
        let _ = self.wait_released(self.timeouts.parting);
    }
}

// Ends groups on a thread of its own, and frees what their runners leave.
//
// The abort waits only for a call of NCCL that is under way. It does not wait for the runner: a call of CUDA can block
// behind the very kernel that the abort ends.
//
// `ncclCommAbort` may hang, and so may a call of NCCL. The aborting caller continues and waits with a
// timeout (`Nccl::wait_released`). If the abort hangs, only the end of the process frees the device.

/// Requires that this is the first abort of the groups, and that their runners have the command to leave.
fn begin_abort(groups: Vec<Arc<GroupState>>) {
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

// The id by which the devices of a group find each other. The first device of a generation creates it.

const N_BYTES: usize = 128;

/// NCCL's opaque id of one group. Its text form has 256 hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(transparent)]
pub struct UniqueId([u8; N_BYTES]);

impl UniqueId {
    const BLANK: Self = Self([0; N_BYTES]);

    /// Returns a number that is equal for equal ids in every build.
    fn hash(self) -> u64 {
        RandomStream::new("group", &self.0.map(u64::from)).bits()
    }
}

impl fmt::Display for UniqueId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
    }
}

impl FromStr for UniqueId {
    type Err = NcclError;

    fn from_str(text: &str) -> Result<Self, NcclError> {
        let is_hex = text.bytes().all(|digit| digit.is_ascii_hexdigit());
        if text.len() != 2 * N_BYTES || !is_hex {
            return Err(NcclError::NoUniqueId {
                n_characters: text.chars().count(),
            });
        }

        let byte = |i| u8::from_str_radix(&text[2 * i..][..2], 16).expect("two digits are a byte");
        Ok(Self(std::array::from_fn(byte)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_id_comes_back_from_its_text() {
        let id = UniqueId(std::array::from_fn(|i| (7 * i % 256) as u8));
        let text = id.to_string();
        assert_eq!(text.len(), 256);
        assert!(text.starts_with("00070e15"), "{text}");
        assert_eq!(text.parse::<UniqueId>().unwrap(), id);
        assert_eq!(text.to_uppercase().parse::<UniqueId>().unwrap(), id);
        for bad in [
            "",
            "127.0.0.1:4711",
            &text[1..],
            &text.replace('0', "g"),
            &"ä".repeat(128),
        ] {
            let error = bad.parse::<UniqueId>().unwrap_err().to_string();
            assert!(error.contains("256 hexadecimal digits"), "{error}");
        }
    }
}

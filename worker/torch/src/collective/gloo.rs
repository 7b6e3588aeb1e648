//! Collectives of CPU devices over TCP, built from the messages of libtorch's c10d and Gloo.
//!
//! c10d's own collectives are not used, because nothing ends them while a peer is silent. Even after a loss,
//! Gloo wakes only messages that have not begun, so a large all-reduce may wait for its timeout; shutdown(2)
//! on the sockets does not help. A single message, however, can be aborted at any time. [`ring`] builds the
//! collectives from messages, and [`peers`] tracks and aborts the pending ones.
//!
//! ```text
//! connect ─► connected ─── a message fails ─► broken: every operation fails with the first failure's message
//!              │                                │
//!              └───────────── abort ────────────┴─► aborted: operations fail with `TorchError::Aborted`
//! ```
//! A broken or aborted device closes its connections. Its neighbours notice ([`peers::PeerWatch`]) and do so
//! too, until the whole group knows. `drop` waits for started operations; abort first if they may never end.

mod mesh;
mod peers;
mod rendezvous;
mod ring;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;
use std::time::Duration;

use tch::{Device, Kind, Tensor};

pub use rendezvous::{GlooEndpoint, RendezvousError, RendezvousStore};

use self::peers::{PeerWatch, Peers};
use super::{Collective, Handle, Operation, Proof, ReduceOp, spawn};
use crate::TorchError;

pub struct Gloo {
    peers: Arc<Peers>,
    // `None` only during the drop.
    queue: Option<Sender<RunnerCommand>>,
    runner: Option<JoinHandle<()>>,
}

enum RunnerCommand {
    /// Run an operation on a tensor, and send the result.
    Run(Operation, Tensor, Sender<Result<(), TorchError>>),
    /// The group was aborted: close the connections, even if no operation is running.
    Close,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GlooTimeouts {
    /// For connecting all devices.
    pub connecting: Duration,
    /// For each message of an operation. A last resort: a lost peer or an abort ends it much earlier.
    pub operation: Duration,
}

impl Gloo {
    /// Connects device `place.0` of `place.1` with the others, which reach it at `endpoint`.
    pub fn connect(
        store: RendezvousStore,
        endpoint: impl Into<GlooEndpoint>,
        place: (usize, usize),
        timeouts: GlooTimeouts,
    ) -> Result<Self, TorchError> {
        let peers = Arc::new(Peers::connect(store, endpoint.into(), place, timeouts)?);

        let mut neighbours = BTreeSet::from([ring::next(&peers), ring::previous(&peers)]);
        neighbours.remove(&peers.index);
        let watches = neighbours
            .into_iter()
            .map(|neighbour| PeerWatch::over(&peers, neighbour))
            .collect::<Result<_, _>>()?;

        let (queue, started) = channel();
        let of_runner = Arc::clone(&peers);
        let runner = spawn("collectives", move || run(&of_runner, watches, &started))?;

        Ok(Self {
            peers,
            queue: Some(queue),
            runner: Some(runner),
        })
    }

    fn order(&self, command: RunnerCommand) {
        let queue = self.queue.as_ref().expect("the queue is open until the drop");
        // Fails only if the runner panicked. Then `Handle::wait` reports the panic.
        let _ = queue.send(command);
    }
}

impl Drop for Gloo {
    fn drop(&mut self) {
        self.queue = None;
        if let Some(runner) = self.runner.take() {
            // `Handle::wait` has already reported a panic of the runner.
            let _ = runner.join();
        }
    }
}

/// Runs operations in order until the group is dropped. Closes the connections after a failure or an abort,
/// so that the peers do not wait for this device.
fn run(peers: &Peers, mut watches: Vec<PeerWatch>, commands: &Receiver<RunnerCommand>) {
    for command in commands {
        if let RunnerCommand::Run(operation, tensor, ended) = command {
            let result = perform(peers, &operation, &tensor);
            drop(tensor);
            // Fails if the handle was dropped.
            let _ = ended.send(result);
        }

        if peers.working().is_err() {
            watches.clear();
            peers.close();
        }
    }
}

fn perform(peers: &Peers, operation: &Operation, tensor: &Tensor) -> Result<(), TorchError> {
    peers.working()?;
    tch::no_grad(|| match *operation {
        Operation::AllReduce(op) => ring::all_reduce(peers, tensor, op),
        Operation::Broadcast { root } => ring::broadcast(peers, tensor, root),
    })
    .map_err(|error| peers.broken_by(error))
}

impl Collective for Gloo {
    fn size(&self) -> usize {
        self.peers.size
    }

    fn index(&self) -> usize {
        self.peers.index
    }

    fn tensor_device(&self) -> Option<Device> {
        Some(Device::Cpu)
    }

    fn start(&self, operation: Operation, tensor: &Tensor) -> Result<Handle, TorchError> {
        self.peers.working()?;
        let (ended, end) = channel();
        self.order(RunnerCommand::Run(operation, tensor.shallow_clone(), ended));
        Ok(Handle(Some(end)))
    }

    fn prove(&self) -> Result<Proof, TorchError> {
        Ok(Proof::needless())
    }

    fn barrier(&self) -> Result<Handle, TorchError> {
        let nothing = Tensor::zeros([self.peers.size as i64], (Kind::Uint8, Device::Cpu));
        self.start(Operation::AllReduce(ReduceOp::Max), &nothing)
    }

    fn check_health(&self) -> Result<(), TorchError> {
        self.peers.working()
    }

    fn abort(&self) {
        self.peers.abort();
        self.order(RunnerCommand::Close);
    }
}

fn milliseconds(timeout: Duration) -> u64 {
    u64::try_from(timeout.as_millis()).unwrap_or(u64::MAX)
}

#[cfg(test)]
mod tests;

//! Messages to and from the other devices of a group, and a way to abort all pending ones.
//!
//! Gloo reports a lost connection only to messages that have not begun. Each device therefore waits for a
//! message that its neighbour never sends ([`PeerWatch`]). If that wait fails, the neighbour is lost, and the
//! waits for its other messages end. A message that is complete by then still counts, because a peer may
//! leave once it has all it needs.

use std::collections::BTreeSet;
use std::ptr;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use super::{GlooEndpoint, GlooTimeouts, RendezvousStore, mesh, milliseconds};
use crate::TorchError;
use crate::collective::{int, spawn};
use crate::shim::{self, RawGroup, RawWork, checked};

const AT_ONCE: Duration = Duration::from_millis(1);
/// Ten years. `Duration::MAX` would overflow the 63-bit nanoseconds of C++.
const FOR_EVER: Duration = Duration::from_secs(10 * 365 * 24 * 3600);

/// Messages between two devices are matched in order, among those with the same tag.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tag(i32);

pub(super) struct Peers {
    // `None` after `close`.
    group: Mutex<Option<ProcessGroup>>,
    /// Timeout of a message.
    last_line: Duration,
    pub(super) index: usize,
    pub(super) size: usize,
    /// The abort, or else the first failure.
    failure: Mutex<Option<TorchError>>,
    pending: Mutex<PendingMessages>,
}

#[derive(Default)]
struct PendingMessages {
    under_way: Vec<Arc<Message>>,
    lost: BTreeSet<usize>,
}

impl Tag {
    const OF_WATCHES: Self = Self(0);

    pub(super) fn of_lane(lane: usize) -> Self {
        Self(1 + int(lane))
    }
}

impl Peers {
    pub(super) fn connect(
        store: RendezvousStore,
        endpoint: GlooEndpoint,
        (index, size): (usize, usize),
        timeouts: GlooTimeouts,
    ) -> Result<Self, TorchError> {
        let group = mesh::connect(store, endpoint, (index, size), timeouts.connecting)?;

        Ok(Self {
            group: Mutex::new(Some(ProcessGroup(group))),
            last_line: timeouts.operation,
            index,
            size,
            failure: Mutex::default(),
            pending: Mutex::default(),
        })
    }

    /// Starts to send a contiguous tensor, which must not change until it is sent.
    pub(super) fn send(&self, tensor: &Tensor, to: usize, tag: Tag) -> Result<Arc<Message>, TorchError> {
        let mut kept = tensor.shallow_clone();
        let mut work = ptr::null_mut();
        let group = self.group.lock();
        let group = group.as_ref().ok_or_else(|| lost(to))?;

        // SAFETY: group and tensor are live, and the work holds its own reference to the tensor.
        checked(unsafe { shim::m2t_gloo_send(group.0, kept.as_mut_ptr(), int(to), tag.0, &raw mut work) })?;
        Ok(Arc::new(Message { work, peer: to }))
    }

    /// Starts to receive into a contiguous tensor of the sender's shape and kind.
    pub(super) fn receive(&self, into: &Tensor, from: usize, tag: Tag) -> Result<Arc<Message>, TorchError> {
        let mut kept = into.shallow_clone();
        let mut work = ptr::null_mut();
        let group = self.group.lock();
        let group = group.as_ref().ok_or_else(|| lost(from))?;

        // SAFETY: group and tensor are live, and the work holds its own reference to the tensor.
        checked(unsafe {
            shim::m2t_gloo_receive(group.0, kept.as_mut_ptr(), int(from), tag.0, &raw mut work)
        })?;
        Ok(Arc::new(Message { work, peer: from }))
    }

    /// Waits until the message is transferred, its peer is lost, or the group is aborted.
    pub(super) fn wait(&self, message: &Arc<Message>) -> Result<(), TorchError> {
        let is_lost = {
            // An abort or a loss either finds the message in the list or came earlier and is seen here.
            let mut pending = self.pending.lock();
            self.working()?;
            pending.under_way.push(Arc::clone(message));
            pending.lost.contains(&message.peer)
        };

        let done = if is_lost {
            Ok(false)
        } else {
            message.wait(self.last_line)
        };
        let result = match done {
            // The wait was aborted, but the message may be complete. A lost peer sends nothing more.
            Ok(false) if self.working().is_ok() => message.wait(AT_ONCE).map_err(|_| lost(message.peer)),
            done => done,
        };

        self.pending
            .lock()
            .under_way
            .retain(|other| !Arc::ptr_eq(other, message));

        match result {
            Ok(true) => Ok(()),
            Ok(false) => self.working().and(Err(lost(message.peer))),
            Err(error) => Err(error),
        }
    }

    /// Ends all current and future waits.
    pub(super) fn abort(&self) {
        *self.failure.lock() = Some(TorchError::Aborted);
        self.end_waits();
    }

    fn end_waits(&self) {
        for message in &self.pending.lock().under_way {
            message.abort();
        }
    }

    /// Ends all current and future waits for messages of this peer.
    fn peer_lost(&self, peer: usize) {
        let mut pending = self.pending.lock();
        pending.lost.insert(peer);
        for message in pending.under_way.iter().filter(|message| message.peer == peer) {
            message.abort();
        }
    }

    /// Returns an error if operations can no longer succeed.
    pub(super) fn working(&self) -> Result<(), TorchError> {
        self.failure.lock().clone().map_or(Ok(()), Err)
    }

    /// Marks the group as broken, because the devices no longer agree on what is pending. Returns the error
    /// to report: in an aborted group [`TorchError::Aborted`], since libtorch's message would blame a peer.
    pub(super) fn broken_by(&self, error: TorchError) -> TorchError {
        let first = self.failure.lock().get_or_insert(error).clone();
        self.end_waits();
        first
    }

    /// Closes the connections, which the peers notice. Messages and watches keep them open: drop those first.
    pub(super) fn close(&self) {
        self.group.lock().take();
    }
}

struct ProcessGroup(*mut RawGroup);

// SAFETY: `ProcessGroupGloo` and its connections lock their own state and are not tied to a thread.
unsafe impl Send for ProcessGroup {}

impl Drop for ProcessGroup {
    fn drop(&mut self) {
        // SAFETY: the pointer came from the shim, and only this call frees it.
        unsafe { shim::m2t_gloo_free(self.0) }
    }
}

/// A message that was started, as c10d's `Work`. It keeps the group's connections open while it lives. It may be
/// dropped early, because Gloo checks that the buffer still exists.
pub(super) struct Message {
    /// Comes from the shim, and belongs to this value.
    work: *mut RawWork,
    peer: usize,
}

// SAFETY: c10d's `Work` is not tied to a thread.
unsafe impl Send for Message {}
// SAFETY: one thread may wait for a `Work` while another aborts it, because its buffer has a lock.
unsafe impl Sync for Message {}

impl Message {
    /// Waits until the message is transferred. Returns `false` if the wait was aborted.
    fn wait(&self, timeout: Duration) -> Result<bool, TorchError> {
        let mut done = 0;
        // SAFETY: `self` owns the work, and `done` is a live local.
        checked(unsafe { shim::m2t_work_wait(self.work, milliseconds(timeout), &raw mut done) })?;
        Ok(done != 0)
    }

    /// Ends the current or the next wait for this message.
    fn abort(&self) {
        // SAFETY: `self` owns the work, and its buffer has a lock, so an abort is allowed at any time. If the
        // lock fails, the wait ends at its timeout.
        let _ = checked(unsafe { shim::m2t_work_abort(self.work) });
    }
}

impl Drop for Message {
    fn drop(&mut self) {
        // SAFETY: the work came from the shim, and this is its last use.
        unsafe { shim::m2t_work_free(self.work) }
    }
}

/// Detects, on its own thread, that the connection to a peer ended.
pub(super) struct PeerWatch {
    never_sent: Arc<Message>,
    watcher: Option<JoinHandle<()>>,
}

impl PeerWatch {
    pub(super) fn over(peers: &Arc<Peers>, peer: usize) -> Result<Self, TorchError> {
        let byte = Tensor::zeros([1], (Kind::Uint8, Device::Cpu));
        let never_sent = peers.receive(&byte, peer, Tag::OF_WATCHES)?;

        let peers = Arc::clone(peers);
        let message = Arc::clone(&never_sent);
        let body = move || {
            if message.wait(FOR_EVER).is_err() {
                peers.peer_lost(peer);
            }
        };
        let watcher = Some(spawn("peer-watch", body)?);
        Ok(Self { never_sent, watcher })
    }
}

impl Drop for PeerWatch {
    fn drop(&mut self) {
        self.never_sent.abort();
        if let Some(watcher) = self.watcher.take() {
            let _ = watcher.join();
        }
    }
}

fn lost(peer: usize) -> TorchError {
    TorchError::Libtorch(format!("lost the connection to device {peer} of the group"))
}

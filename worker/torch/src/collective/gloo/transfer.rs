//! Moves a tensor along a [`Route`], as a pipeline of pieces.
//!
//! In round `r`, a stop of stage `s` handles piece `r − s·DEPTH` of its part. All stages therefore work at once, and few
//! messages wait in a connection, so that a small operation soon gets past a large one.
//!
//! Gloo sends a message only after its receiver has announced a buffer, and that notice queues behind the receiver's own
//! data. Receives are therefore posted well ahead, or two devices would use their link in one direction at a time.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use tch::Tensor;

use super::peers::{Message, Peers, Tag};
use super::route::{Arrival, Route, Stop};
use crate::TorchError;
use crate::collective::ReduceOp;

pub(super) const BYTES_PER_MESSAGE: usize = 1 << 19;
/// Pieces that are under way between two stages.
const DEPTH: usize = 4;
/// Rounds by which receives are posted ahead.
const LEAD: usize = 2 * DEPTH;

/// One device's part in an operation.
pub(super) struct Transfer {
    pub(super) route: Route,
    /// Serves the stops that combine.
    pub(super) op: ReduceOp,
    pub(super) tensor: Tensor,
}

/// A stop's work on one piece.
struct Task<'a> {
    round: usize,
    stop: &'a Stop,
    elements: Range<usize>,
}

/// A posted receive, and the memory that it fills.
struct Awaited {
    message: Arc<Message>,
    buffer: Tensor,
}

impl Transfer {
    pub(super) fn run(&self, peers: &Peers, tag: Tag) -> Result<(), TorchError> {
        let tasks = self.tasks();
        let mut to_post = tasks.iter().peekable();
        let mut awaited = VecDeque::new();
        // By the first element of their piece.
        let mut sent: BTreeMap<usize, Vec<Arc<Message>>> = BTreeMap::new();

        for task in &tasks {
            while let Some(later) = to_post.next_if(|later| later.round <= task.round + LEAD) {
                awaited.extend(self.post(later, peers, tag)?);
            }

            let mut piece = self.piece(task)?;
            let of_piece = sent.entry(task.elements.start).or_default();
            if let Some(arrival) = task.stop.from {
                let Awaited { message, buffer } = awaited.pop_front().expect("its receive was posted");
                peers.wait(&message)?;
                if let Arrival::Combine(_) = arrival {
                    // The piece must not change while it is being sent.
                    of_piece.drain(..).try_for_each(|message| peers.wait(&message))?;
                    self.combine(&mut piece, &buffer)?;
                }
            }

            for &peer in &task.stop.to {
                of_piece.push(peers.send(&piece, peer, tag)?);
            }
        }
        sent.values()
            .flatten()
            .try_for_each(|message| peers.wait(message))
    }

    /// Two devices get their common messages in one order, which is how Gloo matches them.
    fn tasks(&self) -> Vec<Task<'_>> {
        let n_elements = self.tensor.numel();
        let per_part = n_elements.div_ceil(self.route.n_parts);
        let per_message = BYTES_PER_MESSAGE / self.tensor.kind().elt_size_in_bytes();

        let mut tasks = Vec::new();
        for stop in &self.route.stops {
            let end = n_elements.min((stop.part + 1) * per_part);
            for (number, start) in (stop.part * per_part..end).step_by(per_message).enumerate() {
                tasks.push(Task {
                    round: number + stop.stage * DEPTH,
                    stop,
                    elements: start..end.min(start + per_message),
                });
            }
        }
        tasks.sort_by_key(|task| (task.round, task.stop.stage, task.stop.part));
        tasks
    }

    /// A result may land in the tensor itself, because it cannot arrive before this device's values have left.
    fn post(&self, task: &Task<'_>, peers: &Peers, tag: Tag) -> Result<Option<Awaited>, TorchError> {
        let Some(arrival) = task.stop.from else {
            return Ok(None);
        };

        let buffer = match arrival {
            Arrival::Combine(_) => self.piece(task)?.f_empty_like()?,
            Arrival::Replace(_) => self.piece(task)?,
        };
        let message = peers.receive(&buffer, arrival.peer(), tag)?;
        Ok(Some(Awaited { message, buffer }))
    }

    fn piece(&self, task: &Task<'_>) -> Result<Tensor, TorchError> {
        let flat = self.tensor.f_view([-1])?;
        Ok(flat.f_narrow(0, task.elements.start as i64, task.elements.len() as i64)?)
    }

    fn combine(&self, own: &mut Tensor, arrived: &Tensor) -> Result<(), TorchError> {
        match self.op {
            ReduceOp::Sum => drop(own.f_add_(arrived)?),
            ReduceOp::Max => own.f_copy_(&own.f_maximum(arrived)?)?,
        }
        Ok(())
    }
}

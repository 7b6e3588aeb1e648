//! All-reduce and broadcast, built from messages between neighbours.
//!
//! The all-reduce is a ring. The tensor is cut into one part per device. In the first round each part travels
//! around the ring and is combined with every device's values; in the second round the finished parts travel
//! around. Each device sends and receives at most twice the tensor. Each part is combined in one order, so
//! all devices get equal bits. The broadcast is a binomial tree.

use std::collections::VecDeque;
use std::sync::Arc;

use itertools::Itertools;
use tch::Tensor;

use super::peers::{Message, Peers};
use crate::TorchError;
use crate::collective::ReduceOp;

/// Elements per message of an all-reduce.
const MESSAGE: i64 = 1 << 18;
/// Messages that are received ahead of the one being combined.
const WINDOW: usize = 4;

pub(super) fn all_reduce(peers: &Peers, tensor: &Tensor, op: ReduceOp) -> Result<(), TorchError> {
    let index = peers.index;
    let size = peers.size;
    if size == 1 {
        return Ok(());
    }

    let flat = tensor.f_view([-1])?;
    let part = |i: usize| pieces(&flat, size, i % size);
    let send = |piece: &Tensor| peers.send(piece, next(peers));
    let receive = |piece: &Tensor| peers.receive(piece, previous(peers));
    let longest = part(0)?;
    let landings = longest.iter().take(WINDOW).map(|_| longest[0].f_empty_like());
    let landings: Vec<_> = landings.try_collect()?;

    // After the first round, each device has one finished part.
    for step in 0..size - 1 {
        let sent: Vec<_> = part(index + size - step)?.iter().map(send).try_collect()?;
        combine_arriving(peers, part(index + 2 * size - step - 1)?, &landings, op)?;
        wait_for_all(peers, &sent)?;
    }

    // After the second round, each device has all of them.
    for step in 0..size - 1 {
        let sent: Vec<_> = part(index + size + 1 - step)?.iter().map(send).try_collect()?;
        let arriving: Vec<_> = part(index + size - step)?.iter().map(receive).try_collect()?;
        wait_for_all(peers, &arriving)?;
        wait_for_all(peers, &sent)?;
    }
    Ok(())
}

pub(super) fn broadcast(peers: &Peers, tensor: &Tensor, root: usize) -> Result<(), TorchError> {
    let size = peers.size;
    if tensor.numel() == 0 {
        return Ok(());
    }

    // Numbered from the root, a device receives from the one whose number lacks its highest bit, and sends to
    // those whose number has one more, higher bit.
    let place = (peers.index + size - root) % size;
    let device = |place: usize| (place + root) % size;
    let mut bit = (place + 1).next_power_of_two();
    if place > 0 {
        peers.wait(&peers.receive(tensor, device(place - bit / 2))?)?;
    }

    let mut sent = Vec::new();
    while place + bit < size {
        sent.push(peers.send(tensor, device(place + bit))?);
        bit <<= 1;
    }
    wait_for_all(peers, &sent)
}

pub(super) fn next(peers: &Peers) -> usize {
    (peers.index + 1) % peers.size
}

pub(super) fn previous(peers: &Peers) -> usize {
    (peers.index + peers.size - 1) % peers.size
}

/// Combines a part with the previous device's values. The next messages arrive meanwhile.
fn combine_arriving(
    peers: &Peers,
    pieces: Vec<Tensor>,
    landings: &[Tensor],
    op: ReduceOp,
) -> Result<(), TorchError> {
    // No more pieces than landings are under way, and they end in order, so a landing is free when its turn comes.
    let mut to_come = pieces.into_iter().zip(landings.iter().cycle());
    let mut arriving = VecDeque::new();
    loop {
        for (own, landing) in to_come.by_ref().take(landings.len() - arriving.len()) {
            let landing = landing.f_narrow(0, 0, own.numel() as i64)?;
            arriving.push_back((peers.receive(&landing, previous(peers))?, landing, own));
        }

        let Some((message, arrived, mut own)) = arriving.pop_front() else {
            return Ok(());
        };
        peers.wait(&message)?;
        match op {
            ReduceOp::Sum => drop(own.f_add_(&arrived)?),
            ReduceOp::Max => own.f_copy_(&own.f_maximum(&arrived)?)?,
        }
    }
}

fn wait_for_all(peers: &Peers, messages: &[Arc<Message>]) -> Result<(), TorchError> {
    messages.iter().try_for_each(|message| peers.wait(message))
}

/// Returns part `i` of `n_parts`, with a view for each message. No part is longer than the first.
fn pieces(flat: &Tensor, n_parts: usize, i: usize) -> Result<Vec<Tensor>, TorchError> {
    let length = flat.numel().div_ceil(n_parts);
    let [start, end] = [i, i + 1].map(|i| (i * length).min(flat.numel()) as i64);
    let piece = |from| Ok(flat.f_narrow(0, from, MESSAGE.min(end - from))?);
    (start..end).step_by(MESSAGE as usize).map(piece).collect()
}

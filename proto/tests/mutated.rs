//! Fuzz test: mutated messages of package `m2t.v1` must not cause a panic or use much memory.
//! `common/tests/mutated.rs` explains how it works.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]
#![expect(clippy::print_stdout, reason = "a test prints what it measured")]

#[path = "../../common/tests/mutated/hold.rs"]
mod hold;
#[path = "../../common/tests/mutated/messages.rs"]
mod messages;
#[path = "../../common/tests/mutated/mutator.rs"]
mod mutator;

use hold::read_all;
use m2t_common::protocol::machine::{FromMachine, ToMachine};
use m2t_common::protocol::status::Status;
use m2t_proto::wire;
use mutator::{Whole, how_many};
use peak_alloc::PeakAlloc;
use prost::Message;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Most memory for reading one mutant, in bytes.
const MOST: usize = 16 << 20;

fn wholes() -> Vec<Whole> {
    let status: Status = serde_json::from_str(include_str!("../../docs/status.json")).unwrap();
    let mut wholes = Vec::new();
    for message in messages::from_machine("a") {
        let name = format!("from a daemon: {message:.40?}");
        wholes.push((name, wire::FromMachine::from(message).encode_to_vec()));
    }
    for message in messages::to_machine() {
        let name = "to a daemon".to_owned();
        wholes.push((name, wire::ToMachine::from(message).encode_to_vec()));
    }
    let status = wire::RunStatus::from(status).encode_to_vec();
    wholes.push(("a status".to_owned(), status));
    wholes
}

/// Reads a mutant as every message that programs receive, and converts valid ones to the wire and back.
/// Returns whether it was valid as one of them.
fn read(bytes: &[u8]) -> bool {
    let from = wire::FromMachine::decode(bytes)
        .ok()
        .and_then(|wire| FromMachine::try_from(wire).ok());
    let to = wire::ToMachine::decode(bytes)
        .ok()
        .and_then(|wire| ToMachine::try_from(wire).ok());
    let status = wire::RunStatus::decode(bytes)
        .ok()
        .and_then(|wire| Status::try_from(wire).ok());
    let is_something = from.is_some() || to.is_some() || status.is_some();
    if let Some(from) = from {
        FromMachine::try_from(wire::FromMachine::from(from)).unwrap();
    }
    if let Some(to) = to {
        ToMachine::try_from(wire::ToMachine::from(to)).unwrap();
    }
    if let Some(status) = status {
        Status::try_from(wire::RunStatus::from(status)).unwrap();
    }
    let _ = (
        wire::DrainRequest::decode(bytes),
        wire::ReadmitRequest::decode(bytes),
        wire::DismissRequest::decode(bytes),
        wire::SetDeadlineRequest::decode(bytes),
        wire::RemoveDeadlineRequest::decode(bytes),
    );
    is_something
}

#[test]
fn mutants_are_taken_in_or_refused_in_bounded_memory() {
    let n = how_many(10_000);
    let wholes = wholes();
    for (name, bytes) in &wholes {
        assert!(read(bytes), "{name}");
    }
    read_all(&MEMORY, MOST, (&wholes, n), read);
}

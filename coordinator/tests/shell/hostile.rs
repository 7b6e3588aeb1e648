//! Sends mutated messages to the core, and mutated calls over real sockets to a coordinator in this process.
//! It must not panic, its memory must stay bounded, and it must still serve valid clients.
//!
//! `M2T_MUTANTS` sets the number of mutants. A failure names the mutant's number, which reproduces it.

#![expect(clippy::print_stdout, reason = "a test prints what it measured")]

mod calls;
mod core;
#[expect(dead_code, reason = "the tests of the messages use all of it")]
#[path = "../../../common/tests/mutated/messages.rs"]
mod messages;

use std::sync::Mutex;

use m2t_common::protocol::machine::FromMachine;
use m2t_proto::wire;
use peak_alloc::PeakAlloc;
use prost::Message;

use crate::mutator::Whole;

#[global_allocator]
static MEMORY: PeakAlloc = PeakAlloc;

/// Lets one of these tests run at a time, because the allocator measures the memory of the whole process.
static TURN: Mutex<()> = Mutex::new(());

fn encoded(message: FromMachine) -> Whole {
    let name = format!("{message:.40?}");
    (name, wire::FromMachine::from(message).encode_to_vec())
}

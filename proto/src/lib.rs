//! Wire types of package `m2t.v1`, and their conversions to and from m2t-common.
//!
//! [`wire`] is generated from `proto/m2t/v1/*.proto`. Inside the programs, all code uses m2t-common. Messages
//! are converted where they enter or leave a gRPC service. Conversions to the wire (`From`) cannot fail.
//! Conversions from the wire (`TryFrom`) check every field, and [`WireError`] names the wrong one.

mod convert;
mod error;
mod pieces;
pub mod placements;

pub use error::WireError;
pub use pieces::{TRANSFER_FRAME_BYTES, TRANSFER_WINDOW_BYTES};

/// Generated messages, clients and servers.
#[allow(
    unreachable_pub,
    clippy::all,
    clippy::too_many_lines,
    reason = "generated; the .proto files hold the comments"
)]
pub mod wire {
    tonic::include_proto!("m2t.v1");
}

/// The encoded descriptors of all `m2t.v1` files, for gRPC reflection.
pub const FILE_DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/m2t.v1.bin"));

//! Wire types of package `m2t.v1`, and their conversions to and from m2t-common.
//!
//! [`wire`] is generated from `proto/m2t/v1/*.proto`. Inside the programs, all code uses m2t-common. Messages
//! are converted where they enter or leave a gRPC service. Conversions to the wire (`From`) cannot fail.
//! Conversions from the wire (`TryFrom`) check every field, and [`WireError`] names the wrong one.

mod convert;
pub mod placements;

use std::fmt::Display;

use m2t_common::Generation;
use m2t_common::protocol::manifest::Manifest;
use prost::bytes::Bytes;

use crate::wire::checkpoint_piece::Piece;
use crate::wire::{CheckpointHead, CheckpointPiece};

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

// Errors in messages received over the wire.

/// A message that cannot be converted. The field is written `Message.field`.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum WireError {
    #[error("field {field} of the message is missing; the sender speaks another protocol")]
    Missing { field: &'static str },
    #[error("field {field} of the message is not valid: {problem}")]
    Invalid { field: &'static str, problem: String },
}

impl From<WireError> for tonic::Status {
    fn from(error: WireError) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

pub(crate) fn required<T>(value: Option<T>, field: &'static str) -> Result<T, WireError> {
    value.ok_or(WireError::Missing { field })
}

pub(crate) fn invalid(field: &'static str, problem: impl Display) -> WireError {
    let problem = problem.to_string();
    WireError::Invalid { field, problem }
}

// The messages in which a checkpoint travels.

/// HTTP/2 window of a transfer. It fills a link of 1 Gbit/s with a round trip of 60 ms.
pub const TRANSFER_WINDOW_BYTES: u32 = 8 << 20;
/// Largest HTTP/2 frame of a transfer.
pub const TRANSFER_FRAME_BYTES: u32 = 1 << 20;

impl CheckpointPiece {
    pub fn head(manifest: &Manifest, generation: Generation) -> Self {
        let head = CheckpointHead {
            manifest_json: serde_json::to_vec(manifest).expect("a manifest is plain data"),
            generation: generation.0,
        };
        let piece = Some(Piece::Head(head));
        Self { piece }
    }

    pub fn content(bytes: Vec<u8>) -> Self {
        let piece = Some(Piece::Content(bytes.into()));
        Self { piece }
    }

    pub fn into_head(self) -> Result<(Manifest, Generation), WireError> {
        let Some(Piece::Head(head)) = self.piece else {
            return Err(invalid("CheckpointPiece.head", "the first piece is no head"));
        };
        let manifest = Manifest::parse(&head.manifest_json);
        let manifest = manifest.map_err(|problem| invalid("CheckpointHead.manifest_json", problem))?;
        Ok((manifest, Generation(head.generation)))
    }

    pub fn into_content(self) -> Result<Bytes, WireError> {
        match self.piece {
            Some(Piece::Content(bytes)) if !bytes.is_empty() => Ok(bytes),
            _ => Err(invalid("CheckpointPiece.content", "a later piece has no content")),
        }
    }
}

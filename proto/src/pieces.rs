//! The messages in which a checkpoint travels.

use m2t_common::Generation;
use m2t_common::protocol::manifest::Manifest;
use prost::bytes::Bytes;

use crate::error::{WireError, invalid};
use crate::wire::checkpoint_piece::Piece;
use crate::wire::{CheckpointHead, CheckpointPiece};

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

//! The lists of a run's images, for machines that do not share the output folder.

use m2t_proto::wire::{CheckpointPiece, ListPiece};
use m2t_run_files::checkpoints::PIECE_BYTES;
use m2t_run_files::{data_lists, probe};
use tonic::{Response, Status, Streaming};

use super::{PieceStream, Transfers, put};

/// The inventory of 130 million files.
const MAX_OFFER_BYTES: usize = 1 << 30;

impl Transfers {
    pub(super) async fn share(
        &self,
        mut pieces: Streaming<ListPiece>,
    ) -> Result<Response<PieceStream>, Status> {
        let ListPiece { name, mut content } = pieces.message().await?.unwrap_or_default();
        if !data_lists::is_list(&name) {
            return Err(Status::invalid_argument(
                "ListPiece.name: name an inventory or a listing",
            ));
        }

        // A cancelled call ends like a complete one, so an empty piece marks the end of an offer.
        loop {
            let piece = pieces.message().await?;
            let piece = piece
                .ok_or_else(|| Status::invalid_argument("ListPiece.content: the last piece must be empty"))?;
            if piece.content.is_empty() {
                break;
            }
            content.extend_from_slice(&piece.content);
            if content.len() > MAX_OFFER_BYTES {
                return Err(Status::invalid_argument(
                    "ListPiece.content: the list is larger than 1 GiB",
                ));
            }
        }

        let output = self.output.clone();
        let text = self.probe.clone();
        self.stream(move |outgoing| {
            let offer = Some(&content[..]).filter(|content| !content.is_empty());
            let list = probe::require(&output, &text).and_then(|()| data_lists::share(&output, &name, offer));
            let list =
                list.map_err(|error| Status::data_loss(format!("cannot use {}: {error}", output.display())))?;

            for piece in list.unwrap_or_default().chunks(PIECE_BYTES) {
                put(CheckpointPiece::content(piece.to_vec()), outgoing)?;
            }
            Ok(())
        })
        .await
    }
}

//! The gRPC service by which checkpoints travel to and from machines that do not share the output folder.
//!
//! Files are read and written on blocking threads, behind short queues, so a transfer takes a few megabytes of memory
//! and never holds up the driver.

mod incoming;

use std::path::{Path, PathBuf};
use std::sync::{Arc, OnceLock};

use m2t_common::protocol::manifest::CheckpointName;
use m2t_common::{Generation, Recipe};
use m2t_proto::wire::fetch_request::Checkpoint;
use m2t_proto::wire::{self, CheckpointPiece, ListPiece};
use m2t_run_files::checkpoints::{CheckpointDamage, CheckpointFolder, PIECE_BYTES, Pieces, read_manifest};
use m2t_run_files::{data_lists, linear, probe};
use tokio::sync::{Semaphore, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status, Streaming};

use crate::driver_handle::DriverHandle;
use crate::service::Answer;
use incoming::Incoming;

/// Pieces between the network and the disk.
const QUEUED_PIECES: usize = 4;
/// Machines that fetch at one time. Others wait.
const MAX_FETCHES: usize = 32;
/// The inventory of 130 million files.
const MAX_OFFER_BYTES: usize = 1 << 30;

type PieceStream = ReceiverStream<Result<CheckpointPiece, Status>>;
type Outgoing = mpsc::Sender<Result<CheckpointPiece, Status>>;

pub(crate) struct Transfers {
    checkpoints: CheckpointFolder,
    output: PathBuf,
    probe: String,
    /// Set as soon as it is decided.
    pub(crate) recipe: Arc<OnceLock<Recipe>>,
    driver: DriverHandle,
    incoming: Incoming,
    fetches: Arc<Semaphore>,
}

/// What a machine asks for.
enum Wanted {
    Checkpoint(PathBuf),
    /// That of the linear evaluation with this output folder and recipe.
    Encoder(PathBuf, Box<Recipe>),
}

impl Transfers {
    pub(crate) fn new(output: &Path, probe: String, driver: DriverHandle) -> Self {
        Self {
            checkpoints: CheckpointFolder::of(output),
            output: output.to_owned(),
            probe,
            recipe: Arc::default(),
            driver,
            incoming: Incoming::default(),
            fetches: Arc::new(Semaphore::new(MAX_FETCHES)),
        }
    }

    fn recipe(&self) -> Result<&Recipe, Status> {
        let recipe = self.recipe.get();
        recipe.ok_or_else(|| Status::unavailable("the run has no recipe yet"))
    }

    /// Runs `send` on a thread of its own, once few enough machines fetch.
    async fn stream(
        &self,
        send: impl FnOnce(&Outgoing) -> Result<(), Status> + Send + 'static,
    ) -> Answer<PieceStream> {
        let place = Arc::clone(&self.fetches).acquire_owned().await;
        let place = place.expect("the semaphore is never closed");

        let (outgoing, pieces) = mpsc::channel(QUEUED_PIECES);
        // Not a blocking task of the runtime, which would wait for it at the end of the run.
        let sender = std::thread::Builder::new()
            .name("fetch".to_owned())
            .spawn(move || {
                if let Err(status) = send(&outgoing) {
                    // The machine may be gone.
                    let _ = outgoing.blocking_send(Err(status));
                }
                drop(place);
            });
        sender.map_err(|error| Status::unavailable(format!("cannot start a thread: {error}")))?;

        Ok(Response::new(ReceiverStream::new(pieces)))
    }

    fn wanted(&self, request: wire::FetchRequest) -> Result<Wanted, Status> {
        match request.checkpoint {
            Some(Checkpoint::Name(name)) if let Some(name) = CheckpointName::parse(&name) => {
                Ok(Wanted::Checkpoint(self.checkpoints.path(&name)))
            }
            Some(Checkpoint::Encoder(_)) if self.recipe()?.training.linear.is_some() => Ok(Wanted::Encoder(
                self.output.clone(),
                Box::new(self.recipe()?.clone()),
            )),
            _ => Err(Status::invalid_argument(
                "FetchRequest.checkpoint: name a checkpoint such as step-000000400, or the encoder of a linear evaluation",
            )),
        }
    }
}

#[tonic::async_trait]
impl wire::checkpoints_server::Checkpoints for Transfers {
    type FetchStream = PieceStream;
    type FetchTeacherStream = PieceStream;
    type ShareListStream = PieceStream;

    async fn deliver(&self, request: Request<Streaming<CheckpointPiece>>) -> Answer<wire::DeliverResponse> {
        let is_stored = self.receive(request.into_inner()).await?;
        Ok(Response::new(wire::DeliverResponse { is_stored }))
    }

    async fn fetch(&self, request: Request<wire::FetchRequest>) -> Answer<Self::FetchStream> {
        let wanted = self.wanted(request.into_inner())?;
        self.stream(move |outgoing| send(wanted, outgoing)).await
    }

    /// Shares the lists of a run's images, for machines that do not share the output folder.
    async fn share_list(&self, request: Request<Streaming<ListPiece>>) -> Answer<Self::ShareListStream> {
        let mut pieces = request.into_inner();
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

    async fn fetch_teacher(&self, _: Request<wire::FetchTeacherRequest>) -> Answer<Self::FetchTeacherStream> {
        let Some(file) = self.recipe()?.input_file() else {
            return Err(Status::invalid_argument(
                "the run has neither a teacher nor a loss in a file",
            ));
        };
        let file = self.output.join(file.name);
        self.stream(move |outgoing| send_teacher(&file, outgoing)).await
    }
}

/// The machine verifies the file.
fn send_teacher(file: &Path, outgoing: &Outgoing) -> Result<(), Status> {
    let pieces = Pieces::of_file(file).map_err(|error| {
        let shown = file.display();
        Status::data_loss(format!(
            "cannot read {shown}: {error}; start the coordinator again, which restores it"
        ))
    })?;
    send_content(pieces, file, outgoing)
}

/// Sends a checkpoint as it is. The machine verifies it.
fn send(wanted: Wanted, outgoing: &Outgoing) -> Result<(), Status> {
    let folder = match wanted {
        Wanted::Checkpoint(folder) => folder,
        Wanted::Encoder(output, recipe) => linear::encoder(&output, &recipe),
    };
    let shown = folder.display();
    let damaged =
        |damage: CheckpointDamage| Status::data_loss(format!("{shown} is not a valid checkpoint: {damage}"));
    let manifest = read_manifest(&folder).map_err(damaged)?;
    let pieces = Pieces::open(&folder, &manifest).map_err(damaged)?;

    put(CheckpointPiece::head(&manifest, Generation(0)), outgoing)?;
    send_content(pieces, &folder, outgoing)
}

fn send_content(pieces: Pieces, path: &Path, outgoing: &Outgoing) -> Result<(), Status> {
    for piece in pieces {
        let unreadable = |error| Status::unavailable(format!("cannot read {}: {error}", path.display()));
        put(CheckpointPiece::content(piece.map_err(unreadable)?), outgoing)?;
    }
    Ok(())
}

fn put(piece: CheckpointPiece, outgoing: &Outgoing) -> Result<(), Status> {
    let sent = outgoing.blocking_send(Ok(piece));
    sent.map_err(|_| Status::cancelled("the machine is gone"))
}

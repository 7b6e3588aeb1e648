//! The calls of the gRPC service `Checkpoints`. Files are read and written on blocking threads.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use m2t_common::protocol::manifest::{CheckpointName, Manifest};
use m2t_common::recipe::InputFile;
use m2t_common::{Generation, error_chain};
use m2t_coordinator_client::{Channel, CoordinatorEndpoint};
use m2t_proto::WireError;
use m2t_proto::wire::checkpoints_client::CheckpointsClient;
use m2t_proto::wire::fetch_request::Checkpoint;
use m2t_proto::wire::{CheckpointPiece, FetchRequest, FetchTeacherRequest, FrozenEncoder, ListPiece};
use m2t_run_files::checkpoints::{
    CheckpointDamage, CheckpointFolder, PIECE_BYTES, Pieces, VerifyDepth, read_manifest,
};
use tokio::sync::{Mutex, mpsc};
use tokio::task::spawn_blocking;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::Bytes;
use tonic::{Code, Status};

/// Pieces between the disk and the network.
const QUEUED_PIECES: usize = 4;
const NO_PANIC: &str = "reading and writing files do not panic";

pub(super) struct Calls {
    coordinator: CoordinatorEndpoint,
    /// Held while a fetch writes. One that was cancelled may still be removing its draft.
    writing: Arc<Mutex<()>>,
}

/// The bytes that a transfer has moved.
#[derive(Clone, Default)]
pub(super) struct Moved(Arc<AtomicU64>);

#[derive(Debug, thiserror::Error)]
pub(super) enum TransferError {
    #[error("{0}")]
    MayPass(String),
    #[error("{0}")]
    Final(String),
}

impl Calls {
    pub(super) fn new(coordinator: CoordinatorEndpoint) -> Self {
        let writing = Arc::default();
        Self { coordinator, writing }
    }

    /// Returns whether the coordinator has stored the checkpoint. If not, it does not need it.
    pub(super) async fn deliver(
        &self,
        checkpoint: &Path,
        generation: Generation,
        moved: &Moved,
    ) -> Result<bool, TransferError> {
        let mut client = self.connect().await?;

        let (to_network, pieces) = mpsc::channel(QUEUED_PIECES);
        let checkpoint = checkpoint.to_owned();
        let moved = moved.clone();
        let reading = spawn_blocking(move || {
            read(&checkpoint, generation, &to_network, &moved).map_err(|damage| {
                let shown = checkpoint.display();
                TransferError::Final(format!(
                    "{shown} is damaged ({damage}); name a safe folder with --spool"
                ))
            })
        });

        let answer = client.deliver(ReceiverStream::new(pieces)).await;
        if answer
            .as_ref()
            .is_err_and(|status| status.code() == Code::DataLoss)
        {
            // If the checkpoint ended early, this is why. Otherwise the reader ends with the connection.
            drop(client);
            reading.await.expect(NO_PANIC)?;
        }
        Ok(answer?.into_inner().is_stored)
    }

    /// Fetches a checkpoint of the run, or without a `name` the encoder. A whole copy in `checkpoints` is kept.
    pub(super) async fn fetch(
        &self,
        name: Option<&CheckpointName>,
        checkpoints: &CheckpointFolder,
        moved: &Moved,
    ) -> Result<CheckpointName, TransferError> {
        let checkpoint = Some(match name {
            Some(name) => Checkpoint::Name(name.to_string()),
            None => Checkpoint::Encoder(FrozenEncoder {}),
        });
        let mut client = self.connect().await?;
        let mut pieces = client.fetch(FetchRequest { checkpoint }).await?.into_inner();
        let (manifest, _) = pieces.message().await?.unwrap_or_default().into_head()?;
        let name = CheckpointName::new(manifest.step);

        let turn = Arc::clone(&self.writing).lock_owned().await;
        let (to_disk, of_network) = mpsc::channel(QUEUED_PIECES);
        let spool = checkpoints.clone();
        let writing = spawn_blocking(move || {
            let written = write(&spool, &manifest, of_network);
            drop(turn);
            written
        });

        while let Some(piece) = pieces.message().await? {
            let content = piece.into_content()?;
            moved.add(content.len());
            if to_disk.send(content).await.is_err() {
                break; // The spool has the checkpoint, or its disk has failed.
            }
        }

        // The writer ends when its channel closes.
        drop(to_disk);
        let written = writing.await.expect(NO_PANIC);
        written.map_err(|error| unwritten(checkpoints, &error))?;
        Ok(name)
    }

    /// Fetches a frozen teacher or a loss into the folder `spool`. A whole copy there is kept.
    pub(super) async fn fetch_input(
        &self,
        input: &InputFile,
        spool: &Path,
        moved: &Moved,
    ) -> Result<(), TransferError> {
        let folder = spool.to_owned();
        let wanted = input.clone();
        let is_whole = spawn_blocking(move || m2t_run_files::input_file::is_whole(&folder, &wanted));
        if is_whole.await.expect(NO_PANIC) {
            return Ok(());
        }

        let mut client = self.connect().await?;
        let mut pieces = client.fetch_teacher(FetchTeacherRequest {}).await?.into_inner();
        let unwritten = |error| unwritten(&CheckpointFolder::at(spool), &error);
        std::fs::create_dir_all(spool).map_err(unwritten)?;
        // These blocking writes are rare, and hold up only this machine's transfers.
        let mut file = File::create(spool.join(&input.name)).map_err(unwritten)?;

        while let Some(piece) = pieces.message().await? {
            let content = piece.into_content()?;
            moved.add(content.len());
            file.write_all(&content).map_err(unwritten)?;
        }

        if m2t_run_files::input_file::is_whole(spool, input) {
            return Ok(());
        }
        let problem = "the coordinator's copy is damaged; start the coordinator again, which restores it";
        Err(TransferError::Final(problem.to_owned()))
    }

    /// Returns the run's list of this name, which is the `offer` if it had none. Both are empty for no list.
    pub(super) async fn share_list(
        &self,
        name: &str,
        offer: &[u8],
        moved: &Moved,
    ) -> Result<Vec<u8>, TransferError> {
        let mut request = vec![ListPiece {
            name: name.to_owned(),
            content: Vec::new(),
        }];
        for content in offer.chunks(PIECE_BYTES) {
            request.push(ListPiece {
                name: String::new(),
                content: content.to_vec(),
            });
        }
        request.push(ListPiece::default());

        let sent = moved.clone();
        let request = request
            .into_iter()
            .inspect(move |piece| sent.add(piece.content.len()));
        let mut client = self.connect().await?;
        let mut pieces = client.share_list(tokio_stream::iter(request)).await?.into_inner();

        let mut list = Vec::new();
        while let Some(piece) = pieces.message().await? {
            let content = piece.into_content()?;
            moved.add(content.len());
            list.extend_from_slice(&content);
        }
        Ok(list)
    }

    async fn connect(&self) -> Result<CheckpointsClient<Channel>, TransferError> {
        match self.coordinator.connect_for_transfer().await {
            Ok(connection) => Ok(CheckpointsClient::new(connection.channel)),
            Err(error) => Err(TransferError::MayPass(error_chain(&error))),
        }
    }
}

impl TransferError {
    /// Puts `what` before the reason.
    pub(super) fn after(self, what: &str) -> Self {
        match self {
            Self::MayPass(reason) => Self::MayPass(format!("{what}: {reason}")),
            Self::Final(reason) => Self::Final(format!("{what}: {reason}")),
        }
    }
}

impl Moved {
    pub(super) fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    fn add(&self, n_bytes: usize) {
        self.0.fetch_add(n_bytes as u64, Ordering::Relaxed);
    }
}

impl From<Status> for TransferError {
    fn from(status: Status) -> Self {
        let said = status.message().to_owned();
        match status.code() {
            Code::InvalidArgument | Code::DataLoss => Self::Final(said),
            Code::Unavailable | Code::Unauthenticated | Code::PermissionDenied => Self::MayPass(said),
            _ => Self::MayPass("the connection to the coordinator was lost".to_owned()),
        }
    }
}

impl From<WireError> for TransferError {
    fn from(error: WireError) -> Self {
        Self::Final(format!("the coordinator's answer is invalid: {error}"))
    }
}

/// Reads a checkpoint until it ends, or the call does.
fn read(
    checkpoint: &Path,
    generation: Generation,
    to_network: &mpsc::Sender<CheckpointPiece>,
    moved: &Moved,
) -> Result<(), CheckpointDamage> {
    let manifest = read_manifest(checkpoint)?;
    let mut pieces = Pieces::open(checkpoint, &manifest)?;

    let mut next = CheckpointPiece::head(&manifest, generation);
    while to_network.blocking_send(next).is_ok()
        && let Some(piece) = pieces.next()
    {
        let piece = piece.map_err(|error| error.to_string())?;
        moved.add(piece.len());
        next = CheckpointPiece::content(piece);
    }
    Ok(())
}

fn write(
    spool: &CheckpointFolder,
    manifest: &Manifest,
    mut of_network: mpsc::Receiver<Bytes>,
) -> io::Result<()> {
    let name = CheckpointName::new(manifest.step);
    let own = spool.whole(&name, VerifyDepth::Bytes);
    if own.is_ok_and(|own| own.files == manifest.files && own.recipe_digest == manifest.recipe_digest) {
        return Ok(());
    }

    // If this fetch fails, no trainer may find another state under this name.
    spool.delete(&name)?;
    let draft = spool.draft("fetched")?;
    draft.receive(manifest, std::iter::from_fn(|| of_network.blocking_recv()))?;
    draft.commit(manifest)
}

fn unwritten(spool: &CheckpointFolder, error: &io::Error) -> TransferError {
    match error.kind() {
        ErrorKind::UnexpectedEof => TransferError::MayPass("it ended too early".to_owned()),
        ErrorKind::InvalidData => TransferError::Final(format!("the coordinator's copy is damaged: {error}")),
        _ => TransferError::Final(format!(
            "cannot write to {}: {error}; make room, or name another folder with --spool",
            spool.folder().display()
        )),
    }
}

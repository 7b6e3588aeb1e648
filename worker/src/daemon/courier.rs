//! Carries checkpoints between the spool and the coordinator. The supervisor decides which, and when to try again.
//!
//! Transfers have their own thread and their own connections, so that no heartbeat waits behind one.

mod calls;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use m2t_common::protocol::manifest::{CheckpointName, Manifest};
use m2t_common::recipe::InputFile;
use m2t_coordinator_client::CoordinatorEndpoint;
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_system::folder_of;
use tokio::runtime::{Builder, Handle};
use tokio::task::AbortHandle;

use super::Events;
use crate::supervisor::{Direction, Input, SpoolFolders, Transfer, TransferEvent};
use calls::{Calls, Moved, TransferError};

/// Interval between two reports of progress. It is well below every deadline.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// Time without progress after which a transfer is interrupted. It allows for the receiver's last fsync.
const STALL_TIMEOUT: Duration = Duration::from_secs(90);

#[derive(Clone)]
pub(super) struct Courier {
    runtime: Handle,
    calls: Arc<Calls>,
}

/// The running transfers, one in each direction.
pub(super) struct Transfers {
    pub(super) courier: Courier,
    events: Events,
    running: BTreeMap<Direction, AbortHandle>,
}

impl Transfers {
    /// Starts the thread, which lives as long as the process.
    pub(super) fn new(coordinator: CoordinatorEndpoint, events: Events) -> std::io::Result<Self> {
        let runtime = Builder::new_current_thread().enable_all().build()?;
        let courier = Courier {
            runtime: runtime.handle().clone(),
            calls: Arc::new(Calls::new(coordinator)),
        };

        let work = move || runtime.block_on(std::future::pending::<()>());
        std::thread::Builder::new()
            .name("transfers".to_owned())
            .spawn(work)?;

        let running = BTreeMap::new();
        Ok(Self {
            courier,
            events,
            running,
        })
    }

    pub(super) fn start(&mut self, direction: Direction, transfer: Transfer) {
        self.cancel(direction);

        let calls = Arc::clone(&self.courier.calls);
        let events = self.events.clone();
        let task = self.courier.runtime.spawn(async move {
            let report = |event| events.send(Input::Transfer(transfer.number, event));
            let progress = || report(TransferEvent::Progress);
            let carried = async {
                if direction == Direction::Fetch {
                    replenish(&calls, &transfer.spool, &progress).await?;
                }
                carry(&calls, direction, &transfer, &progress).await
            };
            report(match carried.await {
                Ok(true) => TransferEvent::Arrived,
                Ok(false) => TransferEvent::Unwanted,
                Err(TransferError::MayPass(reason)) => TransferEvent::Interrupted { reason },
                Err(TransferError::Final(reason)) => TransferEvent::Failed { reason },
            });
        });
        self.running.insert(direction, task.abort_handle());
    }

    pub(super) fn cancel(&mut self, direction: Direction) {
        if let Some(task) = self.running.remove(&direction) {
            task.abort();
        }
    }
}

impl Courier {
    /// Fetches the encoder of a linear evaluation into `folder`, and returns its path. Blocks.
    pub(super) fn fetch_encoder(&self, folder: &Path) -> anyhow::Result<PathBuf> {
        let checkpoints = CheckpointFolder::at(folder);
        let moved = Moved::default();
        let calls = Arc::clone(&self.calls);
        let task = self.runtime.spawn(async move {
            let fetched = watched(calls.fetch(None, &checkpoints, &moved), &moved, || {}).await;
            fetched.map(|name| checkpoints.path(&name))
        });

        let fetched = self.runtime.block_on(task)?;
        fetched.map_err(|error| anyhow::anyhow!("cannot fetch the encoder to evaluate: {error}"))
    }

    /// Has the coordinator call [`m2t_run_files::data_lists::share`]. Blocks, and outlasts a restart of the coordinator.
    pub(super) fn share_list(&self, name: &str, offer: Option<&[u8]>) -> anyhow::Result<Option<Vec<u8>>> {
        let name = name.to_owned();
        let offer = offer.unwrap_or_default().to_vec();
        let calls = Arc::clone(&self.calls);
        let task = self.runtime.spawn(async move {
            let share = async |moved: Moved| calls.share_list(&name, &offer, &moved).await;
            persistently(&share).await
        });

        let list = self.runtime.block_on(task)??;
        Ok(Some(list).filter(|list| !list.is_empty()))
    }

    /// Delivers a checkpoint that an earlier daemon left in the `spool`. Blocks. If it succeeds, the spool needs it no longer.
    pub(super) fn deliver_leftover(&self, spool: &Path, manifest: &Manifest) -> anyhow::Result<()> {
        // Imported weights came from a coordinator.
        let Some(generation) = manifest.origin.as_ref().map(|origin| origin.generation) else {
            return Ok(());
        };

        let name = CheckpointName::new(manifest.step);
        let checkpoint = CheckpointFolder::of(spool).path(&name);
        let calls = Arc::clone(&self.calls);
        let task = self.runtime.spawn(async move {
            let deliver = async |moved: Moved| calls.deliver(&checkpoint, generation, &moved).await;
            persistently(&deliver).await
        });

        match self.runtime.block_on(task)? {
            Ok(true) => {
                tracing::info!("sent checkpoint {name}, which an earlier worker had left in the spool");
            }
            Ok(false) => {}
            Err(TransferError::Final(reason)) => {
                tracing::error!("checkpoint {name} in the spool is lost: {reason}");
            }
            Err(TransferError::MayPass(reason)) => {
                anyhow::bail!("cannot send checkpoint {name} from the spool: {reason}")
            }
        }
        Ok(())
    }

    /// Fetches a frozen teacher or a loss into `folder`. Blocks.
    pub(super) fn fetch_input(&self, input: &InputFile, folder: &Path) -> anyhow::Result<()> {
        let name = &input.name;
        let input = input.clone();
        let folder = folder.to_owned();
        let calls = Arc::clone(&self.calls);
        let moved = Moved::default();
        let fetch = async move { watched(calls.fetch_input(&input, &folder, &moved), &moved, || {}).await };
        let fetched = self.runtime.block_on(self.runtime.spawn(fetch))?;
        fetched.map_err(|error| anyhow::anyhow!("cannot fetch {name}: {error}"))
    }
}

/// Replaces the frozen network of a spool, unless it is whole.
async fn replenish(calls: &Calls, spool: &SpoolFolders, progress: impl Fn()) -> Result<(), TransferError> {
    let moved = Moved::default();
    let call = async {
        if let Some(encoder) = &spool.encoder {
            calls
                .fetch(None, &CheckpointFolder::at(folder_of(encoder)), &moved)
                .await?;
        }
        match &spool.input {
            Some(input) => calls.fetch_input(input, &spool.output, &moved).await,
            None => Ok(()),
        }
    };

    let fetched = watched(call, &moved, progress).await;
    fetched.map_err(|error| error.after("cannot fetch the frozen network"))
}

/// Carries the checkpoint of a transfer. Returns whether it is wanted.
async fn carry(
    calls: &Calls,
    direction: Direction,
    transfer: &Transfer,
    progress: impl Fn(),
) -> Result<bool, TransferError> {
    let Some(name) = &transfer.name else {
        return Ok(true);
    };

    let checkpoints = CheckpointFolder::of(&transfer.spool.output);
    let moved = Moved::default();
    let began = Instant::now();
    let call = async {
        match direction {
            Direction::Deliver => {
                calls
                    .deliver(&checkpoints.path(name), transfer.generation, &moved)
                    .await
            }
            Direction::Fetch => calls.fetch(Some(name), &checkpoints, &moved).await.map(|_| true),
        }
    };

    let (verb, done) = match direction {
        Direction::Deliver => ("send", "sent"),
        Direction::Fetch => ("fetch", "fetched"),
    };
    let carried = watched(call, &moved, progress).await;
    if matches!(carried, Ok(true)) {
        let megabytes = moved.get() as f64 / 1e6;
        let seconds = began.elapsed().as_secs_f64();
        tracing::info!("{done} checkpoint {name}: {megabytes:.1} MB in {seconds:.3} s");
    }
    carried.map_err(|error| error.after(&format!("cannot {verb} checkpoint {name}")))
}

/// Repeats `call` for a while after failures that may pass.
async fn persistently<T, F>(call: impl Fn(Moved) -> F) -> Result<T, TransferError>
where
    F: Future<Output = Result<T, TransferError>>,
{
    let began = Instant::now();
    loop {
        let moved = Moved::default();
        match watched(call(moved.clone()), &moved, || {}).await {
            Err(TransferError::MayPass(_)) if began.elapsed() < STALL_TIMEOUT => {
                tokio::time::sleep(PROGRESS_INTERVAL).await;
            }
            result => return result,
        }
    }
}

/// Runs `call`. Calls `progress` at intervals in which bytes moved, and gives up if none have for long.
async fn watched<T>(
    call: impl Future<Output = Result<T, TransferError>>,
    moved: &Moved,
    progress: impl Fn(),
) -> Result<T, TransferError> {
    let watch = async {
        let mut before = 0;
        let mut since = Instant::now();
        while since.elapsed() < STALL_TIMEOUT {
            tokio::time::sleep(PROGRESS_INTERVAL).await;
            if moved.get() > before {
                before = moved.get();
                since = Instant::now();
                progress();
            }
        }
    };

    tokio::select! {
        result = call => result,
        () = watch => Err(TransferError::MayPass(format!("nothing has moved for {} s", STALL_TIMEOUT.as_secs()))),
    }
}

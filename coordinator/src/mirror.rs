//! `--mirror`: a copy of the run in a bucket, from which a coordinator with an empty disk continues.
//!
//! ```text
//!  disk writer ──► feed: the journal, as far as the files agree with it
//!                    │
//!                 uploader (a thread) ──► records/HASH, checkpoints/step-N/ ──► mirror.json ◄── lease (a thread)
//! ```
//! `mirror.json` lists what belongs to the copy, and is written last and only conditionally. So the copy is always
//! whole, and a coordinator that another has replaced can no longer change it. Training never waits for the bucket.
//! Keys and tokens are not copied.

mod feed;
mod head;
mod lease;
mod restore;
mod upload;

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use anyhow::Context;
use m2t_bucket::{Bucket, BucketError, BucketUrl};
use m2t_common::timeouts::RunTimeouts;
use m2t_common::{Backoff, UsageError, error_chain, refuse, usage};
use m2t_coordinator_core::Input;
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_run_files::journal::STATE;

use crate::driver::DriverHandle;
use crate::output::LockedFolder;
use crate::run_history::{MirrorState, RunHistory};
pub(crate) use feed::Feed;
use lease::{Lease, LeaseError};
pub(crate) use restore::require_whole;
use upload::{Pass, Uploader};

/// Pauses while the store is away.
const BACKOFF: Backoff = Backoff::new(Duration::from_millis(200), Duration::from_secs(10));
/// Interval at which a lasting failure is logged.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Copy the run in a mirror to an empty folder, for example to export or evaluate it. A coordinator with --mirror does
/// this by itself
#[derive(Clone, Debug, clap::Args)]
pub struct RestoreCommand {
    /// Address that the run was given with --mirror
    #[arg(value_name = "s3://BUCKET/FOLDER")]
    mirror: String,
    /// Output folder; one that has this run already stays as it is
    #[arg(long, value_name = "DIR")]
    output: PathBuf,
    /// Succeed also if the mirror has no run yet
    #[arg(long)]
    if_any: bool,
}

/// A mirror that this coordinator holds. Dropping it lets another one take it at once.
pub(crate) struct Mirror {
    lease: Lease,
    uploader: Uploader,
    pub(crate) feed: Arc<Feed>,
}

/// A mirror that is being kept up to date.
pub(crate) struct RunningMirror {
    feed: Arc<Feed>,
    thread: JoinHandle<anyhow::Result<()>>,
}

impl RestoreCommand {
    pub fn run(&self) -> anyhow::Result<()> {
        let bucket = bucket(&self.mirror)?;
        let folder = LockedFolder::take(&self.output)?;
        let beat = RunTimeouts::default().machine_loss();
        let mirror = Mirror::open(&bucket, &folder, &self.output.join(STATE), beat)?;
        if mirror.lease.snapshot().is_none() && !self.if_any {
            refuse!(
                "{} holds no run; give the address of its --mirror",
                mirror.lease.url()
            );
        }
        Ok(())
    }
}

/// Checks the value of `--mirror` and the credentials' variables. Makes no request.
pub(crate) fn bucket(typed: &str) -> Result<Bucket, UsageError> {
    let url: BucketUrl = typed.parse().map_err(|error| usage!("--mirror: {error}"))?;
    Bucket::open(&url).map_err(|error| usage!("--mirror: {error}"))
}

impl Mirror {
    /// Takes the mirror, and restores its run if `folder` has none. `beat` is the interval of the lease.
    pub(crate) fn open(
        bucket: &Bucket,
        folder: &LockedFolder,
        state: &Path,
        beat: Duration,
    ) -> anyhow::Result<Self> {
        let id = blake3::hash(folder.probe.as_bytes()).to_hex().to_string();
        let lease = Lease::take(bucket, &id, beat)?;
        let snapshot = lease.snapshot();
        if let Some(snapshot) = &snapshot {
            let (url, shown) = (bucket.url(), folder.path.display());
            let advice = "give an empty --output to continue from the mirror, or another --mirror";
            let own = CheckpointFolder::of(&folder.path).names().unwrap_or_default();
            if !restore::has_run(&folder.path) {
                restore::restore(bucket, snapshot, &folder.path, state)?;
            } else if snapshot.folder != id && !restore::is_copy_of(&folder.path, snapshot) {
                refuse!(
                    "{url} holds another run than {shown}, or one that was continued elsewhere; {advice}"
                );
            } else if let Some(newest) = snapshot.checkpoints.last()
                && own.last() < Some(newest)
                && !restore::is_copy_of(&folder.path, snapshot)
            {
                refuse!("{url} has the checkpoint {newest}, and {shown} has none as new; {advice}");
            }
        }
        let uploader = patiently(|| Uploader::new(bucket, &folder.path, &id, snapshot.as_ref()))?;
        let feed = Arc::default();
        Ok(Self {
            lease,
            uploader,
            feed,
        })
    }

    /// Begins to copy. If another coordinator takes the mirror, `driver` is asked to stop the run.
    pub(crate) fn start(
        mut self,
        driver: Option<DriverHandle>,
        history: &RunHistory,
    ) -> anyhow::Result<RunningMirror> {
        let feed = Arc::clone(&self.feed);
        let history = history.clone();
        let work = move || {
            let result = self.keep_up(&history);
            if let (Err(error), Some(driver)) = (&result, driver) {
                tracing::error!("{error}");
                driver.report(Input::Stop);
            }
            result
        };
        let thread = thread::Builder::new().name("mirror".to_owned()).spawn(work);
        let thread = thread.context("could not start a thread")?;
        Ok(RunningMirror { feed, thread })
    }

    /// Copies until the feed is closed and the mirror has everything.
    fn keep_up(&mut self, history: &RunHistory) -> anyhow::Result<()> {
        let url = self.lease.url().clone();
        let mut backoff = BACKOFF;
        let mut logged: Option<Instant> = None;
        loop {
            let is_last = self.feed.is_closed();
            let passed = self.lease.check().map_err(anyhow::Error::from);
            let passed = passed.and_then(|()| self.uploader.pass(&self.feed, &self.lease));
            let newest = self
                .lease
                .snapshot()
                .and_then(|snapshot| snapshot.checkpoints.last().cloned());
            history.set_mirror(MirrorState {
                step: newest.map(|name| name.step()),
                is_failing: passed.is_err(),
            });
            match passed {
                Ok(pass) => {
                    backoff = BACKOFF;
                    if logged.take().is_some() {
                        tracing::info!("the mirror {url} works again");
                    }
                    match pass {
                        Pass::Complete if is_last => return Ok(()),
                        Pass::Complete => self.feed.wait(self.lease.beat()),
                        Pass::Partial => {}
                    }
                }
                Err(error) if matches!(error.downcast_ref(), Some(LeaseError::Taken { .. })) => {
                    return Err(error);
                }
                // Only an absent store is worth waiting for at the end.
                Err(error) if is_last && !error.chain().any(may_pass) => {
                    anyhow::bail!(
                        "the mirror {url} lacks the end of the run: {error:#}; the same command completes it"
                    )
                }
                Err(error) => {
                    if logged.is_none_or(|at| at.elapsed() > LOG_INTERVAL) {
                        tracing::warn!("the mirror {url} falls behind: {error:#}; trying again");
                        logged = Some(Instant::now());
                    }
                    thread::sleep(backoff.next_pause());
                }
            }
        }
    }
}

impl RunningMirror {
    /// Waits until the mirror has all that the output folder has. Nothing else may write to the folder any more.
    pub(crate) fn finish(self) -> anyhow::Result<()> {
        tracing::info!("completing the mirror");
        self.feed.close();
        let joined = self.thread.join();
        joined.unwrap_or_else(|_| anyhow::bail!("the mirror's thread panicked; its message is above"))
    }
}

fn may_pass(cause: &(dyn std::error::Error + 'static)) -> bool {
    match cause.downcast_ref() {
        Some(LeaseError::Store(error)) => error.may_pass(),
        _ => cause.downcast_ref().is_some_and(BucketError::may_pass),
    }
}

/// Repeats a call at the start for as long as the store is away.
fn retried<T>(mut call: impl FnMut() -> Result<T, BucketError>) -> Result<T, BucketError> {
    let mut backoff = BACKOFF;
    loop {
        match call() {
            Err(error) if error.may_pass() => tracing::warn!("waiting for the mirror: {error}"),
            result => return result,
        }
        thread::sleep(backoff.next_pause());
    }
}

/// Like [`retried`]. Any other error is a refusal.
fn patiently<T>(call: impl FnMut() -> Result<T, BucketError>) -> Result<T, UsageError> {
    retried(call).map_err(|error| refusal(&error))
}

fn refusal(error: &BucketError) -> UsageError {
    usage!("--mirror: {}", error_chain(error))
}

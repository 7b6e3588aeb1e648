//! `m2t-coordinator restore`. It only reads the bucket, so it needs no lease, and may copy a run that goes on.

use std::path::{Path, PathBuf};

use m2t_common::{Step, refuse};
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_run_files::journal::STATE;

use super::{Changes, FolderRun, content_of, prepare};
use crate::mirror::copy::MirrorCopy;
use crate::mirror::head::{Snapshot, StoredHead};
use crate::mirror::store::{Store, bucket, patiently};
use crate::output::LockedFolder;

/// Attempts at a mirror whose coordinator replaces objects while they are read.
const N_ATTEMPTS: usize = 20;

/// Copy the run in a mirror to an empty folder, for example to export or evaluate it. A coordinator with --mirror does
/// this by itself
#[derive(Clone, Debug, clap::Args)]
pub struct RestoreCommand {
    /// Address that the run was given with --mirror
    #[arg(value_name = "s3://BUCKET/FOLDER")]
    mirror: String,
    /// Output folder; one that has this run already gets only what it has lost
    #[arg(long, value_name = "DIR")]
    output: PathBuf,
    /// Succeed also if the mirror has no run yet, or has lost the last checkpoint of a finished one
    #[arg(long)]
    if_any: bool,
}

/// What a restoration found.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::mirror) enum Restored {
    NoRun,
    Run,
    /// A run that finished at this step, without the checkpoint of that step.
    WithoutEnd(Step),
}

impl RestoreCommand {
    pub fn run(&self) -> anyhow::Result<()> {
        let store = bucket(&self.mirror)?;
        let url = store.url();
        match restore(&*store, &self.output)? {
            Restored::NoRun if !self.if_any => {
                refuse!("{url} holds no run; give the address of its --mirror")
            }
            Restored::WithoutEnd(step) if !self.if_any => refuse!(
                "{url} has lost the checkpoint of the run's last step {step}, so {} has only an earlier one; the command that trained the run repeats the missing steps",
                self.output.display()
            ),
            Restored::Run
                if CheckpointFolder::of(&self.output)
                    .list()?
                    .own_and_undone()
                    .is_empty() =>
            {
                tracing::warn!("{url} has no checkpoint, so the restored run begins again at step 0");
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

pub(in crate::mirror) fn restore(store: &dyn Store, output: &Path) -> anyhow::Result<Restored> {
    let state = output.join(STATE);
    // A mistyped address leaves no folder behind.
    if !output.exists() && patiently(store, || snapshot(store, &FolderRun::read(output, &state)?))?.is_none()
    {
        return Ok(Restored::NoRun);
    }

    let _locked = LockedFolder::take(output)?;
    let folder = FolderRun::read(output, &state)?;
    let Some(changes) = patiently(store, || prepare_newest(store, &folder))? else {
        return Ok(Restored::NoRun);
    };

    changes.apply()?;
    Ok(changes.lost_end.map_or(Restored::Run, Restored::WithoutEnd))
}

fn prepare_newest(store: &dyn Store, folder: &FolderRun<'_>) -> anyhow::Result<Option<Changes>> {
    for _ in 0..N_ATTEMPTS {
        let Some(first) = snapshot(store, folder)? else {
            return Ok(None);
        };

        let copy = MirrorCopy {
            store,
            snapshot: &first,
        };
        let prepared = prepare(copy, folder).map(|restoration| restoration.changes);
        let is_whole = prepared.as_ref().is_ok_and(|changes| !changes.is_incomplete);
        if is_whole || snapshot(store, folder)?.as_ref() == Some(&first) {
            return prepared.map(Some);
        }
    }

    refuse!(
        "the run in {} changes faster than it can be copied; pause it meanwhile with m2t pause",
        store.url()
    )
}

fn snapshot(store: &dyn Store, folder: &FolderRun<'_>) -> anyhow::Result<Option<Snapshot>> {
    Ok(content_of(&StoredHead::read(store)?, store, folder)?.snapshot)
}

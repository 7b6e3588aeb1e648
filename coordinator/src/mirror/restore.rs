//! Before a run starts: compares the output folder with the mirror, and takes from the mirror what the folder lacks.
//!
//! | the folder holds | what happens |
//! | --- | --- |
//! | no run, or remains of this one | `replace`: it gets the mirror's run |
//! | this run, as far as the mirror has it or further | `repair`: it gets the files and checkpoints that it has lost |
//! | another run, or an older state of this one | the command is refused |
//!
//! Both first download all that they need, and only then change the folder (`changes`). They only read the bucket.

mod changes;
mod command;
mod folder;
mod lost_head;
mod relation;
mod repair;
mod replace;

use m2t_common::records::journal::JournalState;
use m2t_common::refuse;

use super::copy::MirrorCopy;
pub(super) use changes::Changes;
pub use command::RestoreCommand;
#[cfg(test)]
pub(super) use command::{Restored, restore};
pub(super) use folder::FolderRun;
pub(crate) use folder::require_whole;
pub(super) use lost_head::content_of;
use relation::{MirroredRun, Relation};

pub(super) struct Restoration {
    pub(super) changes: Changes,
    /// Of the mirror's journal; empty if that is damaged.
    pub(super) mirrored: JournalState,
}

/// Prepares the changes that `folder` needs.
pub(super) fn prepare(copy: MirrorCopy<'_>, folder: &FolderRun<'_>) -> anyhow::Result<Restoration> {
    let run = MirroredRun::read(copy)?;
    let url = copy.store.url();
    let shown = folder.output.display();
    let advice = "give an empty --output to continue from the mirror, or another --mirror";

    let repaired = match relation::of(folder, &run)? {
        Relation::Remains => None,
        Relation::Continued => repair::repair(&run, folder, None)?,
        Relation::ContinuedWithoutJournal => repair::repair(&run, folder, run.records.as_deref())?,
        Relation::Older => refuse!("{url} has a later state of the run than {shown}; {advice}"),
        Relation::Other => {
            refuse!("{url} holds another run than {shown}, or one that was continued elsewhere; {advice}")
        }
    };

    let changes = repaired.map_or_else(|| replace::replace(&run, folder), Ok)?;
    Ok(Restoration {
        changes,
        mirrored: run.journalled,
    })
}

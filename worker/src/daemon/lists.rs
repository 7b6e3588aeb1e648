//! This machine's copies of the run's lists of images, by which its trainers open the data that the daemon has checked.
//!
//! The first machine that offers a list decides it for the run. A list that cannot be stored does not keep a machine from
//! training, because it matters only once the data grow.

use std::fs;
use std::io::Write;
use std::path::PathBuf;

use m2t_run_files::data_lists;

use super::courier::Courier;

pub(super) struct Lists {
    pub(super) folder: PathBuf,
    pub(super) originals: Originals,
}

/// How the machine reaches the lists in the output folder.
pub(super) enum Originals {
    Shared(PathBuf),
    Remote(Courier),
}

impl Lists {
    /// Copies the run's list of this name, if it has one.
    pub(super) fn fetch(&self, name: &str) {
        match self.share(name, None) {
            Some(list) => self.keep(name, &list),
            // It may be that of an earlier run.
            None => drop(fs::remove_file(self.folder.join(name))),
        }
    }

    /// Keeps `own` for the trainers, and offers it to the run. Returns the run's list if that is another one.
    pub(super) fn offer(&self, name: &str, own: &[u8]) -> Option<Vec<u8>> {
        self.keep(name, own);
        self.share(name, Some(own)).filter(|list| list != own)
    }

    pub(super) fn keep(&self, name: &str, list: &[u8]) {
        let path = self.folder.join(name);
        // Like the daemon, the file need not survive a crash.
        let written = m2t_system::draft_in(&self.folder, ".list-").and_then(|mut draft| {
            draft.write_all(list)?;
            Ok(draft.persist(&path)?)
        });
        if let Err(error) = written {
            tracing::warn!(
                "could not write {}: {error}; add no files to the data during the run",
                path.display()
            );
        }
    }

    fn share(&self, name: &str, offer: Option<&[u8]>) -> Option<Vec<u8>> {
        let shared = match &self.originals {
            Originals::Shared(output) => data_lists::share(output, name, offer).map_err(anyhow::Error::from),
            Originals::Remote(courier) => courier.share_list(name, offer),
        };
        shared.unwrap_or_else(|error| {
            tracing::warn!("could not share the list of images {name}: {error:#}; add no files to the data during the run");
            None
        })
    }
}

//! Opens the data of a command that people type, and tells them what was guessed and left out.

use std::path::PathBuf;

use m2t_data::data_paths;
use m2t_data::{Cache, Index, IndexError, Note};

pub(crate) fn open(data: &[PathBuf]) -> Result<Index, IndexError> {
    let index = Index::open(&data_paths::join(data), &Cache::usual())?;
    tell(&index);
    Ok(index)
}

pub(crate) fn tell(index: &Index) {
    let data = index.root().display();
    for note in index.notes() {
        match note {
            Note::Info(_) => tracing::info!("{data}: {note}"),
            Note::Warning(_) => tracing::warn!("{data}: {note}"),
        }
    }
}

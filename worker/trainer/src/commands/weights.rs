//! Import and export for the networks of this trainer.

use std::path::Path;

use m2t_data::{Cache, Index};
use m2t_weights::export::{Export, ExportError, Exported};
use m2t_weights::import::teacher::Teacher;
use m2t_weights::import::{Import, ImportError, Imported};

use crate::state;

pub fn export(export: &Export) -> Result<Exported, ExportError> {
    m2t_weights::export::export(export, state::spec)
}

pub fn import(import: &Import) -> Result<Imported, ImportError> {
    m2t_weights::import::import(import, state::spec, |recipe| Ok(state::initial_snapshot(recipe)?))
}

/// A file of features is compared with the images of `data`.
pub fn teacher(source: &str, data: Option<&Path>) -> Result<Teacher, ImportError> {
    let mut teacher = Teacher::of_source(source, state::spec, |recipe| Ok(state::initial_snapshot(recipe)?))?;
    if let Some(data) = data {
        teacher.check_images(|| Ok(Index::open(data, &Cache::usual())?))?;
    }
    Ok(teacher)
}

#[cfg(test)]
mod tests;

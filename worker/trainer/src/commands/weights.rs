//! Import and export for the networks of this trainer.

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

pub fn teacher(source: &str) -> Result<Teacher, ImportError> {
    Teacher::of_source(source, state::spec, |recipe| Ok(state::initial_snapshot(recipe)?))
}

#[cfg(test)]
mod tests;

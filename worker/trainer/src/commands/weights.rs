//! Import and export for the networks of this trainer.

use std::path::{Path, PathBuf};

use m2t_data::{Cache, Index};
use m2t_weights::export::{Export, ExportError, Exported};
use m2t_weights::import::teacher::Teacher;
use m2t_weights::import::{Import, ImportError, Imported};

use super::encoder_options::EncoderOptions;
use super::predict::Labelled;
use crate::state;

#[derive(Clone, Debug, clap::Args)]
pub struct ExportOptions {
    #[command(flatten)]
    export: Export,
    /// Add the classifier that m2t predict fits to these images, which have one folder per class
    #[arg(long, value_name = "DIR")]
    labels: Option<PathBuf>,
}

impl ExportOptions {
    pub fn write(&self) -> anyhow::Result<Exported> {
        let Some(labels) = &self.labels else {
            return Ok(export(&self.export)?);
        };
        m2t_weights::export::export_classifier(&self.export, state::spec, |checkpoint| {
            let labelled = Labelled::open(std::slice::from_ref(labels))?;
            let options = EncoderOptions::default();
            let mut own = options.open(checkpoint, Some(self.export.side().into()), false)?;
            options.settle(&mut own.opened, &[labelled.index()])?;
            Ok(labelled.fit(&own.opened.encoder)?.head())
        })
    }
}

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

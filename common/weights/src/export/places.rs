//! What an export reads and where it writes, checked before any work is done.

use std::path::{Path, PathBuf};

use m2t_common::protocol::manifest::MANIFEST_FILE;
use m2t_run_files::checkpoints::checksum;
use m2t_run_files::imported::ImportRecord;
use m2t_run_files::{WeightsSource, quality};
use m2t_system::{OutputError, folder_of};

use super::{Export, ExportError, ExportFormat, ExportScope, NamingScheme, folder, model_card};
use crate::checkpoint;

pub(super) struct Places {
    pub(super) format: ExportFormat,
    pub(super) card: Option<PathBuf>,
    /// Of the checkpoint, or what names the model.
    pub(super) folder: PathBuf,
}

impl Places {
    pub(super) fn of_model(export: &Export) -> Result<Self, ExportError> {
        keep_source(&export.run, export, "the model itself")?;
        let format = settle_format(export)?;
        let card = (!export.no_card)
            .then(|| model_card::place(&export.to, format))
            .transpose()?;
        Ok(Self {
            format,
            card,
            folder: export.run.clone(),
        })
    }

    pub(super) fn of(export: &Export) -> Result<Self, ExportError> {
        let format = settle_format(export)?;
        let card = (!export.no_card)
            .then(|| model_card::place(&export.to, format))
            .transpose()?;

        let folder = if export.best {
            quality::best_folder(&export.run)?
        } else {
            checkpoint::find_part(&export.run, export.part())
        };
        if !folder.join(MANIFEST_FILE).is_file() && folder == export.run {
            return Err(ExportError::NoCheckpoint { run: folder });
        }
        if let Some(import) = ImportRecord::of_checkpoint(&folder) {
            let source = WeightsSource::parse(&import.source);
            keep_source(source.location(), export, "what the run began with")?;
            keep_copy(&import.blake3, export)?;
        }
        Ok(Self { format, card, folder })
    }
}

/// The weights that an export descends from may be an earlier export, and have no other copy.
fn keep_source(source: &Path, export: &Export, what: &str) -> Result<(), OutputError> {
    let [from, to] = [source, &export.to].map(|path| path.canonicalize().ok());
    if from.is_some() && from == to {
        let to = export.to.display();
        let problem = format!("{to} is {what}, so it is not replaced; give another name");
        return Err(OutputError::Refused(problem));
    }
    Ok(())
}

/// Those weights may also have moved, so their digest counts.
fn keep_copy(blake3: &str, export: &Export) -> Result<(), OutputError> {
    let mut files = m2t_system::paths_in(&export.to).chain([export.to.clone()]);
    match files.find(|file| file.is_file() && checksum(file).is_ok_and(|found| found == blake3)) {
        Some(file) => Err(OutputError::Refused(format!(
            "{} is what the run began with, so it is not replaced; give another name",
            file.display()
        ))),
        None => Ok(()),
    }
}

/// Returns the format, after checking that it fits the place and the other options.
fn settle_format(export: &Export) -> Result<ExportFormat, ExportError> {
    if [folder_of(&export.to), &export.to]
        .iter()
        .any(|folder| folder.join(MANIFEST_FILE).is_file())
    {
        let problem = format!(
            "{} is in a checkpoint's folder; write it elsewhere",
            export.to.display()
        );
        return Err(OutputError::Refused(problem).into());
    }

    let format = export.format.or_else(|| ExportFormat::by_ending(&export.to));
    if format.is_some_and(ExportFormat::is_folder) {
        folder::check_writable(&export.to)?;
    } else {
        export.kind().check(&export.to)?;
    }
    if export.what == ExportScope::All && (export.side.is_some() || export.names.is_some()) {
        return Err(ExportError::AllHasNoSide);
    }
    let format = format.ok_or_else(|| ExportError::Format(export.to.clone()))?;
    if export.projector && (format.is_folder() || export.what == ExportScope::All) {
        return Err(ExportError::NoProjector);
    }
    if export.preprocess && format != ExportFormat::Onnx {
        return Err(ExportError::NoPreprocessing);
    }
    if export.pixels.is_some() && export.what == ExportScope::All {
        return Err(ExportError::AllHasItsSize);
    }

    match (format, export.names) {
        (ExportFormat::Safetensors | ExportFormat::Pth, _) => Ok(format),
        _ if export.what == ExportScope::All => Err(ExportError::OnlyEncoder(format)),
        (_, None) | (ExportFormat::Timm, Some(NamingScheme::Timm)) => Ok(format),
        (_, Some(_)) => Err(ExportError::OwnNames(format)),
    }
}

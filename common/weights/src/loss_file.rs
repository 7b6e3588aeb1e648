//! A run's copy of a loss with large tensors. An exported state carries it, because the script that saved the loss may draw other
//! values each time.

use std::io::{self, Write};
use std::path::{Path, PathBuf};

use m2t_common::Recipe;
use m2t_common::recipe::InputFile;
use m2t_run_files::checkpoints::run_of;
use m2t_run_files::input_file::is_whole;
use m2t_system::{OutputError, replace_own_file};
use safetensors::Dtype;

use crate::snapshot::NamedBytes;
use crate::source_tensors::SourceTensors;

/// The name of its bytes in an export.
pub(crate) const TENSOR: &str = "loss_file";

/// Returns the copy that the run of a `checkpoint` has.
pub(crate) fn find(recipe: &Recipe, checkpoint: &Path) -> Option<PathBuf> {
    let file = of(recipe)?;
    let run = run_of(checkpoint).filter(|run| is_whole(run, &file))?;
    Some(run.join(file.name))
}

pub(crate) fn as_tensor(recipe: &Recipe, checkpoint: &Path) -> io::Result<Option<(String, NamedBytes)>> {
    let Some(path) = find(recipe, checkpoint) else {
        return Ok(None);
    };

    let bytes = std::fs::read(path)?;
    let tensor = NamedBytes {
        dtype: Dtype::U8,
        shape: vec![bytes.len()],
        bytes,
    };
    Ok(Some((TENSOR.to_owned(), tensor)))
}

/// Writes it into an imported `run`, if the `exported` tensors have it. Otherwise, the run's first start asks for the file.
pub(crate) fn restore(recipe: &Recipe, exported: &SourceTensors, run: &Path) -> Result<(), OutputError> {
    let found = exported.get(TENSOR).and_then(|tensor| (tensor.read)().ok());
    match of(recipe).zip(found) {
        Some((file, found)) if blake3::hash(&found.bytes).to_string() == file.digest => {
            let path = run.join(file.name);
            replace_own_file(&path, |copy| copy.write_all(&found.bytes)).map_err(OutputError::of_write(&path))
        }
        _ => Ok(()),
    }
}

fn of(recipe: &Recipe) -> Option<InputFile> {
    recipe.input_file().filter(|_| recipe.training.distill.is_none())
}

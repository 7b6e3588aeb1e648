//! A model's folder, as timm and transformers read it and model hubs hold it: weights, configurations and a card.
//!
//! An export replaces all of an earlier one. Files of other names stay.

use std::fs;
use std::io::Write;
use std::path::Path;

use m2t_system::{OutputError, OutputKind};
use serde_json::Value;

use super::about::About;
use super::{MODEL, NamedTensor};
use crate::safetensors_file;

pub(super) const CARD_OUTPUT: OutputKind = OutputKind("a model card");
pub(super) const CARD: &str = "README.md";
pub(super) const CONFIG: &str = "config.json";
pub(super) const PREPROCESSOR: &str = "preprocessor_config.json";
const WEIGHTS: &str = "model.safetensors";

pub(super) struct ModelFolder {
    pub(super) tensors: Vec<NamedTensor>,
    /// By the names of their files.
    pub(super) configs: Vec<(&'static str, Value)>,
}

pub(super) fn check_writable(to: &Path) -> Result<(), OutputError> {
    if to.is_dir() {
        return [WEIGHTS, CONFIG, PREPROCESSOR]
            .iter()
            .try_for_each(|name| MODEL.check(&to.join(name)));
    }
    if fs::symlink_metadata(to).is_ok() {
        let problem = format!(
            "{} is not a folder, and this format is one; give another name",
            to.display()
        );
        return Err(OutputError::Refused(problem));
    }
    MODEL.check(to)
}

impl ModelFolder {
    pub(super) fn write(&self, about: &About, to: &Path) -> Result<(), OutputError> {
        // First, so that no interruption leaves new weights with an earlier description.
        clear(to)?;

        MODEL.write(&to.join(WEIGHTS), |file| {
            safetensors_file::write(&self.tensors, about, file)
        })?;
        for (name, config) in &self.configs {
            MODEL.write(&to.join(name), |file| {
                file.write_all(format!("{config:#}\n").as_bytes())
            })?;
        }
        Ok(())
    }
}

/// Makes the folder, or removes what describes an earlier export.
fn clear(folder: &Path) -> Result<(), OutputError> {
    check_writable(folder)?;
    fs::create_dir_all(folder).map_err(OutputError::of_write(folder))?;

    let mut names = vec![CONFIG, PREPROCESSOR];
    if CARD_OUTPUT.check(&folder.join(CARD)).is_ok() {
        names.push(CARD);
    }
    for file in names.iter().map(|name| folder.join(name)) {
        m2t_run_files::if_found(fs::remove_file(&file)).map_err(OutputError::of_write(&file))?;
    }
    Ok(())
}

//! `--val`, in every command that decides a recipe.

use std::path::{Path, PathBuf};

use m2t_common::recipe::{Base, EvaluationMode, Facts, Request, decide};
use m2t_common::{UsageError, usage};

#[derive(clap::Args, Clone, Debug, Default)]
pub struct HeldOutArgs {
    /// Held-out images with classes, in any form that the training images may have. May be given several times [default: a
    /// split such as val or test beside the training images]
    #[arg(long, value_name = "DIR")]
    pub val: Vec<PathBuf>,
}

/// Makes a run evaluate on the images at the absolute path `val`, even if its preset evaluates nothing. `--set` still wins.
pub fn evaluate_on(request: &mut Request, val: &Path) -> Result<(), UsageError> {
    let quoted =
        serde_json::to_string(val).map_err(|_| usage!("--val {} is not UTF-8; rename it", val.display()))?;
    let is_off = decide(request, &Facts::default())
        .is_ok_and(|resolved| resolved.recipe.run.evaluate == EvaluationMode::Off);

    request.sets.insert(0, format!("run.evaluate_on={quoted}"));
    if is_off && request.base != Base::Automatic {
        request.sets.insert(0, "run.evaluate=\"light\"".to_owned());
    }
    Ok(())
}

//! Measures a finished run on the held-out images that its repeated command names.
//!
//! The run's own evaluations are sealed, so `m2t knn` or `m2t probe` does it, and records the result beside them.

use std::path::Path;
use std::process::{Command, Stdio};

use anyhow::Context;
use m2t_common::quality::evaluation::Method;
use m2t_common::recipe::USUAL_FOLDS;
use m2t_common::{counted, refuse};
use m2t_data::data_paths;
use m2t_decision::RunRequest;
use m2t_machine::devices::Devices;
use m2t_program::rows::Row;

use super::Decision;

/// Returns the row with the result, if `--val` names other images than the run in `output` was evaluated on.
pub(super) fn on_named_images(
    output: &Path,
    request: &RunRequest,
    decision: &Decision,
) -> anyhow::Result<Option<Row>> {
    let run = &decision.recipe().run;
    let is_other =
        m2t_run_files::begun_recipe(output).is_some_and(|own| own.run.evaluate_on != run.evaluate_on);
    let Some(val) = data_paths::join_any(&request.val).filter(|_| is_other) else {
        return Ok(None);
    };

    let mut command = Command::new(crate::sibling_program("m2t-trainer")?);
    let method = if run.evaluate_masks {
        Method::Segmentation
    } else {
        Method::Knn
    };
    if method == Method::Segmentation {
        command.args(["probe", "--masks"]);
    } else {
        command.args([
            "knn",
            &format!("--k={}", run.knn_k),
            &format!("--temperature={}", run.knn_temperature),
        ]);
    }
    if method == Method::Segmentation || decision.images.index().has_labels() {
        command.arg("--data").arg(request.data()).arg("--val").arg(&val);
    } else {
        command
            .arg("--data")
            .arg(&val)
            .arg(format!("--folds={USUAL_FOLDS}"));
    }
    for (option, values) in request.annotated.rows() {
        for value in values {
            command.arg(option).args(value);
        }
    }
    command.args(run.keep_duplicates.then_some("--keep-duplicates"));
    if let Devices::Gpus(gpus) = &decision.hardware.devices {
        command.args(gpus.first().map(|gpu| format!("--gpu={gpu}")));
    }

    // The trainer is not the child of the process that this variable names.
    command
        .arg("--")
        .arg(output)
        .env_remove(m2t_system::PARENT_ENV_VAR);
    let answer = command
        .stderr(Stdio::inherit())
        .output()
        .context("cannot run m2t-trainer")?;
    let Ok(result) = serde_json::from_slice::<serde_json::Value>(&answer.stdout) else {
        refuse!(
            "cannot evaluate the finished run on {}, for the reason above",
            val.display()
        );
    };

    let score = result["miou"].as_f64().or(result["top1"].as_f64()).unwrap_or(0.0);
    let images = counted(result["n"].as_u64().unwrap_or(0), "image");
    let text = format!(
        "{} {:.1} % on {images} in {}",
        method.figure_name(),
        100.0 * score,
        val.display()
    );
    Ok(Some(("test", text)))
}

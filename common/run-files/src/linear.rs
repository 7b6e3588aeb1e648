//! The files of a linear evaluation: `frozen-encoder/`, its copy of the checkpoint that it evaluates, and its accuracies.
//!
//! A run that is still training soon deletes that checkpoint. Trainers therefore read the copy, machines without the output folder
//! fetch it, and the mirror keeps it.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use m2t_bucket::data_paths;
use m2t_common::Recipe;
use m2t_common::protocol::manifest::{MANIFEST_FILE, Manifest, STATE_FILE};
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::recipe::published::LinearResult;

use crate::checkpoints::{self, VerifyDepth};
use crate::evaluations::all_evaluations;
use crate::names::distinct_names;
use crate::{IMPORTED, Warnings};

pub const ENCODER: &str = "frozen-encoder";
/// Paths in the output folder.
pub const ENCODER_STATE: &str = "frozen-encoder/state.safetensors";
pub(crate) const ENCODER_FILES: [&str; 3] = [
    ENCODER_STATE,
    "frozen-encoder/manifest.json",
    "frozen-encoder/imported.json",
];

/// Returns the checkpoint that the evaluation in `output` reads. That is `inputs.encoder` if it has no copy.
pub fn encoder(output: &Path, recipe: &Recipe) -> PathBuf {
    match manifest_of_copy(output, recipe) {
        Some(_) => output.join(ENCODER),
        None => checkpoints::find(&recipe.inputs.encoder),
    }
}

/// Returns the manifest of the copy, if that has all its bytes.
pub fn whole_copy(output: &Path, recipe: &Recipe) -> Option<Manifest> {
    let manifest = manifest_of_copy(output, recipe)?;
    checkpoints::verify(&output.join(ENCODER), &manifest, VerifyDepth::Bytes).ok()?;
    Some(manifest)
}

/// Copies a checkpoint into `output`, with the record of the weights that its run began with. The `manifest` comes last.
pub fn copy_encoder(checkpoint: &Path, manifest: &Manifest, output: &Path) -> io::Result<()> {
    let copy = output.join(ENCODER);
    fs::create_dir_all(&copy)?;

    let import = checkpoints::run_of(checkpoint)
        .map(|run| run.join(IMPORTED))
        .filter(|file| file.exists());
    for file in import.into_iter().chain([checkpoint.join(STATE_FILE)]) {
        let mut original = File::open(&file)?;
        let to = copy.join(file.file_name().unwrap_or_default());
        m2t_system::replace_own_file(&to, |file| io::copy(&mut original, file).map(drop))?;
    }

    let json = serde_json::to_vec_pretty(manifest)?;
    m2t_system::replace_own_file(&copy.join(MANIFEST_FILE), |file| file.write_all(&json))?;
    m2t_system::sync_folder(output)
}

/// Returns the manifest of the encoder that the linear evaluation in `output` evaluates.
pub fn encoder_manifest(output: &Path, recipe: &Recipe) -> Option<Manifest> {
    let digest = &recipe.training.linear.as_ref()?.digest;
    let manifest = checkpoints::read_manifest(&encoder(output, recipe)).ok()?;
    (manifest.state_digest == *digest).then_some(manifest)
}

/// Returns the run that trained the encoder of the linear evaluation in `output`, if it is still there.
pub fn source_run(output: &Path) -> Option<PathBuf> {
    let recipe = crate::recipe(output, &mut Warnings::default())?.recipe?;
    let run = checkpoints::run_of(&recipe.inputs.encoder)?;
    let newest = checkpoints::read_manifest(&checkpoints::find_unverified(run)).ok()?;
    newest
        .is_of_same_run(&encoder_manifest(output, &recipe)?)
        .then(|| run.to_owned())
}

/// Returns the run that a checkpoint belongs to, also for a linear evaluation's copy.
pub fn run_behind(checkpoint: &Path) -> Option<PathBuf> {
    match checkpoint.parent().filter(|_| checkpoint.ends_with(ENCODER)) {
        Some(evaluation) => source_run(evaluation),
        None => checkpoints::run_of(checkpoint).map(Path::to_owned),
    }
}

fn manifest_of_copy(output: &Path, recipe: &Recipe) -> Option<Manifest> {
    let manifest = checkpoints::read_manifest(&output.join(ENCODER)).ok()?;
    (manifest.state_digest == recipe.training.linear.as_ref()?.digest).then_some(manifest)
}

/// Formats the last result of the linear evaluation on each set, the best one or the chosen head, and any published figure. Returns
/// `None` before the first.
pub fn accuracy_summary(folder: &Path) -> Option<String> {
    let mut lines = all_evaluations(folder, &mut Warnings::default()).ok()?;
    lines.retain(|line| line.method == Method::Linear);
    let (further, lines): (Vec<_>, Vec<_>) = lines.into_iter().partition(EvaluationLine::is_further);

    let last = lines.last()?;
    let recipe = crate::begun_recipe(folder);
    let sets = recipe
        .as_ref()
        .map(|recipe| distinct_names(&data_paths::split(&recipe.run.evaluate_on)));
    let mut text = format!("last  {}\n", accuracy(last));
    for line in further.iter().filter(|line| line.step == last.step) {
        let set = line
            .test
            .as_ref()
            .and_then(|test| sets.as_ref()?.get(test.set as usize));
        text += &format!("      {}\n", accuracy_on(line, set.map_or("", String::as_str)));
    }

    let grid = recipe
        .as_ref()
        .and_then(|recipe| Some((recipe.training.linear.as_ref()?, &recipe.training)));
    if let Some((choice, (grid, training))) =
        last.test.as_ref().and_then(|test| test.choice.as_ref()).zip(grid)
    {
        let images = match training.kept_out {
            0 => "validation images",
            _ => "held-out training images",
        };
        text += &format!(
            "head  {}\n",
            choice
                .describe(grid, training.lr256, images)
                .replace('\n', "\n      ")
        );
    } else if !recipe
        .as_ref()
        .is_some_and(|recipe| last.is_reserved(&recipe.run))
    {
        // The earliest of equal results.
        let best = lines.iter().rev().max_by_key(|line| line.n_correct)?;
        text += &format!("best  {}\n", accuracy(best));
    }

    if let Some(comparison) = beside_published(folder, last) {
        text += &format!("paper {comparison}\n");
    }
    let at_the_end = [last]
        .into_iter()
        .chain(further.iter().filter(|line| line.step == last.step));
    for warning in at_the_end.flat_map(EvaluationLine::all_warnings) {
        text += &format!("note  {warning}\n");
    }
    Some(text)
}

/// Compares the `last` result with the published one, if encoder and head have both had their whole schedule.
fn beside_published(folder: &Path, last: &EvaluationLine) -> Option<String> {
    let head = checkpoints::read_manifest(&checkpoints::find_unverified(folder)).ok()?;
    let pretraining = checkpoints::read_manifest(&encoder(folder, &head.recipe)).ok()?;
    let is_final = |manifest: &Manifest| {
        let plan = manifest.recipe.plan(manifest.n_samples);
        plan.is_ok_and(|plan| plan.schedule.total_steps == manifest.step.0)
    };
    if last.step != head.step || !is_final(&head) || !is_final(&pretraining) {
        return None;
    }

    let result = LinearResult {
        pretraining: &pretraining.recipe,
        head: &head.recipe,
        n_samples: [pretraining.n_samples, head.n_samples],
        // The published figure counts duplicates.
        n_held_out: last.n_images + last.context.map_or(0, |context| context.n_left_out),
        top1: last
            .test
            .as_ref()
            .and_then(|test| test.top1_with_duplicates)
            .unwrap_or(last.top1),
    };
    result.comparison()
}

/// Like [`accuracy`], for the test set of this name.
pub fn accuracy_on(line: &EvaluationLine, name: &str) -> String {
    let n_classes = line.test.as_ref().and_then(|test| test.n_classes);
    let among = n_classes.map_or_else(String::new, |n| format!(", among its {n} classes"));
    format!(
        "{:.2} % top-1, {:.2} % top-5 of {} images in {name}{among}",
        100.0 * line.top1,
        100.0 * line.top5,
        line.n_images
    )
}

pub fn accuracy(line: &EvaluationLine) -> String {
    let top1 = 100.0 * line.top1;
    let top5 = 100.0 * line.top5;
    let n = line.n_images;
    let epoch = line.epoch;
    format!("{top1:.2} % top-1, {top5:.2} % top-5 of {n} held-out images, after epoch {epoch}")
}

#[cfg(test)]
mod tests {
    use m2t_common::Step;
    use m2t_common::quality::evaluation::Counts;
    use m2t_common::recipe::presets::IMAGENET_IMAGES;
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;
    use crate::EVALUATIONS;

    fn line(epoch: u64, method: Method, n_correct: u64) -> String {
        let line = EvaluationLine {
            step: Step(epoch * 10),
            epoch,
            ..EvaluationLine::new(
                method,
                Counts {
                    n_classified: 200,
                    n_correct,
                    n_correct5: 190,
                },
            )
        };
        serde_json::to_string(&line).unwrap()
    }

    /// Writes the manifest of ImageNet's last step, less `n_missing`.
    fn write_manifest(folder: &Path, preset: &str, sets: &[&str], n_missing: u64) {
        let sets = Vec::from_iter(sets.iter().map(ToString::to_string));
        let recipe = resolve(RecipeSource::Preset(preset), &sets, None).unwrap();
        let step = recipe.plan(IMAGENET_IMAGES).unwrap().schedule.total_steps - n_missing;
        let manifest = serde_json::json!({
            "format": 1, "step": step, "n_samples": IMAGENET_IMAGES, "recipe_digest": recipe.digest(), "recipe": recipe,
            "state_digest": "d", "files": [{"name": STATE_FILE, "size": 0, "blake3": ""}],
        });
        fs::create_dir_all(folder).unwrap();
        fs::write(folder.join(MANIFEST_FILE), manifest.to_string()).unwrap();
        fs::write(folder.join(STATE_FILE), "").unwrap();
    }

    #[test]
    fn the_published_accuracy_ends_the_evaluation_of_a_finished_published_run() {
        let folder = tempfile::tempdir().unwrap();
        let run = folder.path();
        let head = ["linear.classes=1000", "linear.digest=\"d\""];
        write_manifest(&run.join("checkpoints/step-000400320"), "linear_byol", &head, 0);
        let result = EvaluationLine {
            step: Step(400_320),
            n_images: 50_000,
            ..serde_json::from_str(&line(80, Method::Linear, 140)).unwrap()
        };
        fs::write(
            run.join(EVALUATIONS),
            serde_json::to_string(&result).unwrap() + "\n",
        )
        .unwrap();

        write_manifest(&run.join(ENCODER), "32x_v100_100e", &[], 0);
        let summary = accuracy_summary(run).unwrap();
        let paper = "paper 70.00 % top-1 against the published 70.3 % for 32x_v100_100e (-0.30)\n";
        assert!(summary.ends_with(paper), "{summary}");

        write_manifest(&run.join(ENCODER), "32x_v100_100e", &[], 312);
        assert!(!accuracy_summary(run).unwrap().contains("paper"));
    }

    #[test]
    fn the_last_and_the_best_figure_of_the_head_are_told() {
        let folder = tempfile::tempdir().unwrap();
        assert_eq!(accuracy_summary(folder.path()), None);
        let lines = [
            line(10, Method::Linear, 80),
            line(20, Method::Linear, 120),
            line(30, Method::Linear, 120),
            line(40, Method::Linear, 100),
            line(40, Method::Knn, 150),
            "{\"step\":".to_owned(),
        ];
        std::fs::write(folder.path().join(EVALUATIONS), lines.join("\n")).unwrap();
        let expected = "last  50.00 % top-1, 95.00 % top-5 of 200 held-out images, after epoch 40\n\
                        best  60.00 % top-1, 95.00 % top-5 of 200 held-out images, after epoch 20\n";
        assert_eq!(accuracy_summary(folder.path()).as_deref(), Some(expected));
    }
}

//! `m2t eval`: the published linear evaluation, as a run of `m2t train` with another recipe.
//!
//! It therefore works on several machines, survives failures and can be resumed. This module sets the recipe
//! keys that depend on the encoder and on the data.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use m2t_common::evaluation::Method;
use m2t_common::manifest::{MANIFEST_FILE, Manifest};
use m2t_common::{Recipe, Step, UsageError};
use m2t_data::held_out::HeldOutError;
use m2t_data::{Cache, Index, held_out};
use m2t_run_files::checkpoints::CheckpointFolder;
use m2t_run_files::{Warnings, account};

use super::{SharedTrainOptions, TrainOptions, output, train};

const EXAMPLES: &str = "\
Examples:
  m2t eval outputs/8x_v100_100e -d 0-7 --data data/imagenet/train
  m2t eval outputs/try -d cpu:2 -b 64 --data photographs/train --head moco
  m2t eval outputs/try -d cpu:2 --data photographs/train --side random \\
      --experiment-name baseline
  m2t eval outputs/try -d cpu:2 --data photographs/train --cache-features 4
  m2t eval -b 256 -d 0-7 --experiment-name my_run -f linear_eval_exp_byol.py

The last line, as published, evaluates the run outputs/my_run. The result of an
evaluation is in a folder of its own, outputs/my_run-linear_byol-teacher.

By default, the held-out images are those of the folder val, validation or test
beside the data folder, or of imagenet_val beside imagenet_train. Each of them
counts once, on any number of devices. MACHINE and MACHINE_TOTAL spread the
evaluation over several machines, as for m2t train.

Exit codes: 0 the evaluation finished; 2 invalid options or input; 3 the run
failed and cannot continue; 4 the run was stopped by hand.";

#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES, args_override_self = true)]
pub struct EvalOptions {
    /// Output folder of a run, for its newest checkpoint, or folder of one checkpoint [default: the folder in
    /// outputs/ that --experiment-name names]
    run: Option<PathBuf>,
    /// Encoder to evaluate
    #[arg(long, default_value = "teacher")]
    side: EvalEncoder,
    /// Published head, with its schedule
    #[arg(long, default_value = "byol")]
    head: PublishedHead,
    /// Recipe of the linear head, instead of --head: a published file, or your own ending in .toml
    #[arg(
        short = 'f',
        long = "experiment",
        visible_alias = "exp-file",
        alias = "exp_file",
        value_name = "FILE"
    )]
    experiment: Option<String>,
    /// Held-out images, with a folder per class [default: val, validation or test beside the data folder]
    #[arg(long, value_name = "DIR")]
    val: Option<PathBuf>,
    /// Keep the features of the first EPOCHS epochs [without a value: 1] in the output folder, and train all
    /// later epochs on them. Much faster, but not as published, where every epoch draws new views. Takes 4
    /// bytes per feature, image and epoch: 10.5 GB an epoch for ImageNet and ResNet-50
    #[arg(long, value_name = "EPOCHS", num_args = 0..=1, default_missing_value = "1", value_parser = clap::value_parser!(u32).range(1..))]
    cache_features: Option<u32>,
    #[command(flatten)]
    shared: SharedTrainOptions,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum EvalEncoder {
    /// The teacher, with its momentum statistics, as in the published results
    Teacher,
    /// The student, with its running statistics
    Student,
    /// The initial encoder, with statistics of the training images: the baseline of the architecture
    Random,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum PublishedHead {
    /// 80 epochs, learning rate 0.2 per 256 images with a cosine schedule
    Byol,
    /// 100 epochs, learning rate 30 per 256 images, divided by 10 after epochs 60 and 80
    Moco,
}

/// Runs the evaluation, and writes the last and the best accuracy to `out`.
pub fn eval(options: &EvalOptions, out: &mut impl std::io::Write) -> anyhow::Result<ExitCode> {
    let encoder = find(&options.run()?)?;
    let training = options.training(&encoder)?;
    let folder = output(training.shared.experiment_name.as_deref().unwrap_or_default())?;
    refuse_another_evaluation(&folder, &training.recipe(&training.experiment)?)?;
    let code = train(&training)?;
    if code == ExitCode::SUCCESS
        && let Some(verdict) = accuracy_summary(&folder)
    {
        write!(out, "{verdict}")?;
    }
    Ok(code)
}

/// Refuses a folder with results of another encoder or of other images.
fn refuse_another_evaluation(folder: &Path, recipe: &Recipe) -> Result<(), UsageError> {
    let mut warnings = Warnings::default();
    let is_begun = account(folder, &mut warnings).is_some_and(|account| account.ledger.end() > Step(0));
    let before = m2t_run_files::recipe(folder, &mut warnings).and_then(|record| record.recipe);
    let Some(before) = before.filter(|_| is_begun) else {
        return Ok(());
    };
    let other = if before.training.linear != recipe.training.linear {
        "of another state of the encoder"
    } else if before.run.evaluate_on != recipe.run.evaluate_on {
        "on other held-out images"
    } else {
        return Ok(());
    };
    Err(UsageError::new(format!(
        "{} holds an evaluation {other}; give this one a name of its own: m2t eval RUN --experiment-name NAME",
        folder.display()
    )))
}

struct EncoderCheckpoint {
    folder: PathBuf,
    manifest: Manifest,
}

impl EncoderCheckpoint {
    /// Returns the name of the run's output folder. If the checkpoint was copied elsewhere, returns the name of
    /// its recipe.
    fn run_name(&self) -> String {
        let siblings = self
            .folder
            .parent()
            .filter(|parent| parent.ends_with("checkpoints"));
        let run = siblings.and_then(Path::parent).and_then(Path::file_name);
        run.map_or_else(
            || self.manifest.recipe.name.clone(),
            |name| name.to_string_lossy().into_owned(),
        )
    }
}

/// Opens the newest checkpoint of a run, or `run` itself if it is a checkpoint.
fn find(run: &Path) -> Result<EncoderCheckpoint, UsageError> {
    let checkpoints = CheckpointFolder::of(run);
    let mut all = checkpoints
        .names()
        .into_iter()
        .flatten()
        .map(|name| checkpoints.path(&name));
    let folder = all
        .rfind(|folder| folder.join(MANIFEST_FILE).is_file())
        .unwrap_or_else(|| run.to_owned());
    let text = std::fs::read_to_string(folder.join(MANIFEST_FILE)).map_err(|_| {
        UsageError::new(format!(
            "{} holds no checkpoint; give a run's output folder, or the folder of one of its checkpoints",
            run.display()
        ))
    })?;
    let manifest: Manifest = serde_json::from_str(&text).map_err(|error| {
        UsageError::new(format!(
            "{} is not a manifest of this version of m2t ({error}); evaluate it with the version that wrote it",
            folder.join(MANIFEST_FILE).display()
        ))
    })?;
    if manifest.recipe.training.linear.is_some() {
        return Err(UsageError::new(format!(
            "{} holds a linear head, not an encoder; give the run that trained the encoder",
            folder.display()
        )));
    }
    let folder = std::path::absolute(&folder).map_err(|error| {
        UsageError::new(format!(
            "cannot find the absolute path of {}: {error}",
            folder.display()
        ))
    })?;
    Ok(EncoderCheckpoint { folder, manifest })
}

impl EvalOptions {
    /// Returns the run to evaluate. As published, --experiment-name names it if nothing else does.
    fn run(&self) -> Result<PathBuf, UsageError> {
        match (&self.run, &self.shared.experiment_name) {
            (Some(run), _) => Ok(run.clone()),
            (None, Some(name)) => output(name),
            (None, None) => Err(UsageError::new(
                "name the run to evaluate: m2t eval RUN, as in m2t eval outputs/my_run, or --experiment-name my_run; see m2t eval --help",
            )),
        }
    }

    /// Refuses a recipe that trains an encoder. That of a linear head is incomplete before the encoder is known.
    fn refuse_pretraining(&self) -> Result<(), UsageError> {
        let Some(experiment) = self.experiment.clone() else {
            return Ok(());
        };
        let shared = self.shared.clone();
        let options = TrainOptions { experiment, shared };
        let recipe = options.recipe(&options.experiment);
        if recipe.is_ok_and(|recipe| recipe.training.linear.is_none()) {
            return Err(UsageError::new(format!(
                "{} is a recipe for an encoder, not for a linear head; add base = \"linear_byol\" or \"linear_moco\" to it, or use m2t train",
                options.experiment
            )));
        }
        Ok(())
    }

    /// Converts the options to those of `m2t train`.
    fn training(&self, encoder: &EncoderCheckpoint) -> Result<TrainOptions, UsageError> {
        let mut shared = self.shared.clone();
        let (data, manifest) = (&shared.data, &encoder.manifest);
        self.refuse_pretraining()?;
        let cache = Cache::usual();
        let index = Index::open(data, &cache)
            .map_err(|error| UsageError::new(format!("{error}; name the training images with --data")))?;
        held_out::require_labels(&index).map_err(|error| UsageError::new(error.to_string()))?;
        let model = &manifest.recipe.model;
        let named = |value: serde_json::Value| value.to_string();
        let mut sets = vec![
            format!("arch={}", named(serde_json::json!(model.arch))),
            format!("channels={}", model.channels),
            format!("stem={}", named(serde_json::json!(model.stem))),
            format!("pixels={}", manifest.recipe.training.pixels),
            format!("augment.mean={:?}", manifest.recipe.augment.mean),
            format!("augment.std={:?}", manifest.recipe.augment.std),
            format!("linear.side={}", named(serde_json::json!(self.side.name()))),
            format!("linear.digest={:?}", manifest.state_digest),
            format!("linear.classes={}", index.classes().count()),
            format!("run.encoder={}", quoted(&encoder.folder)?),
        ];
        if let Some(val) = &self.val {
            let val = std::path::absolute(val).map_err(|error| {
                UsageError::new(format!(
                    "cannot find the absolute path of --val {}: {error}",
                    val.display()
                ))
            })?;
            sets.push(format!("run.evaluate_on={}", quoted(&val)?));
        }
        sets.extend(self.cache_features.map(|draws| format!("linear.draws={draws}")));
        sets.append(&mut shared.run.set);
        shared.run.set = sets;
        let own = self.experiment.as_deref();
        let experiment = own.unwrap_or(self.head.preset()).to_owned();
        let mut options = TrainOptions { experiment, shared };
        let recipe = options.recipe(&options.experiment)?;
        match held_out::of_run(&recipe, &index, &cache) {
            Ok(Some(_)) => {}
            Ok(None) => {
                let problem = "run.evaluate = \"off\" leaves nothing to evaluate; leave it out";
                return Err(UsageError::new(problem));
            }
            Err(HeldOutError::Missing(folder)) => {
                return Err(UsageError::new(format!(
                    "there are no held-out images: {} does not exist; name their folder with --val",
                    folder.display()
                )));
            }
            Err(error) => return Err(UsageError::of(error)),
        }
        if self.run.is_none() || options.shared.experiment_name.is_none() {
            let name = format!("{}-{}-{}", encoder.run_name(), recipe.name, self.side.name());
            options.shared.experiment_name = Some(name);
        }
        Ok(options)
    }
}

/// Returns `path` as a TOML string.
fn quoted(path: &Path) -> Result<String, UsageError> {
    let text = path.to_str().ok_or_else(|| {
        UsageError::new(format!(
            "the path {} is not UTF-8; rename the folder",
            path.display()
        ))
    })?;
    Ok(serde_json::json!(text).to_string())
}

impl EvalEncoder {
    fn name(self) -> &'static str {
        match self {
            Self::Teacher => "teacher",
            Self::Student => "student",
            Self::Random => "random",
        }
    }
}

impl PublishedHead {
    fn preset(self) -> &'static str {
        match self {
            Self::Byol => "linear_byol",
            Self::Moco => "linear_moco",
        }
    }
}

/// Formats the last and the best result of the linear evaluation. Returns `None` before the first.
fn accuracy_summary(folder: &Path) -> Option<String> {
    let mut lines = m2t_run_files::evaluations(folder, &mut Warnings::default()).ok()?;
    lines.retain(|line| line.method == Method::Linear);
    let (last, mut best) = (lines.last()?, lines.first()?);
    for line in &lines {
        if line.n_correct > best.n_correct {
            best = line;
        }
    }
    let mut text = String::new();
    for (name, line) in [("last", last), ("best", best)] {
        let _ = writeln!(
            text,
            "{name}  {:.2} % top-1, {:.2} % top-5 of {} held-out images, after epoch {}",
            100.0 * line.top1,
            100.0 * line.top5,
            line.n_images,
            line.epoch
        );
    }
    Some(text)
}

#[cfg(test)]
mod tests {
    use m2t_common::Generation;
    use m2t_common::Step;
    use m2t_common::evaluation::{EncoderKind, EvaluationLine};
    use m2t_run_files::EVALUATIONS;

    use super::*;

    fn line(epoch: u64, method: Method, n_correct: u64) -> String {
        let line = EvaluationLine {
            step: Step(epoch * 10),
            epoch,
            generation: Generation(1),
            encoder: EncoderKind::Teacher,
            method,
            top1: n_correct as f64 / 200.0,
            top5: 0.95,
            n_correct,
            n_correct5: 190,
            n_images: 200,
            n_memory: 1000,
            seconds: 1.0,
            settings: None,
        };
        serde_json::to_string(&line).unwrap()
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

    #[test]
    fn a_folder_without_a_checkpoint_is_refused() {
        let folder = tempfile::tempdir().unwrap();
        let refused = find(folder.path()).map(|found| found.folder).unwrap_err();
        assert!(refused.to_string().contains("holds no checkpoint"), "{refused}");
        std::fs::write(folder.path().join(MANIFEST_FILE), "{}").unwrap();
        let refused = find(folder.path()).map(|found| found.folder).unwrap_err();
        assert!(refused.to_string().contains("is not a manifest"), "{refused}");
    }
}

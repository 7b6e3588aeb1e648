//! `m2t eval`: the published linear evaluation, as a run of `m2t train` with another recipe.
//!
//! It therefore works on several machines, survives failures and can be resumed. This module sets the recipe
//! keys that depend on the encoder and on the data.

mod folder;

use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, ValueEnum};
use m2t_common::protocol::manifest::Manifest;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::recipe::RulesVersion;
use m2t_common::recipe::presets::USUAL_DATA;
use m2t_common::{Recipe, UsageError, refuse, usage};
use m2t_data::held_out::HeldOutError;
use m2t_data::{Cache, Index, IndexError, Opener, held_out};
use m2t_decision::{StoredRun, Undecided};
use m2t_program::log::write_stderr;
use m2t_run_files::{DataLocation, Warnings, checkpoints, quality};

use super::options::{SharedTrainOptions, TrainOptions, folder_in_outputs};
use super::run_programs;
use crate::data::run_images::open_images_of;
use crate::data::with_archive_bar;
use crate::launch::RECIPE;
use crate::value_name;

const EXAMPLES: &str = "\
Examples:
  m2t eval outputs/8x_v100_100e
  m2t eval outputs/try -d cpu:2 -b 64 --data photographs/train --head moco
  m2t eval outputs/try -d cpu:2 --data photographs/train --side random \\
      --experiment-name baseline
  m2t eval outputs/try -d cpu:2 --data photographs/train --cache-features 4
  m2t eval -b 256 -d 0-7 --experiment-name my_run -f linear_eval_exp_byol.py

As published, --experiment-name my_run without RUN evaluates outputs/my_run. The
result is in a folder of its own, outputs/my_run-linear_byol-teacher.

Without --data, and without a folder data/imagenet_train, the images are those of
the run. By default, the held-out images are those of a folder such as val or test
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
    /// Take the run's best evaluated checkpoint, by its mIoU or else its k-NN accuracy, instead of its newest
    #[arg(long)]
    best: bool,
    /// Output folder of the evaluation [default: outputs/RUN-RECIPE-SIDE]
    #[arg(short, long, value_name = "DIR")]
    output: Option<PathBuf>,
    /// Encoder to evaluate
    #[arg(long, default_value = "teacher")]
    side: EvalEncoder,
    /// Published head, with its schedule
    #[arg(long, default_value = "byol", help_heading = RECIPE)]
    head: PublishedHead,
    /// Recipe of the linear head, instead of --head: a published file, or your own ending in .toml
    #[arg(
        short = 'f',
        long = "experiment",
        visible_alias = "exp-file",
        alias = "exp_file",
        value_name = "FILE",
        help_heading = RECIPE
    )]
    experiment: Option<String>,
    /// Held-out images with classes, in a folder, a pack or archives [default: a folder such as val or test beside the data folder]
    #[arg(long, value_name = "DIR")]
    val: Option<PathBuf>,
    /// Keep the features of the first EPOCHS epochs [without a value: 1] in the output folder, and train all
    /// later epochs on them. Much faster, but not as published, where every epoch draws new views. Takes 4
    /// bytes per feature, image and epoch: 10.5 GB per epoch for ImageNet and ResNet-50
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
    // As published, --experiment-name names the run if nothing else does.
    let run = match (&options.run, &options.shared.experiment_name) {
        (Some(run), _) => run.clone(),
        (None, Some(name)) => folder_in_outputs(name)?,
        (None, None) => refuse!(
            "name the run to evaluate: m2t eval RUN, as in m2t eval outputs/my_run, or --experiment-name my_run; see m2t eval --help"
        ),
    };
    let run = if options.best {
        quality::best_folder(&run).map_err(UsageError::of)?
    } else {
        run
    };

    let encoder = find(&run)?;
    let training = options.with_data_of(&encoder).training(&encoder)?;
    let folder = training.output("")?;
    folder::refuse_another_evaluation(&folder, &recipe_of(&training)?)?;

    let code = run_programs(&training)?.code;
    if code == ExitCode::SUCCESS {
        write!(out, "{}", accuracy_summary(&folder).unwrap_or_default())?;
    }
    Ok(code)
}

/// Returns the recipe of an evaluation, with the rules of one that has begun in its folder.
fn recipe_of(options: &TrainOptions) -> Result<Recipe, UsageError> {
    let request = options.request(&options.experiment)?;
    let stored = match options.output(request.base.name()) {
        Ok(output) => StoredRun::read(&output)?,
        Err(_) => StoredRun::default(),
    };
    Ok(Undecided::new(request, &stored)?.provisional)
}

struct EncoderCheckpoint {
    folder: PathBuf,
    manifest: Manifest,
}

/// Opens the newest checkpoint of a run, or `run` itself if it is a checkpoint.
fn find(run: &Path) -> Result<EncoderCheckpoint, UsageError> {
    let folder = &crate::find_checkpoint(run);
    let shown = folder.display();
    if folder == run && !checkpoints::is_checkpoint(run) {
        refuse!(
            "{shown} holds no checkpoint; give a run's output folder, or the folder of one of its checkpoints"
        );
    }

    let manifest = checkpoints::read_manifest(folder).map_err(|damage| {
        usage!("{shown} is not a valid checkpoint: {damage}; give another, or evaluate it with the version that wrote it")
    })?;
    if manifest.recipe.training.linear.is_some() {
        refuse!("{shown} holds a linear head, not an encoder; give the run that trained the encoder");
    }
    let folder = absolute(folder)?;
    Ok(EncoderCheckpoint { folder, manifest })
}

impl EvalOptions {
    /// Takes the images of the encoder's run, unless the user has named others or has those of the published recipe.
    fn with_data_of(&self, encoder: &EncoderCheckpoint) -> Self {
        let mut options = self.clone();
        let usual = Path::new(USUAL_DATA);
        if options.shared.data != [usual] || Index::exists(usual) {
            return options;
        }
        let Some(location) = checkpoints::run_of(&encoder.folder).and_then(DataLocation::of) else {
            return options;
        };

        write_stderr(&format!(
            "m2t: evaluating on the run's data, {}",
            location.path.display()
        ));
        options.shared.data = vec![location.path];

        let run = &encoder.manifest.recipe.run;
        if options.val.is_none()
            && !run.evaluates_within_data()
            && !held_out::is_default(&encoder.manifest.recipe)
            && let Ok(held_out) = quoted(&run.evaluate_on)
        {
            let set = format!("run.evaluate_on={held_out}");
            options.shared.run.set.insert(0, set);
        }
        options
    }

    /// Converts the options to those of `m2t train`. An evaluation that has begun keeps the classes that it found.
    fn training(&self, encoder: &EncoderCheckpoint) -> Result<TrainOptions, UsageError> {
        let has_first_rules = |options: &TrainOptions| {
            recipe_of(options).is_ok_and(|recipe| recipe.images.listing == RulesVersion::V1)
        };
        match self.training_by(encoder, RulesVersion::NEWEST) {
            Ok(options) if !has_first_rules(&options) => Ok(options),
            newest => match self.training_by(encoder, RulesVersion::V1) {
                Ok(options) if has_first_rules(&options) => Ok(options),
                _ => newest,
            },
        }
    }

    /// Lists the images by this version of the rules.
    fn training_by(
        &self,
        encoder: &EncoderCheckpoint,
        listing: RulesVersion,
    ) -> Result<TrainOptions, UsageError> {
        let preset = format!("linear_{}", value_name(&self.head));
        let mut options = TrainOptions {
            distill: None,
            live: super::options::LiveOptions::default(),
            images: Vec::new(),
            held_out: m2t_decision::HeldOutArgs::default(),
            init: None,
            output: self.output.clone(),
            experiment: self.experiment.clone().unwrap_or(preset),
            shared: self.shared.clone(),
        };

        // The recipe of a linear head is incomplete before the encoder is known.
        let recipe = recipe_of(&options);
        if recipe.is_ok_and(|recipe| recipe.training.linear.is_none()) {
            refuse!(
                "{} is a recipe for an encoder, not for a linear head; add base = \"linear_byol\" or \"linear_moco\" to it, or use m2t train",
                options.experiment
            );
        }

        let cache = Cache::usual();
        let name = self.usual_name(encoder, options.request(&options.experiment)?.base.name());
        let output = if self.is_named_after_encoder() {
            folder_in_outputs(&name)?
        } else {
            options.output(&name)?
        };
        let stored = StoredRun::read(&output)?;
        let index = with_archive_bar(|progress| {
            let opener = Opener::new(&cache).with_listing(listing).with_progress(progress);
            match stored.begun.as_ref().filter(|_| stored.data.is_some()) {
                Some(begun) => open_images_of(&stored, opener, &options.data(), begun),
                None => opener.open(&options.data()),
            }
        });
        let index = index.map_err(|error| match error {
            IndexError::Missing(_) => usage!("{error}; name the training images with --data"),
            _ => UsageError::of(error),
        })?;
        held_out::require_labels(&index).map_err(|error| usage!("{error}"))?;

        // The user's keys come later, and win.
        options.shared.run.set.splice(..0, self.sets(encoder, &index)?);
        if self.experiment.is_none() {
            let smaller = smaller_batch(&recipe_of(&options)?, index.n_samples());
            options.shared.run.set.splice(..0, smaller);
        }

        let recipe = recipe_of(&options)?;
        match held_out::of_run(&recipe, &index, &cache) {
            Ok(Some(_)) => {}
            Ok(None) => refuse!("run.evaluate = \"off\" leaves nothing to evaluate; leave it out"),
            Err(HeldOutError::Missing(folder)) => refuse!(
                "there are no held-out images: {} does not exist; name their folder with --val",
                folder.display()
            ),
            Err(error) => return Err(UsageError::of(error)),
        }

        if self.is_named_after_encoder() {
            let name = self.usual_name(encoder, &recipe.name);
            let former = self.former_name(encoder);
            options.shared.experiment_name = Some(folder::choose_name(name, former, &recipe));
        }
        Ok(options)
    }

    fn is_named_after_encoder(&self) -> bool {
        self.output.is_none() && (self.run.is_none() || self.shared.experiment_name.is_none())
    }

    fn usual_name(&self, encoder: &EncoderCheckpoint, recipe: &str) -> String {
        // A checkpoint that was copied out of its run is named after its recipe.
        let run = run_name(&encoder.folder).unwrap_or(&encoder.manifest.recipe.name);
        let best = if self.best { "-best" } else { "" };
        format!("{run}{best}-{recipe}-{}", value_name(&self.side))
    }

    /// Returns the name that the first release gave the evaluation: after the encoder's recipe and `--head`.
    fn former_name(&self, encoder: &EncoderCheckpoint) -> String {
        let recipe = &encoder.manifest.recipe.name;
        format!(
            "{recipe}-linear_{}-{}",
            value_name(&self.head),
            value_name(&self.side)
        )
    }

    /// Returns the recipe keys that depend on the encoder, the data and the options.
    fn sets(&self, encoder: &EncoderCheckpoint, index: &Index) -> Result<Vec<String>, UsageError> {
        let recipe = &encoder.manifest.recipe;
        let mut sets = vec![
            format!("pixels={}", recipe.training.pixels),
            format!("augment.mean={:?}", recipe.augment.mean),
            format!("augment.std={:?}", recipe.augment.std),
            format!("images.background={:?}", recipe.images.background),
            format!("images.bands={}", recipe.images.bands),
            format!("linear.side={:?}", value_name(&self.side)),
            format!("linear.digest={:?}", encoder.manifest.state_digest),
            format!("linear.classes={}", index.n_class_folders()),
            format!("run.encoder={}", quoted(&encoder.folder)?),
        ];
        sets.extend(recipe.augment.framing().sets());
        sets.extend(recipe.model.encoder_sets());

        let ranges = recipe.value_ranges().by_key();
        sets.extend(ranges.map(|(key, range)| format!("images.{key}={range}")));
        if let Some(val) = &self.val {
            let val = m2t_data::data_paths::absolute(val)?;
            sets.push(format!("run.evaluate_on={}", quoted(&val)?));
        }
        sets.extend(self.cache_features.map(|draws| format!("linear.draws={draws}")));
        Ok(sets)
    }
}

/// Returns the keys that fit a published head to fewer images than its batch has. Its learning rate follows the batch.
fn smaller_batch(recipe: &Recipe, n_images: u64) -> Vec<String> {
    if n_images >= recipe.global_batch() {
        return Vec::new();
    }

    let world = u64::from(recipe.training.world);
    let batch = (n_images / world).max(2) * world;
    vec![format!("batch={batch}")]
}

/// Returns the name of the output folder that holds a checkpoint.
fn run_name(checkpoint: &Path) -> Option<&str> {
    checkpoints::run_of(checkpoint)?.file_name()?.to_str()
}

fn absolute(path: &Path) -> Result<PathBuf, UsageError> {
    std::path::absolute(path)
        .map_err(|error| usage!("cannot find the absolute path of {}: {error}", path.display()))
}

/// Returns `path` as a TOML string.
fn quoted(path: &Path) -> Result<String, UsageError> {
    serde_json::to_string(path)
        .map_err(|_| usage!("the path {} is not UTF-8; rename the folder", path.display()))
}

/// Formats the last and the best result of the linear evaluation. Returns `None` before the first.
fn accuracy_summary(folder: &Path) -> Option<String> {
    let mut lines = m2t_run_files::evaluations(folder, &mut Warnings::default()).ok()?;
    lines.retain(|line| line.method == Method::Linear);

    // The earliest of equal results.
    let best = lines.iter().rev().max_by_key(|line| line.n_correct)?;
    let [last, best] = [lines.last()?, best].map(accuracy);
    Some(format!("last  {last}\nbest  {best}\n"))
}

fn accuracy(line: &EvaluationLine) -> String {
    let top1 = 100.0 * line.top1;
    let top5 = 100.0 * line.top5;
    let n = line.n_images;
    let epoch = line.epoch;
    format!("{top1:.2} % top-1, {top5:.2} % top-5 of {n} held-out images, after epoch {epoch}")
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::EncoderKind;
    use m2t_common::{Generation, Step};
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
            segmentation: None,
            n_images: 200,
            n_memory: 1000,
            seconds: 1.0,
            settings: None,
            context: None,
            pixels: None,
            outcomes: None,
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
        std::fs::write(folder.path().join("manifest.json"), "{}").unwrap();
        let refused = find(folder.path()).map(|found| found.folder).unwrap_err();
        assert!(refused.to_string().contains("is not a manifest"), "{refused}");
    }
}

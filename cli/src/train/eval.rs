//! `m2t eval`: a linear evaluation, as a run of `m2t train` with another recipe.
//!
//! It therefore works on several machines, survives failures and can be resumed. This module finds the encoder, the images and the
//! output folder. [`LinearEvaluation`] has the recipe keys that depend on them.

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::builder::Resettable;
use clap::{Args, ValueEnum};
use m2t_common::recipe::Inputs;
use m2t_common::recipe::presets::USUAL_DATA;
use m2t_common::{Recipe, Step, UsageError, refuse};
use m2t_data::{Index, held_out};
use m2t_decision::request::{RECIPE, folder_in_outputs, plain_name, with_default};
use m2t_decision::{EncoderCheckpoint, Fit, LinearEvaluation, RunRequest};
use m2t_machine::devices::Devices;
use m2t_machine::gpus::ChosenDevices;
use m2t_program::log::write_stderr;
use m2t_run_files::{DataLocation, Warnings, WeightsSource, account, checkpoints};

use super::options::{SharedTrainOptions, TrainOptions};
use super::train;
use crate::value_name;

const HELD_OUT: &str = "Held-out images with classes, in a folder, a pack or archives. May be given several times, for an accuracy on each [default: a folder such as val or test beside the data folder]";

const EXAMPLES: &str = "\
Examples:
  m2t eval outputs/8x_v100_100e
  m2t eval outputs/try --head grid --val imagenet/val --val imagenet-r -o head
  m2t eval head --val imagenet-a
  m2t eval outputs/try -d cpu:2 -b 64 --data photographs/train --head moco
  m2t eval outputs/try -d cpu:2 --data photographs/train --side random \\
      --experiment-name baseline
  m2t eval outputs/try -d cpu:2 --data photographs/train --cache-features 4
  m2t eval -b 256 -d 0-7 --experiment-name my_run -f linear_eval_exp_byol.py

As published, --experiment-name my_run without RUN evaluates outputs/my_run. The
result is in a folder of its own, outputs/my_run-linear_byol-teacher.
That keeps a copy of the encoder, so RUN may train on meanwhile. If RUN is such a
folder, its finished head is tested on the sets of --val, on one device.

Without --data, and without a folder data/imagenet_train, the images are those of
the run. By default, the held-out images are those of a folder such as val or test
beside the data folder, or of imagenet_val beside imagenet_train. Each of them
counts once, on any number of devices. MACHINE and MACHINE_TOTAL spread the
evaluation over several machines, as for m2t train.

Exit codes: 0 the evaluation finished; 2 invalid options or input; 3 the run
failed and cannot continue; 4 the run was stopped by hand.";

#[derive(Args, Clone, Debug)]
#[command(after_help = EXAMPLES, args_override_self = true)]
#[command(
    mut_arg("experiment", |arg| arg.help("Recipe of the linear head, instead of --head: a published file, or your own ending in .toml")),
    mut_arg("output", |arg| with_default("outputs/RUN-RECIPE-SIDE")(arg).conflicts_with(Resettable::Reset)),
    mut_arg("val", |arg| arg.help(HELD_OUT)),
    mut_arg("init", |arg| arg.hide(true)),
    mut_arg("distill", |arg| arg.hide(true))
)]
pub struct EvalOptions {
    /// Output folder of a run, for its newest checkpoint; folder of one checkpoint; or any weights that --init takes [default:
    /// the folder in outputs/ that --experiment-name names]
    run: Option<PathBuf>,
    /// Take the run's best evaluated checkpoint, by its mIoU or else its k-NN accuracy, instead of its newest
    #[arg(long)]
    best: bool,
    /// Encoder to evaluate
    #[arg(long, default_value = "teacher")]
    side: EvalEncoder,
    /// Linear head, with its schedule
    #[arg(long, default_value = "byol", help_heading = RECIPE)]
    head: HeadPreset,
    /// Keep the features of the first EPOCHS epochs [without a value: 1] in the output folder, and train all
    /// later epochs on them. Much faster, but not as published, where every epoch draws new views. Takes 4
    /// bytes per feature, image and epoch: 10.5 GB per epoch for ImageNet and ResNet-50
    #[arg(long, value_name = "EPOCHS", num_args = 0..=1, default_missing_value = "1", value_parser = clap::value_parser!(u32).range(1..))]
    cache_features: Option<u32>,
    #[command(flatten)]
    request: RunRequest,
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
enum HeadPreset {
    /// 80 epochs, learning rate 0.2 per 256 images with a cosine schedule
    Byol,
    /// 100 epochs, learning rate 30 per 256 images, divided by 10 after epochs 60 and 80
    Moco,
    /// Twelve learning rates at once, in about ten epochs; val chooses the best head if --val names other images, and otherwise a tenth of the training images
    Grid,
}

/// Runs the evaluation, and writes the last and the best accuracy to `out`.
pub fn eval(options: &EvalOptions, out: &mut impl std::io::Write) -> anyhow::Result<ExitCode> {
    if options.request.init.is_some() || options.request.distill.is_some() {
        refuse!("m2t eval takes no weights as m2t train --init and --distill do; name the encoder as RUN");
    }

    if let Some(head) = &options.run
        && begun_with(head).is_some_and(|recipe| recipe.training.linear.is_some())
        && !options.request.val.is_empty()
    {
        return options.test_again(head);
    }

    let linear = options.evaluation()?;
    let mut request = options.request.clone();
    (request.experiment).get_or_insert_with(|| format!("linear_{}", value_name(&options.head)));
    let side = format!("linear.side={:?}", value_name(&options.side));
    let draws = options
        .cache_features
        .map(|draws| format!("linear.draws={draws}"));
    let best = Inputs::sets(|inputs| inputs.is_best_encoder = options.best)?;
    request
        .set
        .splice(..0, [side].into_iter().chain(draws).chain(best));

    let folder = match linear.open() {
        Ok(encoder) => {
            let location = checkpoints::run_of(&encoder.folder).and_then(DataLocation::of);
            take_data(location, &encoder.manifest.recipe, &mut request);
            options.folder(&encoder, &request)?
        }
        Err(error) => options
            .continue_without_source(&linear, &mut request)
            .ok_or(error)?,
    };
    request.output = Some(folder);

    let training = TrainOptions {
        run: request,
        linear: Some(linear),
        shared: options.shared.clone(),
        ..TrainOptions::default()
    };
    train(&training, out)
}

impl EvalOptions {
    /// Passes a trained head and its test sets on to the trainer.
    fn test_again(&self, head: &Path) -> anyhow::Result<ExitCode> {
        const KEEP_DUPLICATES: &str = "run.keep_duplicates=true";
        let request = &self.request;
        let others = RunRequest {
            val: Vec::new(),
            data: Vec::new(),
            set: request
                .set
                .iter()
                .filter(|set| *set != KEEP_DUPLICATES && !set.starts_with("threads_per_device="))
                .cloned()
                .collect(),
            ..request.clone()
        };
        if !others.options().is_empty()
            || self.best
            || self.side != EvalEncoder::Teacher
            || self.cache_features.is_some()
        {
            refuse!(
                "{} has a trained head, which is only tested; leave out all options but --val, --data and --devices, or name the run that \
                 trained its encoder",
                head.display()
            );
        }

        let mut arguments: Vec<OsString> = vec!["test-head".into()];
        for (option, paths) in [("--val", &request.val), ("--data", &request.data)] {
            arguments.extend(paths.iter().flat_map(|path| [option.into(), path.into()]));
        }
        if request.set.iter().any(|set| set == KEEP_DUPLICATES) {
            arguments.push("--keep-duplicates".into());
        }
        let devices = match &self.shared.devices {
            Some(devices) => devices.clone(),
            None => {
                let trainer = crate::sibling_program("m2t-trainer")?;
                ChosenDevices::by_default(&trainer, m2t_program::log::write_stderr)?.devices
            }
        };
        if let Devices::Gpus(gpus) = devices {
            arguments.extend(gpus.first().map(|gpu| format!("--gpu={gpu}").into()));
        }

        arguments.extend(["--".into(), head.into()]);
        crate::run_trainer(&arguments)
    }

    fn evaluation(&self) -> Result<LinearEvaluation, UsageError> {
        // As published, --experiment-name names the run if nothing else does.
        let run = match (&self.run, &self.request.experiment_name) {
            (Some(run), _) => run.clone(),
            (None, Some(name)) => folder_in_outputs(name)?,
            (None, None) => refuse!(
                "name the run to evaluate: m2t eval RUN, as in m2t eval outputs/my_run, or --experiment-name my_run; see m2t eval --help"
            ),
        };
        // A recipe that the user has named keeps its batch, and a grid has rules for it.
        let fit = match self.request.experiment {
            None if self.head != HeadPreset::Grid => Fit::Batch,
            _ => Fit::Nothing,
        };

        crate::start_log();
        let source = WeightsSource::parse(&run.to_string_lossy());
        Ok(if self.best {
            LinearEvaluation::of_best(&run, fit)
        } else if is_model(&source) {
            LinearEvaluation::of_weights(source, fit)
        } else {
            LinearEvaluation::of_run(&run, fit)
        })
    }

    /// Returns the output folder, which is named after the encoder unless an option names it.
    fn folder(&self, encoder: &EncoderCheckpoint, request: &RunRequest) -> Result<PathBuf, UsageError> {
        if let Some(named) = self.named_folder()? {
            return Ok(named);
        }

        let EncoderCheckpoint { folder, manifest, .. } = encoder;
        let model = self
            .run
            .as_deref()
            .filter(|run| is_model(&WeightsSource::parse(&run.to_string_lossy())));
        let model = model.map(|model| plain_name(&model.file_name().unwrap_or_default().to_string_lossy()));
        let run = model
            .as_deref()
            .or_else(|| checkpoints::run_of(folder)?.file_name()?.to_str());
        // A checkpoint that was copied out of its run is named after its recipe.
        self.usual_folder(run.unwrap_or(&manifest.recipe.name), request)
    }

    fn named_folder(&self) -> Result<Option<PathBuf>, UsageError> {
        let is_named = self.run.is_some() || self.request.output.is_some();
        Ok(self.request.named_output()?.filter(|_| is_named))
    }

    fn usual_folder(&self, run: &str, request: &RunRequest) -> Result<PathBuf, UsageError> {
        let best = if self.best { "-best" } else { "" };
        let side = value_name(&self.side);
        folder_in_outputs(&format!("{run}{best}-{}-{side}", request.base()?.name()))
    }

    /// Returns the folder of an evaluation that has begun, or that its mirror may hold, and takes its images unless others are named.
    fn continue_without_source(
        &self,
        linear: &LinearEvaluation,
        request: &mut RunRequest,
    ) -> Option<PathBuf> {
        let source = linear.source.location();
        let run = checkpoints::run_of(source)
            .unwrap_or(source)
            .file_name()?
            .to_str()?;
        let usual = || self.usual_folder(run, request).ok();
        let folder = self.named_folder().ok()?.or_else(usual)?;

        match begun_with(&folder) {
            Some(recipe) => take_data(DataLocation::of(&folder), &recipe, request),
            None if request.mirror.is_some() => {}
            None => return None,
        }
        Some(folder)
    }
}

/// Whether `source` is anything but a run or a checkpoint, which may be gone.
fn is_model(source: &WeightsSource) -> bool {
    let path = source.location();
    let is_run = m2t_run_files::require_run(path).is_ok()
        || checkpoints::is_checkpoint(&checkpoints::find_unverified(path));
    let has_files = path.is_file() || m2t_weights::import::has_model(path);
    source.options().next().is_some()
        || (!is_run && has_files)
        || m2t_weights::import::public_name(source.as_str()).is_some()
}

/// Takes the images of a run with `recipe`, unless the user has named others or has those of the published recipe.
fn take_data(location: Option<DataLocation>, recipe: &Recipe, request: &mut RunRequest) {
    let usual = Path::new(USUAL_DATA);
    let Some(location) = location.filter(|_| request.data() == usual && !Index::exists(usual)) else {
        return;
    };

    write_stderr(&format!(
        "m2t: evaluating on the run's data, {}",
        location.path.display()
    ));
    if request.annotated.annotations.is_empty() {
        request.annotated.annotations = recipe.run.annotation_options().paths_at(&location.path);
    }
    request.data = vec![location.path];

    if request.val.is_empty()
        && !recipe.run.evaluates_within_data()
        && !held_out::is_default(recipe)
        && let Ok(held_out) = serde_json::to_string(&recipe.run.evaluate_on)
    {
        request.set.insert(0, format!("run.evaluate_on={held_out}"));
    }
}

/// Returns the recipe of the run in `folder`, if it has taken a step.
fn begun_with(folder: &Path) -> Option<Recipe> {
    let mut warnings = Warnings::default();
    if account(folder, &mut warnings)?.ledger.end() == Step(0) {
        return None;
    }
    m2t_run_files::recipe(folder, &mut warnings)?.recipe
}

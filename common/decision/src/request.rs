//! The request for a run: the options that `m2t train`, `launch`, `recipe`, `doctor`, `eval` and the coordinator share.
//!
//! A new option is a field of [`RunRequest`] and a row in [`RunRequest::options`]. Every command then takes it, and passes it to
//! the coordinator. The commands differ only in their defaults.

use std::ffi::OsString;
use std::path::{Path, PathBuf};

use clap::{Arg, value_parser};
use itertools::Itertools;
use m2t_bucket::data_paths;
use m2t_common::recipe::keys::Key;
use m2t_common::recipe::presets::{self, USUAL_DATA};
use m2t_common::recipe::{
    Base, EvaluationMode, Facts, Inputs, LossFunction, Method, Request, ValueOrigin, automatic, decide, key,
};
use m2t_common::{Recipe, UsageError, refuse, usage};
use m2t_program::annotations::AnnotationArgs;
use m2t_program::time::TimeBudget;
use m2t_run_files::{DataLocation, WeightsOption, WeightsSource, begun_recipe, read_recipe};

use crate::branch::{self, Parent};
use crate::stored::StoredRun;

/// Headings in the help.
pub const RECIPE: &str = "Recipe options";
pub const MACHINES: &str = "Cluster options";

/// The options that leave the recipe as it is, and take effect only when a run starts.
const OF_START: [&str; 4] = ["--extend", "--start-devices", "--min-devices", "--mirror"];

#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
#[command(mut_arg("time", |arg| arg.help_heading(RECIPE)), mut_arg("until", |arg| arg.help_heading(RECIPE)))]
pub struct RunRequest {
    /// Recipe: automatic, which m2t chooses for the images and devices; a published run by name (`m2t recipe` lists them) or by
    /// the path of its file; an experiment file ending in .toml; or the recipe.json of a run
    #[arg(short = 'f', long, visible_alias = "exp-file", alias = "exp_file")]
    #[arg(value_name = "PRESET|FILE.toml", help_heading = RECIPE)]
    pub experiment: Option<String>,
    /// Training images on every machine: a folder, a pack, archives or a list. May be given several times; a worker's own --data
    /// takes precedence
    #[arg(long, value_name = "DIR")]
    pub data: Vec<PathBuf>,
    /// Held-out images with classes, in any form that the training images may have. May be given several times [default: a
    /// split such as val beside the training images; only a linear evaluation takes one called test]
    #[arg(long, value_name = "DIR")]
    pub val: Vec<PathBuf>,
    #[command(flatten)]
    pub annotated: AnnotationArgs,
    /// Output folder. A run that it holds continues with its own recipe and images. Machines that do not see it send their checkpoints over the network
    #[arg(short, long, value_name = "DIR", conflicts_with = "experiment_name")]
    pub output: Option<PathBuf>,
    /// Use the output folder outputs/NAME
    #[arg(long, visible_alias = "expn", alias = "experiment_name", value_name = "NAME")]
    pub experiment_name: Option<String>,
    /// Begin with pretrained weights: a file, a folder, a run, or a model's name on the Hugging Face hub
    ///
    /// Network and rates follow the weights, unless an experiment file or --set names them. Options of m2t import go behind them, as in
    /// old.pth#key=student#input=caffe. A backbone file brings any other network; write FILE#random if its weights are not pretrained.
    /// RUN#continue also keeps the heads, the method and the teacher of a run. CHECKPOINT#branch goes on from that step, with its
    /// whole state, recipe and images, and with the keys that you change. With -f linear_byol or linear_moco, the weights are the frozen
    /// encoder of a linear evaluation
    #[arg(long, value_name = "WEIGHTS", help_heading = RECIPE)]
    pub init: Option<WeightsSource>,
    /// Distil a frozen model instead of training with Momentum² Teacher
    ///
    /// It may be a ViT, DINOv2, DINOv3, ConvNeXt, ResNet or MobileNetV3, as a file, a
    /// folder, a run, or hf://owner/name on the Hugging Face hub; or any model's features of the images, as a file
    #[arg(long, value_name = "MODEL", help_heading = RECIPE)]
    pub distill: Option<WeightsSource>,
    /// The method: momentum2_teacher, byol, infonce, infonce_student, simclr, moco_v3, dino, swav, barlow_twins, vicreg or lejepa, each
    /// with heads and views that suit it; or a file of m2t.save_loss. This sets the key loss
    #[arg(long, value_name = "NAME|FILE", help_heading = RECIPE)]
    pub loss: Option<PathBuf>,
    /// Images per step over all machines [default: the recipe's]
    #[arg(short, long = "batch-size", alias = "batch_size", value_name = "N", help_heading = RECIPE)]
    pub batch: Option<u64>,
    /// Length of the run in epochs [default: the recipe's]
    #[arg(long, value_name = "N", help_heading = RECIPE)]
    pub epochs: Option<u64>,
    /// Learning rate for a batch of 256, the key lr256. The peak rate is this times batch / 256 [default: the recipe's]
    #[arg(long, alias = "learning-rate", value_name = "RATE", help_heading = RECIPE)]
    pub lr: Option<f64>,
    /// Seed of initialisation, sample order and augmentation [default: the recipe's]
    #[arg(long, value_name = "N", help_heading = RECIPE)]
    pub seed: Option<u64>,
    #[command(flatten)]
    pub deadline: DeadlineArgs,
    /// Override a recipe key, for example lr256=0.3 or augment.hue=0.05; can be repeated
    #[arg(long, value_name = "KEY=VALUE", help_heading = RECIPE)]
    pub set: Vec<String>,
    /// Train a finished run longer, from its last state on, with more --epochs or with --time
    #[arg(long, help_heading = RECIPE)]
    pub extend: bool,
    /// Number of ranks, which share each batch. Fewer devices host several ranks each [default: the recipe's]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), help_heading = MACHINES)]
    pub world: Option<u32>,
    /// Number of devices for which a new run waits, over all machines and without a time limit [default: --min-devices if that is
    /// given; else all, or half of them once no machine has joined for two minutes]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), help_heading = MACHINES)]
    pub start_devices: Option<u32>,
    /// Smallest number of devices with which a run that has begun continues [default: 1]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..), help_heading = MACHINES)]
    pub min_devices: Option<u32>,
    /// Let the devices share each batch by their speed, so that a lost or slow device costs only its share. The result then
    /// depends on which devices took part. A run keeps this once it is on
    #[arg(long, help_heading = MACHINES)]
    pub elastic: bool,
    /// Keep a copy of the run in a bucket. If the output folder is empty or damaged, continue from that copy
    #[arg(long, value_name = "s3://BUCKET/FOLDER")]
    pub mirror: Option<String>,
    /// Whether [`Self::completed`] found neither a recipe nor inputs.
    #[arg(skip)]
    pub names_only_folder: bool,
}

#[derive(clap::Args, Clone, Debug, Default, PartialEq)]
pub struct DeadlineArgs {
    /// Finish within this time, such as 8h. The measured speed decides the number of steps, and the schedule follows when
    /// machines come or go. Repeating the command does not reset the clock
    #[arg(long, value_name = "DURATION", value_parser = TimeBudget::parse_time)]
    pub time: Option<TimeBudget>,
    /// As --time, but finish by this local time, such as 08:00 or "2030-03-15 08:00"
    #[arg(long, value_name = "TIME", value_parser = TimeBudget::parse_until, conflicts_with = "time")]
    pub until: Option<TimeBudget>,
}

impl RunRequest {
    /// Returns the options that parse to this request, each with its value unless it is a flag.
    pub fn options(&self) -> Vec<(&'static str, Option<OsString>)> {
        let rows = [
            ("--experiment", texts(&self.experiment)),
            ("--data", paths(&self.data)),
            ("--val", paths(&self.val)),
            ("--output", paths(&self.output)),
            ("--experiment-name", texts(&self.experiment_name)),
            ("--init", texts(&self.init)),
            ("--distill", texts(&self.distill)),
            ("--loss", paths(&self.loss)),
            ("--batch-size", texts(self.batch)),
            ("--epochs", texts(self.epochs)),
            ("--lr", texts(self.lr)),
            ("--seed", texts(self.seed)),
            ("--time", texts(&self.deadline.time)),
            ("--until", texts(&self.deadline.until)),
            ("--set", texts(&self.set)),
            ("--extend", flag(self.extend)),
            ("--world", texts(self.world)),
            ("--start-devices", texts(self.start_devices)),
            ("--min-devices", texts(self.min_devices)),
            ("--elastic", flag(self.elastic)),
            ("--mirror", texts(&self.mirror)),
        ];

        let pairs = |(name, values): (_, Vec<_>)| values.into_iter().map(move |value| (name, value));
        rows.into_iter()
            .chain(self.annotated.rows())
            .flat_map(pairs)
            .collect()
    }

    /// Returns the same request for a program with another working directory. `output` is its output folder.
    pub fn absolute(&self, output: &Path) -> Result<Self, UsageError> {
        let mut experiment = self.experiment.clone();
        if let Some(file) = experiment
            .as_mut()
            .filter(|named| Base::name_of_file(named).is_some() || named.ends_with(m2t_run_files::RECIPE))
        {
            *file = std::path::absolute(&file)
                .map_err(UsageError::of)?
                .display()
                .to_string();
        }

        let mut set = self.set_with_loss()?;
        let of_sets = Request {
            base: Base::Automatic,
            sets: set.clone(),
            world: None,
        };
        if let Some((file, _)) = of_sets.loss_file() {
            let file = std::path::absolute(file).map_err(UsageError::of)?;
            set.push(set_path(key::loss_function, &file)?);
        }

        let has_parents_data = self.branch().is_some() && self.data.is_empty();
        let data = (!has_parents_data).then(|| data_paths::absolute(&self.data()));
        Ok(Self {
            experiment,
            set,
            loss: None,
            data: Vec::from_iter(data.transpose()?),
            val: Vec::from_iter(self.held_out()?),
            output: Some(output.to_owned()),
            experiment_name: None,
            init: self.init.as_ref().map(WeightsSource::absolute),
            distill: self.distill.as_ref().map(WeightsSource::absolute),
            ..self.clone()
        })
    }

    /// Adds the images and the recipe of the run in the named output folder, where the options name none. For a run that has
    /// begun, the automatic recipe is its own.
    #[must_use]
    pub fn completed(mut self) -> Self {
        if self.experiment.is_none() && self.continues_automatic_run() {
            self.experiment = Some(automatic::NAME.to_owned());
        }
        let Ok(Some(output)) = self.named_output() else {
            return self;
        };

        let continued = self.continued_data();
        if self.experiment.is_none() {
            let file = output.join(m2t_run_files::RECIPE);
            let names_inputs = !self.data.is_empty() || self.init.is_some() || self.distill.is_some();
            self.names_only_folder = !names_inputs;
            if begun_recipe(&output).is_some() || self.branch().is_some() || continued.is_some() {
                self.experiment = Some(automatic::NAME.to_owned());
            } else if !names_inputs && self.world.is_none() && file.is_file() {
                self.experiment = Some(file.display().to_string());
            }
        }

        let of_parent = || Parent::open(self.branch()?).ok()?.data_location();
        let location = DataLocation::of(&output).or_else(of_parent).or(continued);
        let location = location.filter(|_| self.data.is_empty());
        let own = location.filter(|own| own.path.exists() || !Path::new(USUAL_DATA).exists());
        self.data.extend(own.map(|own| own.path));
        self
    }

    /// Whether `#continue` names an automatic run, and no `--world` selects a published recipe.
    fn continues_automatic_run(&self) -> bool {
        let continued = self
            .init
            .as_ref()
            .filter(|init| init.has(WeightsOption::Continue));
        let earlier = continued.and_then(|init| begun_recipe(init.location()));
        self.world.is_none() && earlier.is_some_and(|recipe| recipe.name == automatic::NAME)
    }

    /// Returns the images of the run that `--init` takes the weights of, if the command would have no others.
    fn continued_data(&self) -> Option<DataLocation> {
        let lacks_data = self.data.is_empty() && !Path::new(USUAL_DATA).exists();
        DataLocation::of(self.init.as_ref().filter(|_| lacks_data)?.location())
    }

    /// Refuses the options that have no effect in a `command` which starts no run.
    pub fn refuse_options_of_start(&self, command: &str) -> Result<(), UsageError> {
        match self.options().iter().find(|(name, _)| OF_START.contains(name)) {
            Some((name, _)) => refuse!("{command} starts no run, so {name} has no effect; leave it out"),
            None => Ok(()),
        }
    }

    /// Returns the value of `--init` if it ends in `#branch`.
    pub fn branch(&self) -> Option<&WeightsSource> {
        self.init.as_ref().filter(|source| source.is_branch())
    }

    pub fn is_automatic(&self) -> bool {
        self.experiment.as_deref() == Some(automatic::NAME)
    }

    /// Whether a coordinator fits a new run to its workers: an automatic recipe, or a linear evaluation.
    pub fn needs_survey(&self) -> bool {
        let is_linear = || {
            let keys = self
                .base()
                .and_then(|base| self.keys_on(base, &StoredRun::default()));
            keys.is_ok_and(|keys| {
                decide(&keys, &Facts::default()).is_ok_and(|own| own.recipe.training.linear.is_some())
            })
        };
        self.branch().is_none() && (self.is_automatic() || (self.init.is_some() && is_linear()))
    }

    /// Returns the training images as one path.
    pub fn data(&self) -> PathBuf {
        data_paths::join_any(&self.data).unwrap_or_else(|| USUAL_DATA.into())
    }

    /// Returns the output folder, if an option names it. A branch is named after its parent.
    pub fn named_output(&self) -> Result<Option<PathBuf>, UsageError> {
        match &self.output {
            // Commands that m2t runs or prints would take it for an option.
            Some(folder) if folder.as_os_str().as_encoded_bytes().starts_with(b"-") => {
                Ok(Some(Path::new(".").join(folder)))
            }
            Some(folder) => Ok(Some(folder.clone())),
            None => {
                let usual = || Some(plain_name(&branch::usual_name(self.branch()?)));
                let name = self.experiment_name.clone().or_else(usual);
                name.as_deref().map(folder_in_outputs).transpose()
            }
        }
    }

    /// Names an automatic run after its data, its weights and its teacher: `photos-resnet50.a1_in1k`.
    pub fn automatic_name(&self) -> String {
        let data = self.data.first().map_or(Path::new(USUAL_DATA), PathBuf::as_path);
        let data = data.canonicalize().unwrap_or_else(|_| data.to_owned());
        let folder = data.iter().rfind(|part| *part != "train");
        let mut name = folder.unwrap_or_default().to_string_lossy().into_owned();
        for model in self.init.iter().chain(&self.distill) {
            if let Some(file) = Path::new(model.as_str()).file_name() {
                name = format!("{name}-{}", file.to_string_lossy());
            }
        }
        plain_name(&name)
    }

    /// Returns what `-f` names, and reads an experiment file. Without `-f`, it is the published run that suits `--world`.
    pub fn base(&self) -> Result<Base, UsageError> {
        match &self.experiment {
            None => Ok(Base::ByWorld(presets::for_world(self.world.unwrap_or_default()))),
            Some(_) if self.is_automatic() => Ok(Base::Automatic),
            Some(named) if Path::new(named).ends_with(m2t_run_files::RECIPE) => {
                Ok(Base::of_recipe(&read_recipe(Path::new(named))?))
            }
            Some(named) => {
                let read = |path: &Path| m2t_system::read_text_at_most(path, m2t_common::recipe::MAX_FILE);
                Base::named(named, self.world, read).map_err(|error| usage!("{error}"))
            }
        }
    }

    /// Returns `base` with the recipe keys that the options set for the `stored` run. Options such as `--epochs` win over `--set`.
    pub fn keys_on(&self, base: Base, stored: &StoredRun) -> Result<Request, UsageError> {
        if base.is_empty_file() && stored.resumed().is_none() {
            refuse!(
                "{}.toml has no keys; name the recipe that it builds on, as in base = \"8x_v100_100e\"",
                base.name()
            );
        }

        if self.distill.is_some()
            && self
                .loss
                .as_ref()
                .is_some_and(|loss| *loss != Path::new("distillation"))
        {
            refuse!("a distillation has its own loss; leave out --loss or --distill");
        }

        let mut sets = self.set_with_loss()?;
        sets.extend(self.batch.map(|batch| format!("batch={batch}")));
        sets.extend(self.epochs.map(|epochs| format!("epochs={epochs}")));
        // As TOML writes numbers: 1.0 and 1e-7.
        sets.extend(self.lr.map(|lr| format!("lr256={lr:?}")));
        sets.extend(self.seed.map(|seed| format!("seed={seed}")));
        sets.extend(self.elastic.then(|| key::run::elastic.to(&true)));
        let data = std::path::absolute(self.data()).unwrap_or_default();
        sets.extend(self.annotated.sets(&data));

        let world = self.world;
        let mut request = Request { base, sets, world };
        self.read_loss(&mut request, stored)?;
        if let Some(val) = self.held_out()? {
            evaluate_on(&mut request, &val, stored)?;
        }
        Ok(request)
    }

    fn set_with_loss(&self) -> Result<Vec<String>, UsageError> {
        let mut sets = self.set.clone();
        sets.extend(
            self.loss
                .as_deref()
                .map(|loss| set_path(key::loss_function, loss))
                .transpose()?,
        );
        Ok(sets)
    }

    /// Reads the file that `loss_function` names. A run that has begun needs it no longer.
    fn read_loss(&self, request: &mut Request, stored: &StoredRun) -> Result<(), UsageError> {
        let Some((named, origin)) = request.loss_file() else {
            return Ok(());
        };
        let path = match (&origin, &self.experiment) {
            (ValueOrigin::File { .. }, Some(file)) => Path::new(file).with_file_name("").join(named),
            _ => named.into(),
        };

        let file = path.display();
        let name = path.file_name().unwrap_or_default().to_string_lossy();
        let own = stored.resumed().filter(|_| stored.parent.is_none());
        let mut content = match own.filter(|recipe| !path.exists() && has_loss_file(recipe, &name)) {
            Some(recipe) => recipe.training.loss_function.clone().into(),
            None if !path.exists() && name.contains('@') => {
                refuse!(
                    "{origin}: the recipe only names its loss, {name}; ask its author for the file, and give that with --loss"
                )
            }
            None if !path.is_file() => refuse!(
                "{origin}: there is no file {file}; write it with m2t.save_loss, or name one of {}",
                Method::all()
                    .filter(|method| method.needs_no_file())
                    .map(Method::name)
                    .join(", ")
            ),
            None => m2t_system::read_at_most(&path, LossFunction::MOST_FILE_BYTES)
                .map_err(|error| usage!("could not read the loss {file}: {error}"))?,
        };
        if let Some(recipe) = stored.resumed().filter(|recipe| has_same_steps(recipe, &content)) {
            m2t_program::log::warn_user(
                "the loss has other first values than the run began with; the run keeps its own parameters and buffers",
            );
            content = recipe.training.loss_function.clone().into();
        }
        request
            .include_loss(&content)
            .map_err(|problem| usage!("the loss {file} {problem}"))?;

        let source = std::path::absolute(&path).map_err(UsageError::of)?;
        request.sets.extend(Inputs::sets(|inputs| {
            inputs.loss_name = name.into_owned();
            if !LossFunction::split_file(&content).1.is_empty() {
                inputs.loss_tensors = source;
            }
        })?);
        Ok(())
    }

    /// Returns the held-out images as one absolute path.
    fn held_out(&self) -> Result<Option<PathBuf>, UsageError> {
        let joined = data_paths::join_any(&self.val);
        joined.as_deref().map(data_paths::absolute).transpose()
    }
}

impl DeadlineArgs {
    pub fn budget(&self) -> Option<&TimeBudget> {
        self.time.as_ref().or(self.until.as_ref())
    }
}

/// Adds a command's own default to the help of a shared option.
pub fn with_default(default: &str) -> impl FnOnce(Arg) -> Arg {
    move |option| {
        let help = option.get_help().map(ToString::to_string).unwrap_or_default();
        option.help(format!("{help} [default: {default}]"))
    }
}

/// Makes a name fit for a folder in `outputs/`.
pub fn plain_name(name: &str) -> String {
    let is_special = |c: char| !c.is_alphanumeric() && !matches!(c, '.' | '_' | '-');
    match name.replace(is_special, "_").trim_start_matches(['.', '-']) {
        "" => automatic::NAME.to_owned(),
        name => name.to_owned(),
    }
}

pub fn folder_in_outputs(name: &str) -> Result<PathBuf, UsageError> {
    let is_plain = |c: char| c.is_alphanumeric() || matches!(c, '.' | '_' | '-' | '+' | ' ');
    if name.is_empty() || name.starts_with('.') || !name.chars().all(is_plain) {
        refuse!(
            "--experiment-name {name:?} must be the name of a folder in outputs/; use letters, digits, dots, hyphens and underscores"
        );
    }
    Ok(Path::new("outputs").join(name))
}

/// Returns the value of `--set` that gives `key` this path.
fn set_path(key: &Key, path: &Path) -> Result<String, UsageError> {
    match serde_json::to_string(path) {
        Ok(quoted) => Ok(format!("{}={quoted}", key.name)),
        Err(_) => refuse!("the path {} is not UTF-8; rename it", path.display()),
    }
}

/// Whether the `content` of a file is the run's loss with other first values. A script draws new ones each time it constructs a module.
fn has_same_steps(recipe: &Recipe, content: &[u8]) -> bool {
    let given = LossFunction::text_of_file(content).and_then(|text| LossFunction::parse(&text));
    let own = LossFunction::parse(&recipe.training.loss_function);
    given.is_ok_and(|given| own.is_ok_and(|own| given.differs_only_in_saved_state(&own)))
}

/// Whether the run's loss came from a file of this name. Release 0.18 did not record it, but it is usually named after the loss.
fn has_loss_file(recipe: &Recipe, name: &str) -> bool {
    let label = recipe.training.loss_label();
    let usual = label.split_once('@').map(|(own, _)| format!("{own}.loss"));
    let recorded = Some(recipe.inputs.loss_name.clone()).filter(|own| !own.is_empty());
    recipe.method().is_custom() && recorded.or(usual).is_some_and(|own| own == name)
}

/// Makes a run evaluate on the images in `val`, even if its preset evaluates nothing. `--set` still wins.
fn evaluate_on(request: &mut Request, val: &Path, stored: &StoredRun) -> Result<(), UsageError> {
    let is_off = stored
        .resolve(request, &Facts::default())
        .is_ok_and(|resolved| resolved.recipe.run.evaluate == EvaluationMode::Off);

    request.sets.insert(0, set_path(key::run::evaluate_on, val)?);
    if is_off && (request.base != Base::Automatic || stored.resumed().is_some()) {
        request
            .sets
            .insert(0, key::run::evaluate.to(&EvaluationMode::Light));
    }
    Ok(())
}

fn texts(values: impl IntoIterator<Item: ToString>) -> Vec<Option<OsString>> {
    Vec::from_iter(values.into_iter().map(|value| Some(value.to_string().into())))
}

fn paths<'a>(values: impl IntoIterator<Item = &'a PathBuf>) -> Vec<Option<OsString>> {
    Vec::from_iter(values.into_iter().map(|path| Some(path.into())))
}

fn flag(is_set: bool) -> Vec<Option<OsString>> {
    vec![None; is_set.into()]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_missing_file_stands_for_the_loss_of_a_run_only_if_that_came_from_it() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("first.loss");
        std::fs::write(&file, "m2t-loss 1 own\nprojection\nterm own %0\nend\n").unwrap();
        let recipe = |loss: &Path, begun: Option<&Recipe>| {
            let stored = StoredRun {
                begun: begun.cloned(),
                ..StoredRun::default()
            };
            let request = RunRequest {
                loss: Some(loss.into()),
                ..RunRequest::default()
            };
            let keys = request.keys_on(Base::Automatic, &stored)?;
            Ok::<_, UsageError>(stored.resolve(&keys, &Facts::default())?.recipe)
        };

        let [own, dino] = [&file, Path::new("dino")].map(|loss| recipe(loss, None).unwrap());
        std::fs::remove_file(&file).unwrap();
        assert_eq!(recipe(&file, Some(&own)).unwrap(), own);
        for (loss, begun) in [("SwAV", &dino), ("dino.loss", &dino), ("second.loss", &own)] {
            let refusal = recipe(Path::new(loss), Some(begun)).unwrap_err().to_string();
            assert!(
                refusal.contains("there is no file") && refusal.contains("swav"),
                "{refusal}"
            );
        }
    }

    #[test]
    fn a_run_is_named_after_its_data_and_its_weights() {
        for (data, init, name) in [
            ("no/photos/", None, "photos"),
            (
                "no/clothing/train",
                Some("timm/resnet50.a1_in1k"),
                "clothing-resnet50.a1_in1k",
            ),
            ("no/.my photos", Some("outputs/first/"), "my_photos-first"),
            ("no/shard-{0..9}.tar", None, "shard-_0..9_.tar"),
        ] {
            let request = RunRequest {
                data: vec![data.into()],
                init: init.map(WeightsSource::parse),
                ..RunRequest::default()
            };
            assert_eq!(request.automatic_name(), name);
            assert!(folder_in_outputs(name).is_ok());
        }
    }
}

//! The options of `m2t train`, and those that it shares with `m2t eval`.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use clap::builder::ArgPredicate;
use clap::{Arg, Args, Parser};
use m2t_common::recipe::presets::{DEFAULT_FILE, USUAL_DATA};
use m2t_common::recipe::{Base, Request, automatic};
use m2t_common::{MachineName, UsageError, refuse, usage};
use m2t_data::data_paths;
use m2t_decision::HeldOutArgs;
use m2t_worker::devices::Devices;
use m2t_worker::endpoint::{AccessArgs, CoordinatorAddress};
use m2t_worker::network::NetworkArgs;

use crate::launch::{MACHINES, RECIPE, RunArgs};

/// The options that `-h` lists, beside DATA.
const USUAL_OPTIONS: &str = "output devices init distill epochs time set world elastic";

const SHORT_EXAMPLES: &str = "\
Examples:
  m2t train photos/ --epochs 20 --output runs/try
  m2t train photos/ --init timm/mobilenetv3_large_100.ra_in1k --distill facebook/dinov2-small

m2t train --help has all options, more examples and the exit codes.";

const EXAMPLES: &str = "\
Examples:
  m2t train photos/ --init timm/resnet50.a1_in1k
  m2t train photos/ --init timm/mobilenetv3_large_100.ra_in1k --distill facebook/dinov2-small
  m2t train photos/ --epochs 20 --output runs/try
  m2t train more-photos/ --init runs/try#continue
  m2t train -b 256 -d 0-7 --experiment-name my_run -f 8x_2080ti_100e
  m2t train -d cpu:2 --experiment-name try -f my.toml --data photographs/train

With DATA and without -f, m2t chooses the recipe from the data and the devices,
prints it, and records it in the output folder. Options and --set override single
choices, and the others follow. With --data instead of DATA, the recipe is the
published one for ImageNet: a ResNet-50 for 100 epochs.

Four machines that share the folder outputs/, as published; the command lines
differ in MACHINE only, which is 0, 1, 2 and 3:
  MACHINE=0 MACHINE_TOTAL=4 m2t train -b 4096 -d 0-7 -f 32x_v100_100e
Under srun, torchrun or mpirun, with one task on each machine:
  MACHINE_TOTAL=auto srun m2t train -b 4096 -d 0-7 -f 32x_v100_100e

Ctrl-C stops the run at a step with a checkpoint; the same command continues
there. A second Ctrl-C stops it at once, without a checkpoint. Under nohup, the
run continues when the terminal closes.

Exit codes: 0 the run finished; 2 invalid options or input; 3 the run failed and
cannot continue; 4 the run was stopped by hand.";

#[derive(Parser, Clone, Debug, Default)]
#[command(after_help = SHORT_EXAMPLES, after_long_help = EXAMPLES, args_override_self = true, mut_args(hide_if_rare))]
pub struct TrainOptions {
    /// Training images, in a folder, a pack, archives or a list. m2t chooses a recipe for them, unless -f names one
    #[arg(value_name = "DATA", conflicts_with = "data")]
    pub(super) images: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) held_out: HeldOutArgs,
    /// Begin with pretrained weights: a file, a folder, a run, or a model's name on the Hugging Face hub
    ///
    /// Network and rates follow the weights, unless an experiment file or --set names them. Options of m2t import go behind them, as in
    /// old.pth#key=student#input=caffe. A backbone file brings any other network; write FILE#random if its weights are not pretrained.
    /// RUN#continue also keeps the heads, the method and the teacher of a run
    #[arg(long, value_name = "WEIGHTS", help_heading = RECIPE)]
    pub(crate) init: Option<String>,
    /// Distil a frozen model instead of training with Momentum² Teacher
    ///
    /// It may be a ViT, DINOv2, DINOv3, ConvNeXt, ResNet or MobileNetV3, as a file, a
    /// folder, a run, or owner/name on the Hugging Face hub; or any model's features of the images, as a file
    #[arg(long, value_name = "MODEL", help_heading = RECIPE)]
    pub(crate) distill: Option<String>,
    /// Output folder [default: outputs/NAME; for an automatic recipe, NAME is made of DATA, WEIGHTS and MODEL]
    #[arg(short, long, value_name = "DIR", conflicts_with = "experiment_name")]
    pub(crate) output: Option<PathBuf>,
    /// Recipe: a published run by name (`m2t recipe` lists them) or by the path of its file, an experiment file ending
    /// in .toml, or automatic
    #[arg(
        short = 'f',
        long = "experiment",
        visible_alias = "exp-file",
        alias = "exp_file",
        default_value = DEFAULT_FILE,
        default_value_if("images", ArgPredicate::IsPresent, automatic::NAME),
        value_name = "PRESET|FILE.toml",
        help_heading = RECIPE
    )]
    pub(crate) experiment: String,
    #[command(flatten)]
    pub(super) live: LiveOptions,
    #[command(flatten)]
    pub(crate) shared: SharedTrainOptions,
}

// What `m2t train` writes for other programs while it runs.
#[derive(Args, Clone, Debug, Default)]
pub(super) struct LiveOptions {
    /// Log the metrics for TensorBoard while the run trains, to DIR/NAME [default: to tensorboard/ in the output folder]
    #[arg(long, value_name = "DIR")]
    pub(super) tensorboard: Option<Option<PathBuf>>,
    /// Instead of a progress bar, print lines of JSON: {"output": FOLDER}, then {"status": STATUS} after each change
    #[arg(long)]
    pub(super) json: bool,
    /// Only print the output folder, after restoring it from its mirror; for the Python module
    #[arg(long, hide = true)]
    pub(super) print_output: bool,
}

/// Options that `m2t train` and `m2t eval` share.
#[derive(Args, Clone, Debug, Default)]
pub struct SharedTrainOptions {
    /// Devices to train on: cpu:N splits the CPU into N devices; gpu:8, gpu:0,2, 0-7 and gpu:UUID name GPUs
    /// [default: all GPUs; without any, cpu:1, or for an automatic recipe a device for every 8 cores]
    #[arg(short, long, value_name = "cpu:N|LIST")]
    pub(crate) devices: Option<Devices>,
    /// Write the output to outputs/NAME [default: the name of the recipe]
    #[arg(long, visible_alias = "expn", alias = "experiment_name", value_name = "NAME")]
    pub(super) experiment_name: Option<String>,
    /// Training images, for the recipe that -f names or else for the published one. May be given several times
    #[arg(long, value_name = "DIR", default_value = USUAL_DATA)]
    pub(super) data: Vec<PathBuf>,
    #[command(flatten)]
    pub(crate) run: RunArgs,
    /// Address on which machine 0 listens [default: 127.0.0.1:7117, with several machines 0.0.0.0:7117; a free
    /// port if that one is taken]
    #[arg(long, value_name = "HOST:PORT", value_parser = m2t_system::listen_address, help_heading = MACHINES)]
    pub(super) listen: Option<SocketAddr>,
    /// Address of machine 0, for other machines that do not share its output folder
    #[arg(long, value_name = "HOST:PORT", help_heading = MACHINES)]
    pub(super) coordinator: Option<CoordinatorAddress>,
    /// Use the certificate and tokens in DIR/security, as m2t-coordinator --credentials does, and listen on all interfaces,
    /// so that workers with --stay join the run
    #[arg(long, value_name = "DIR", conflicts_with = "insecure", help_heading = MACHINES)]
    pub(super) credentials: Option<PathBuf>,
    /// Name of this machine in the run [default: its host name]
    #[arg(long, help_heading = MACHINES)]
    pub(super) name: Option<MachineName>,
    /// Show the whole log in a terminal too, as a pipe or a file gets it
    #[arg(short, long)]
    pub(super) verbose: bool,
    #[command(flatten)]
    pub(super) network: NetworkArgs,
    #[command(flatten)]
    pub(super) access: AccessArgs,
}

impl TrainOptions {
    /// Returns the options of `m2t train DATA`.
    pub(crate) fn for_data(images: Vec<PathBuf>) -> Self {
        Self {
            images,
            experiment: automatic::NAME.to_owned(),
            ..Self::default()
        }
    }

    /// Returns the training images as one path.
    pub(super) fn data(&self) -> PathBuf {
        data_paths::join(self.data_paths())
    }

    pub(super) fn data_paths(&self) -> &[PathBuf] {
        if self.images.is_empty() {
            &self.shared.data
        } else {
            &self.images
        }
    }

    /// Returns the output folder. Unless an option names it, it is called `usual`.
    pub(super) fn output(&self, usual: &str) -> Result<PathBuf, UsageError> {
        match &self.output {
            // Commands that m2t runs or prints would take it for an option.
            Some(folder) if folder.as_os_str().as_encoded_bytes().starts_with(b"-") => {
                Ok(Path::new(".").join(folder))
            }
            Some(folder) => Ok(folder.clone()),
            None => folder_in_outputs(self.shared.experiment_name.as_deref().unwrap_or(usual)),
        }
    }

    /// Returns the request for a preset or an experiment file, which it reads.
    pub(super) fn request(&self, named: &str) -> Result<Request, UsageError> {
        let base = Base::named(named, self.shared.run.world, |path| std::fs::read_to_string(path));
        self.request_on(base.map_err(|error| usage!("{error}"))?)
    }

    pub(super) fn request_on(&self, base: Base) -> Result<Request, UsageError> {
        let mut request = Request {
            base,
            sets: self.shared.run.sets(),
            world: self.shared.run.world,
        };
        if let Some(val) = data_paths::join_any(&self.held_out.val) {
            m2t_decision::evaluate_on(&mut request, &data_paths::absolute(&val)?)?;
        }
        Ok(request)
    }
}

pub(super) fn folder_in_outputs(name: &str) -> Result<PathBuf, UsageError> {
    let is_plain = |c: char| c.is_alphanumeric() || matches!(c, '.' | '_' | '-' | '+' | ' ');
    if name.is_empty() || name.starts_with('.') || !name.chars().all(is_plain) {
        refuse!(
            "--experiment-name {name:?} must be the name of a folder in outputs/; use letters, digits, dots, hyphens and underscores"
        );
    }
    Ok(Path::new("outputs").join(name))
}

fn hide_if_rare(option: Arg) -> Arg {
    let is_usual = option.is_positional() || USUAL_OPTIONS.split(' ').any(|usual| option.get_id() == usual);
    option.hide_short_help(!is_usual)
}

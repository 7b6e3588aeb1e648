//! The options of `m2t train`, and those that it shares with `m2t eval`.

use std::net::SocketAddr;
use std::path::PathBuf;

use clap::{Arg, Args, Parser};
use m2t_common::MachineName;
use m2t_common::recipe::automatic;
use m2t_common::recipe::presets::{DEFAULT_FILE, USUAL_DATA};
use m2t_coordinator_client::{AccessArgs, CoordinatorAddress};
use m2t_decision::LinearEvaluation;
use m2t_decision::request::{MACHINES, RunRequest, with_default};
use m2t_machine::devices::Devices;
use m2t_machine::network::NetworkArgs;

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
published program's default for ImageNet: a ResNet-50 for 40 epochs.

Four machines that share the folder outputs/, as published; the command lines
differ in MACHINE only, which is 0, 1, 2 and 3:
  MACHINE=0 MACHINE_TOTAL=4 m2t train -b 4096 -d 0-7 -f 32x_v100_100e
Under srun, torchrun or mpirun, with one task on each machine:
  MACHINE_TOTAL=auto srun m2t train -b 4096 -d 0-7 -f 32x_v100_100e

Ctrl-C stops the run at a step with a checkpoint; the same command continues
there, and so does m2t train -o RUN. A second Ctrl-C stops it at once, without a
checkpoint. Under nohup, the run continues when the terminal closes.

Exit codes: 0 the run finished; 2 invalid options or input; 3 the run failed and
cannot continue; 4 the run was stopped by hand.";

#[derive(Parser, Clone, Debug, Default)]
#[command(after_help = SHORT_EXAMPLES, after_long_help = EXAMPLES, args_override_self = true, mut_args(hide_if_rare))]
#[command(
    mut_arg("experiment", with_default(&format!("with DATA, automatic; otherwise {DEFAULT_FILE}"))),
    mut_arg("data", with_default(USUAL_DATA)),
    mut_arg("output", with_default("outputs/NAME of the recipe; for an automatic one, NAME is made of DATA, WEIGHTS and MODEL"))
)]
pub struct TrainOptions {
    /// Training images, in a folder, a pack, archives or a list. m2t chooses a recipe for them, unless -f names one
    #[arg(value_name = "DATA", conflicts_with = "data")]
    pub(super) images: Vec<PathBuf>,
    #[command(flatten)]
    pub(super) run: RunRequest,
    /// Set by `m2t eval`.
    #[arg(skip)]
    pub(super) linear: Option<LinearEvaluation>,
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
    /// Only print the sizes that a loss would get, as JSON; for the Python module
    #[arg(long, hide = true)]
    pub(super) print_sizes: bool,
}

/// This machine's part in a run of `m2t train` or `m2t eval`.
#[derive(Args, Clone, Debug, Default)]
pub struct SharedTrainOptions {
    /// Devices to train on: cpu:N splits the CPU into N devices; gpu:8, gpu:0,2, 0-7 and gpu:UUID name GPUs
    /// [default: all GPUs; without any, cpu:1, or for an automatic recipe a device for every 8 cores]
    #[arg(short, long, value_name = "cpu:N|LIST")]
    pub(crate) devices: Option<Devices>,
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
    /// Returns the command that `m2t recipe` and `m2t doctor` examine.
    pub(crate) fn new(images: Vec<PathBuf>, run: RunRequest, devices: Option<Devices>) -> Self {
        let mut options = Self {
            images,
            run,
            ..Self::default()
        };
        options.shared.devices = devices;
        options
    }

    /// Returns the request with DATA, and with the recipe and the images that apply unless options name them.
    pub(super) fn request(&self) -> RunRequest {
        let mut request = self.run.clone();
        if !self.images.is_empty() {
            request.data.clone_from(&self.images);
            request
                .experiment
                .get_or_insert_with(|| automatic::NAME.to_owned());
        }

        let mut request = request.completed();
        request.experiment.get_or_insert_with(|| DEFAULT_FILE.to_owned());
        request
    }
}

fn hide_if_rare(option: Arg) -> Arg {
    let is_usual = option.is_positional() || USUAL_OPTIONS.split(' ').any(|usual| option.get_id() == usual);
    option.hide_short_help(!is_usual)
}

//! Command-line arguments as typed. `open` validates them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::{Parser, Subcommand};
use m2t_common::recipe::{automatic, parse_duration};
use m2t_decision::{DeadlineArgs, HeldOutArgs, KeyArgs};
use m2t_program::log::LogOptions;
use m2t_run_files::journal::STATE;

use crate::mirror::RestoreCommand;
use crate::security::{TlsArgs, TokenCommand};

const EXIT_CODES: &str = "\
Exit codes:
  0  the run is finished
  2  arguments, recipe, data or output folder were refused; nothing was lost
  3  the run failed or was lost; the last lines of the log say why
  4  stopped by a person or a signal; the same command continues it
  5  with --service: stopped by a signal; the workers wait for the same command";

const EXAMPLES: &str = "\
Examples:
  Your images on three machines, with a recipe that suits them:
    m2t-coordinator -f automatic --data /data/photos --machines 3 --elastic
    m2t-worker --coordinator HOST:7117    # on each machine

  ImageNet on 32 GPUs, with the published recipe:
    m2t-coordinator --world 32 --elastic

  With fixed ranks, 8 devices are enough to start, and give the result of 32:
    m2t-coordinator --world 32 --start-devices 8 \\
        --data /data/imagenet/train --output /shared/runs/resnet50

  One run after another, on workers that are set up once:
    m2t-worker --coordinator HOST:7117 --stay
    m2t-coordinator --world 32 --credentials /var/lib/m2t --output runs/first

  One machine (`m2t train` does both in one command):
    m2t-coordinator --experiment demo --data photographs/train
    m2t-worker --coordinator 127.0.0.1:7117 --devices cpu:4

To join, watch or control a run, a token is needed. STATE/security/ has one per role;
programs of the same user find them. `m2t-coordinator token` makes others.

The page shows the run, at the address that is printed at the start; /metrics
there is for Prometheus.

The output folder gets metrics.jsonl (one line per step), train_log.txt,
events.jsonl, recipe.json, checkpoints/ and state/ (the journal). The same
command continues a run that was stopped or killed. RUST_LOG=debug logs more.";

/// Coordinate a pretraining run: gather machines, place ranks on devices, track steps and checkpoints
#[derive(Clone, Debug, Parser)]
#[command(
    name = "m2t-coordinator",
    version,
    after_help = EXIT_CODES,
    after_long_help = format!("{EXAMPLES}\n\n{EXIT_CODES}"),
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true
)]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
    /// Number of ranks; each gets batch / world images of every step [default: the recipe's]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub world: Option<u32>,
    /// Recipe: automatic, which m2t chooses for the workers' images and devices; a published run by name (see `m2t recipe`)
    /// or by the path of its experiment file; or your own .toml file [default: the published run of 100 epochs whose number of ranks is nearest to --world, with its batch per rank]
    #[arg(
        short = 'f',
        long,
        value_name = "PRESET|FILE.toml",
        required_unless_present = "world"
    )]
    pub experiment: Option<String>,
    /// Images on every machine: a folder, a pack or archives. May be given several times; a worker's own --data takes
    /// precedence [default: data/imagenet_train]
    #[arg(long, value_name = "DIR")]
    pub data: Vec<PathBuf>,
    #[command(flatten)]
    pub held_out: HeldOutArgs,
    /// Begin with pretrained weights: a file, a folder, a run, or a model's name on the Hugging Face hub. Network and
    /// rates follow the weights, unless an experiment file or --set names them. Options of m2t import go behind them, as in
    /// old.pth#key=student#input=caffe. A backbone file brings any other network; write FILE#random if its weights are not pretrained.
    /// RUN#continue also keeps the heads, the method and the teacher of a run
    #[arg(long, value_name = "WEIGHTS")]
    pub init: Option<String>,
    /// Distil a frozen model instead of training with Momentum² Teacher: a ViT, DINOv2, DINOv3, ConvNeXt, ResNet or MobileNetV3, as a file, a
    /// folder, a run, or owner/name on the Hugging Face hub; or any model's features of the images, as a file
    #[arg(long, value_name = "MODEL")]
    pub distill: Option<String>,
    /// Output folder. Machines that do not see it send their checkpoints over the network [default: outputs/EXPERIMENT;
    /// for an automatic recipe, as in `m2t train`]
    #[arg(short, long, value_name = "DIR")]
    pub output: Option<PathBuf>,
    /// Keep a copy of the run in a bucket. If the output folder is empty or damaged, continue from that copy
    #[arg(long, value_name = "s3://BUCKET/FOLDER")]
    pub mirror: Option<String>,
    /// Address to listen on; port 0 picks a free one [default: port 7117 on all interfaces, or on 127.0.0.1 with
    /// --insecure; a free port if that is taken]
    #[arg(long, value_name = "HOST:PORT", value_parser = m2t_system::listen_address)]
    pub listen: Option<SocketAddr>,
    /// Listen on 127.0.0.1 only, on port 7117 or a free one, as `m2t train` does on one machine
    #[arg(long, conflicts_with = "listen")]
    pub loopback: bool,
    /// Listen on all interfaces even with --insecure, on port 7117 or a free one, as `m2t train` does on several
    /// machines
    #[arg(long, conflicts_with_all = ["listen", "loopback"])]
    pub all_interfaces: bool,
    /// Address of the page that shows the run and serves /metrics for Prometheus; `off` disables it [default:
    /// 127.0.0.1, and the port after that of --listen]
    #[arg(long, value_name = "HOST:PORT|off")]
    pub http: Option<PageAddress>,
    /// Disable encryption and access control; for private networks only. Workers and m2t need this flag, too
    #[arg(long, conflicts_with_all = ["cert", "client_ca"])]
    pub insecure: bool,
    #[command(flatten)]
    pub tls: TlsArgs,
    /// Keep certificate and tokens in DIR/security, where they outlive the run. Every coordinator with this folder admits the
    /// same tokens, so workers with --stay serve one run after another [default: the --state folder]
    #[arg(long, value_name = "DIR", conflicts_with = "insecure")]
    pub credentials: Option<PathBuf>,
    /// Folder for copies of the tokens, where other programs of this user look for them [default: M2T_TOKENS,
    /// else ~/.config/m2t/tokens]
    #[arg(long, value_name = "DIR")]
    pub keyring: Option<PathBuf>,
    /// Begin a new run once so many machines have joined, with the devices that they have [default: once --start-devices or
    /// --world devices have; without those, -f automatic waits until no machine has joined for 20 s]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub machines: Option<u32>,
    /// Number of devices with which a new run begins; fewer than --world host several ranks each [default:
    /// --min-devices if that is given, else world]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub start_devices: Option<u32>,
    /// Smallest number of devices with which a run that has begun continues, after others were lost [default: 1]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub min_devices: Option<u32>,
    /// Time to wait for replacements after devices are lost, such as 30s. With 0s, the run continues at once
    /// on the remaining devices and grows when others join. Without --elastic, the result is the same either way
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration)]
    pub replace_wait: Duration,
    /// Let the devices share each batch by their speed, so that a lost or slow device costs only its share. The result then
    /// depends on which devices took part. A run keeps this once it is on
    #[arg(long)]
    pub elastic: bool,
    #[command(flatten)]
    pub deadline: DeadlineArgs,
    /// Train a finished run longer, from its last state on, with a longer schedule or with --time or --until
    #[arg(long)]
    pub extend: bool,
    /// Run under systemd or Kubernetes: a signal stops the run at a checkpoint, but the workers wait for the next
    /// coordinator, and the exit code is 5. `m2t stop` still ends all programs
    #[arg(long)]
    pub service: bool,
    /// Folder of the journal [default: OUTPUT/state]
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Override one key of the recipe, with dots for tables (augment.hue=0.05); can be repeated
    #[arg(long, value_name = "KEY=VALUE")]
    pub set: Vec<String>,
    #[command(flatten)]
    pub keys: KeyArgs,
    /// Only for its refusal, which names the command that does this
    #[arg(long, hide = true, value_name = "DIR")]
    pub tensorboard: Option<Option<PathBuf>>,
    #[command(flatten)]
    pub log: LogOptions,
}

impl Args {
    pub(crate) fn sets(&self) -> Vec<String> {
        [self.set.clone(), self.keys.sets()].concat()
    }

    pub(crate) fn is_automatic(&self) -> bool {
        self.experiment.as_deref() == Some(automatic::NAME)
    }

    /// Returns the folder of the journal.
    pub(crate) fn state_of(&self, output: &Path) -> PathBuf {
        self.state.clone().unwrap_or_else(|| output.join(STATE))
    }
}

#[derive(Clone, Debug, Subcommand)]
pub enum Command {
    /// Create, revoke and rotate the tokens of a coordinator
    #[command(subcommand)]
    Token(TokenCommand),
    Restore(RestoreCommand),
}

/// Value of `--http`: where the page is served.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PageAddress {
    Off,
    At(SocketAddr),
}

impl FromStr for PageAddress {
    type Err = String;

    fn from_str(typed: &str) -> Result<Self, String> {
        if typed == "off" {
            return Ok(Self::Off);
        }
        let address = m2t_system::listen_address(typed).map(Self::At);
        address.map_err(|error| format!("{error}; or `off`"))
    }
}

//! Command-line arguments as typed. `open` validates them.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::time::Duration;

use clap::{Parser, Subcommand};
use m2t_common::recipe::parse_duration;
use m2t_common::recipe::presets::USUAL_DATA;
use m2t_coordinator_core::ExpectedCluster;
use m2t_decision::request::{RunRequest, with_default};
use m2t_program::log::LogOptions;
use m2t_run_files::journal::STATE;

use crate::mirror::RestoreCommand;
use crate::security::{TlsArgs, TokenCommand};

const USUAL_EXPERIMENT: &str = "the published run of 100 epochs whose number of ranks is nearest to --world, with its batch per rank up to a batch of 4096";

const EXIT_CODES: &str = "\
Exit codes:
  0  the run is finished
  2  arguments, recipe, data or output folder were refused; nothing was lost
  3  the run failed or was lost; the last lines of the log say why
  4  stopped by a person or a signal; the same command continues it
  5  with --service: stopped by a signal; the workers wait for the same command
  6  with --service, in place of 3: the run collapsed, or took no step for too long; a restart would not help";

const EXAMPLES: &str = "\
Examples:
  Your images on three machines, with a recipe that suits them:
    m2t-coordinator -f automatic --data /data/photos --machines 3 --elastic
    m2t-worker --coordinator HOST:7117    # on each machine

  ImageNet on 32 GPUs, with the published recipe:
    m2t-coordinator -f 32x_v100_100e --data /data/imagenet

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
command, or only -o RUN, continues a run that was stopped or killed.
RUST_LOG=debug logs more.";

/// Coordinate a pretraining run: gather machines, place ranks on devices, track steps and checkpoints
#[derive(Clone, Debug, Parser)]
#[command(
    name = "m2t-coordinator",
    version,
    after_help = EXIT_CODES,
    after_long_help = format!("{EXAMPLES}\n\n{EXIT_CODES}"),
    args_conflicts_with_subcommands = true,
    subcommand_negates_reqs = true,
    mut_arg("experiment", |arg| with_default(USUAL_EXPERIMENT)(arg).required_unless_present_any(["world", "output", "experiment_name"])),
    mut_arg("data", with_default(USUAL_DATA)),
    mut_arg("output", with_default("outputs/EXPERIMENT; for an automatic recipe, as in `m2t train`"))
)]
pub struct Args {
    #[command(subcommand)]
    pub command: Option<Command>,
    #[command(flatten)]
    pub run: RunRequest,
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
    /// Begin a new run once so many machines have joined, with the devices that they have, or half of them if no other comes for
    /// two minutes [default: once --start-devices or --world devices have; without those, -f automatic waits until no machine has
    /// joined for 20 s]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..))]
    pub machines: Option<u32>,
    /// Time to wait for replacements after devices are lost, such as 30s. With 0s, the run continues at once
    /// on the remaining devices and grows when others join. Without --elastic, the result is the same either way
    #[arg(long, value_name = "DURATION", default_value = "0s", value_parser = parse_duration)]
    pub replace_wait: Duration,
    /// Run under systemd or Kubernetes: a signal stops the run at a checkpoint, but the workers wait for the next
    /// coordinator, and the exit code is 5. `m2t stop` still ends all programs
    #[arg(long)]
    pub service: bool,
    /// Folder of the journal [default: OUTPUT/state]
    #[arg(long, value_name = "DIR")]
    pub state: Option<PathBuf>,
    /// Log the metrics for TensorBoard while the run trains, to DIR/NAME [default: to tensorboard/ in the output folder]
    #[arg(long, value_name = "DIR")]
    pub tensorboard: Option<Option<PathBuf>>,
    #[command(flatten)]
    pub log: LogOptions,
}

impl Args {
    pub(crate) fn is_minimum_given(&self) -> bool {
        self.run.start_devices.or(self.run.min_devices).is_some()
    }

    /// Returns what the options say of the cluster before there is a recipe.
    pub(crate) fn expected_cluster(&self) -> ExpectedCluster {
        ExpectedCluster {
            n_devices: self.run.world,
            n_machines: self.machines,
        }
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

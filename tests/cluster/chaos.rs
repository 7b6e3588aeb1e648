//! Trains under random faults, and proves that they do not change the result.
//!
//! A run suffers the faults that a seed draws, and is stopped when they are over. A second run does as many steps
//! without faults, on one machine. Both must have equal states and equal losses in every step, and the audit must pass.
//! An elastic run is instead compared with one process that computes the slices in its ledger.
//!
//! `M2T_SEED` is the seed, and `M2T_CHAOS` holds the options of `cargo xtask chaos`. The seed determines the faults and
//! their times. The speed of the machine affects which steps they hit.

mod faults;
mod load;
mod outage;
mod plan;
mod verdict;

use std::path::Path;
use std::time::Duration;

use clap::{Parser, value_parser};
use serde_json::json;
use testbed::{Binaries, Cluster, ClusterSettings, Network, pretend_data};

use faults::{ChaosRun, Sharers};
use outage::Outage;
use plan::{FaultKind, FaultPlan, FleetShape};
use verdict::{Images, Verdict};

/// Mean time between two faults, unless `--faults` sets their number.
const SECONDS_PER_FAULT: u32 = 6;
const FAKE_STEP: Duration = Duration::from_millis(200);

#[test]
fn a_few_faults_of_fake_trainers_change_no_bit() {
    chaos("--fake --machines 3 --seconds 10 --faults 6 --seed 1");
}

mod soak {
    use super::chaos;

    fn options_or(usual: &str) -> String {
        std::env::var("M2T_CHAOS").unwrap_or_else(|_| usual.to_owned())
    }

    #[test]
    fn chaos_with_real_trainers() {
        chaos(&options_or(""));
    }

    #[test]
    fn chaos_with_fake_trainers() {
        chaos(&options_or("--fake --machines 16 --devices 8 --seconds 40"));
    }

    #[test]
    fn chaos_with_elastic_batches() {
        chaos("--elastic --machines 3 --seconds 30");
    }
}

#[derive(Parser)]
#[command(name = "cargo xtask chaos", no_binary_name = true, after_help = HELP)]
struct Options {
    /// Inject faults for M minutes
    #[arg(long, value_name = "M", default_value_t = 1, value_parser = value_parser!(u32).range(1..=1440))]
    minutes: u32,
    /// Inject faults for S seconds
    #[arg(long, value_name = "S", conflicts_with = "minutes", value_parser = value_parser!(u32).range(10..=86400))]
    seconds: Option<u32>,
    /// Seed of the faults, their times and their targets
    #[arg(long, env = "M2T_SEED", value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Number of faults [default: one per six seconds]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..))]
    faults: Option<u32>,
    /// Inject one outage for the whole time instead of random faults
    #[arg(long, value_name = "KIND", conflicts_with_all = ["faults", "fake"])]
    outage: Option<Outage>,
    /// Value of run.heartbeat_timeout
    #[arg(long, value_name = "TIME", default_value = "3s")]
    heartbeat_timeout: String,
    /// Use fake trainers, to test many machines; a step is one hash and 200 ms of sleep
    #[arg(long)]
    fake: bool,
    /// Use elastic batches, and compare with one process that computes the recorded slices
    #[arg(long, conflicts_with_all = ["fake", "outage"])]
    elastic: bool,
    /// Which machines share the coordinator's output folder
    #[arg(long, value_name = "WHICH", default_value = "some")]
    sharing: Sharers,
    /// Number of machines; the last is a spare that comes and goes
    #[arg(long, value_name = "N", default_value_t = 4, value_parser = value_parser!(u8).range(2..=64))]
    machines: u8,
    /// Devices per machine [default: 2 on the first, 1 on the others]
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=16))]
    devices: Option<u32>,
}

const HELP: &str = "\
Trains ResNet-18 with 16 channels, 32 px, float32 and 4 ranks. With --fake, every device has a rank.
Machines are network namespaces, which need root and `ip`. Without them no machine is disconnected, and a
message says so.

Faults, each of which ends after 0.3 to 5 seconds:
  kill_trainer, kill_daemon, kill_coordinator  SIGKILL, then a restart
  stop_trainer, stop_daemon                    SIGSTOP, then SIGCONT
  cut                                          a machine is disconnected from the network
  drain                                        `m2t drain`, then a restart of the machine's daemon
  pause                                        `m2t pause`, then `m2t resume`
  spare                                        the spare machine joins, then gets SIGTERM
  disk                                         the disk of the output folder is full, read-only, failing or slow
  data                                         the images are away (not with --fake)

Prints one line of JSON:
  faults                 number of faults of each kind
  refused                number of faults that were impossible at their time, such as a refused `m2t drain`
  steps_lost             number of steps in metrics.jsonl that had to be repeated
  digest_equal           whether the final state equals that of a run without faults
  losses_equal           whether the loss of every step does
  elastic_steps          number of steps whose slices were not the ranks
  audit                  result of `m2t audit`
  coordinator_mib        peak memory of the coordinator
  coordinator_cpu        its processor time, as a share of one core
  namespaces             whether machines were network namespaces
  seed, seconds, fake, machines, world, generations, steps
If a check fails, the run prints the command that replays it, and keeps its logs and outputs.

Examples:
  cargo xtask chaos --minutes 10 --seed 1
  cargo xtask chaos --elastic
  cargo xtask chaos --outage delay --minutes 5
  cargo xtask chaos --fake --machines 16 --devices 8 --minutes 5 --faults 50";

impl Options {
    fn devices_by_machine(&self) -> Vec<u32> {
        let usual = |machine| if machine == 0 { 2 } else { 1 };
        (0..self.machines)
            .map(|machine| self.devices.unwrap_or(usual(machine)))
            .collect()
    }

    fn settings(&self, folder: &Path, checkpoint_every: u64) -> ClusterSettings {
        let mut settings = ClusterSettings::endless(folder);
        settings.experiment += &format!("checkpoint_every = {checkpoint_every}\n");
        settings.experiment += &format!("heartbeat_timeout = {:?}\n", self.heartbeat_timeout);
        settings.experiment += "verify_every = 7\n";
        if self.elastic {
            settings.experiment += "elastic = true\nledger = \"full\"\n";
        }
        if self.fake {
            settings.world = self.devices_by_machine().iter().sum();
            let batch = 2 * settings.world as usize;
            settings.experiment = settings
                .experiment
                .replace("batch = 32", &format!("batch = {batch}"));
            settings.trainer = Binaries::get().path("m2t-fake-trainer");
            // Epochs of 20 steps, and three files that fill no batch.
            pretend_data(settings.data.insert(folder.join("fake")), 20 * batch + 3);
        }
        settings
    }
}

/// Prints how to repeat the test if it fails.
struct Replay(String);

impl Drop for Replay {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("replay: {}", self.0);
        }
    }
}

#[expect(clippy::print_stdout, reason = "the report is for people")]
fn chaos(typed: &str) {
    let options = Options::parse_from(typed.split_whitespace());
    let (seed, seconds) = (options.seed, options.seconds.unwrap_or(options.minutes * 60));
    let _replay = Replay(format!("M2T_SEED={seed} cargo xtask chaos {typed}"));

    let folder = tempfile::tempdir().unwrap();
    let settings = options.settings(folder.path(), if options.fake { 50 } else { 10 });
    let (data, world) = (settings.data.clone().unwrap(), settings.world);
    let network = Network::new(options.machines.into());
    let shape = FleetShape {
        n_machines: options.machines.into(),
        has_cables: network.is_some(),
        has_images: !options.fake,
    };
    let n_faults = options.faults.unwrap_or(seconds / SECONDS_PER_FAULT);
    let time = Duration::from_secs(seconds.into());

    let mut cluster = Cluster::new(settings);
    if let Some(network) = network {
        cluster = cluster.within(network);
    }
    cluster.control.pace(FAKE_STEP);
    let mut run = ChaosRun::start(cluster, options.devices_by_machine(), options.sharing, data);
    match options.outage {
        Some(outage) => run.endure(outage, time),
        None => run.suffer(&FaultPlan::draw(seed, time, n_faults, &shape)),
    }
    let n_steps = run.stop();
    let is_data_outage = matches!(options.outage, Some(Outage::Data | Outage::DataOfOne));
    let images = if is_data_outage || run.faults.contains_key(FaultKind::Data.name()) {
        Images::SometimesAway
    } else {
        Images::AlwaysThere
    };
    let verdict = if options.elastic {
        Verdict::of_elastic(&run.cluster, n_steps)
    } else {
        Verdict::of(
            &run.cluster,
            Cluster::new(options.settings(folder.path(), n_steps)),
            n_steps,
            images,
        )
    };

    let load = run.load.load();
    let report = json!({
        "seed": seed, "seconds": seconds, "fake": options.fake, "machines": options.machines, "world": world,
        "namespaces": shape.has_cables, "faults": run.faults, "refused": run.n_refused,
        "generations": verdict.n_generations, "steps": n_steps, "steps_lost": run.steps.done_again(),
        "digest_equal": verdict.digest == verdict.calm_digest, "losses_equal": verdict.difference.is_none(),
        "elastic_steps": verdict.n_elastic_steps,
        "audit": verdict.audit, "coordinator_mib": load.coordinator_mib, "coordinator_cpu": load.coordinator_cpu,
    });
    println!("{report}");
    assert_eq!(verdict.difference, None, "the faults changed metrics.jsonl");
    assert_eq!(
        verdict.digest, verdict.calm_digest,
        "the faults changed the state"
    );
    assert_eq!(verdict.audit, "clean");
    assert_eq!(run.steps.done_again(), 0, "the faults undid steps");
    for alarm in ["device_faulty", "results_without_majority", "results_differ"] {
        assert_eq!(run.cluster.events(alarm), [""; 0], "sound devices were blamed");
    }
}

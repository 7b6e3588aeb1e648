//! `cargo xtask bench NAME`: measures the real programs, and prints one line of JSON per result.
//!
//! All other output goes to standard error. The programs are built first, so that no old build is measured. A
//! slow result is not a failure.

mod checkpoint;
mod convergence;
mod launch;
mod line;
mod loader;
mod recovery;
mod step;
mod torchrun;
mod unauthenticated;

use std::ffi::OsString;
use std::fs;
use std::path::PathBuf;
use std::process::{Command, Stdio};

use anyhow::{Context, Result, ensure};
use clap::{Args, ValueEnum};

use crate::interrupt::Interrupt;
use crate::workspace::Workspace;
use crate::{fleet, set_up};

#[derive(Args)]
#[command(after_help = HELP)]
pub(crate) struct BenchArguments {
    /// Benchmark to run
    #[arg(value_enum)]
    name: Name,
    /// Cases to measure, for recovery only [default: all]
    #[arg(long, value_enum, value_delimiter = ',', value_name = "CASE,…")]
    cases: Vec<recovery::Case>,
    /// Measure each case N times; the result is the median
    #[arg(long, value_name = "N", default_value_t = 10, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,
    /// Also measure this baseline on the same machine, for comparison
    #[arg(long, value_enum, value_name = "BASELINE")]
    against: Option<Baseline>,
    /// Measure torchrun N times; each time takes a minute or more
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=100))]
    baseline_runs: u32,
    /// Photographs in a folder per class, for loader and convergence
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
    /// First make images with the dimensions and file size of ImageNet's from them, for loader only
    #[arg(long)]
    like_imagenet: bool,
}

const HELP: &str = "\
recovery: seconds from a fault to the next optimizer step that all devices complete.
  Trains ResNet-18 with 16 channels, 32 px and float32. Two daemons have two CPU devices each, and every device
  has one of four ranks; --min-devices is 1. The next fault follows when all devices train again. Cases:
    trainer  sends SIGKILL to one trainer process
    daemon   sends SIGKILL to a daemon; its trainers end with it
    cut      disconnects a machine from the network. Machines are network namespaces, which need root and
             `ip`; without them the case is skipped, with a message on standard error
  --against torchrun compares a trainer with torchrun's worker process, and a daemon with torchrun's agent.

loader: images per second of CPU time. One thread decodes each image from memory and makes two views.
  The views have 224 px. --data DIR names the photographs; --runs is the number of passes. --like-imagenet first
  makes 300 mosaics of them: 500 x 376 px, quality 96, 4:4:4. Cases: two_views, and floor, which only decodes.
  --against pillow measures the published pipeline on the same files.

step: images per second of the training step, from the forward pass to the commit, with generated images.
  Trains ResNet-50 with 224 px, 16 images per step and two threads. Cases: float32, float32_float_sum
  (reduction=float), bfloat16, and two_devices: a group of two devices with one thread, one core and 8 images
  each, compared with two independent ones. --against pytorch measures the published step between two
  measurements of m2t. `m2t-trainer measure --profile` shows the time of each operation.

launch: seconds from the start of a daemon to the first committed step, while the coordinator already runs.
  Trains ResNet-18 with 64 px and 8 images per step, on two CPU devices of one machine.
  --against torchrun measures the same time for its agents, which start one after the other.

convergence: mean loss of the third epoch of `m2t train` in mixed bfloat16, compared with float32.
  Trains ResNet-18 with 64 px and batches of 64, on two ranks. --data DIR names the photographs. --runs is the
  number of seeds; each needs two runs of several minutes.

checkpoint: seconds to save the training state of ResNet-50 with fsync, and to load and verify it.
  The state has 412 MB: student, optimizer momentum, teacher and running statistics. Cases: save, load, and
  stall, the time for which training waits. --against pytorch measures torch.save with fsync, and torch.load,
  for the same tensors on the same disk.

unauthenticated: seconds per training step while clients without credentials connect to the coordinator.
  They keep 10,000 connections idle, send 200 handshakes byte by byte, and try other protocols 100 times per
  second. The baseline is the same run without these clients; both alternate every few seconds.
  Trains ResNet-18 with 64 px and 8 images per step, on two CPU devices.

gpu-counts: what one step of ResNet-50 with 224 px asks of one of two stand-in GPUs. Cases: sgd, lars.
  Its lines have: operations, host_reads, blocking_copies, bytes_to_device, and image_bytes for comparison.

Baselines need Python packages: torch and torchvision for torchrun and pytorch, Pillow and numpy for pillow.
`cargo xtask test` installs them into .python/. To use another Python, set M2T_PYTHON to it; torchrun must be in
the same folder. Their scripts are in deploy/baselines.

Each result has: bench, case, median, unit, runs, machine. With a baseline it also has: baseline,
baseline_median, baseline_runs, and ratio, which is above 1 if m2t is better.
recovery adds:
  seconds              each measured time, in order
  step_median          median duration of a step before the faults
  steps_lost           most steps in metrics.jsonl that had to be repeated after one fault
  baseline_steps_lost  steps_lost of the baseline
  phases               median seconds from the fault to the first event of each kind in events.jsonl, until
                       the next step
loader adds:
  milliseconds_per_image  time of the stages decode, crop, jitter, blur, rest and normalize
  images, pixels_per_image, bits_per_pixel  number and size of the files
step adds:
  peak_mib, baseline_peak_mib  peak memory of the process
  sum_seconds          duration of the gradients' all-reduce
  sum_hidden           share of that time in which the step did not wait for the all-reduce
  cpu_flags            vector instructions of the processor
launch adds:
  seconds              each measured time, in order
convergence adds:
  differences          relative difference to the loss in float32, for each seed
checkpoint adds:
  seconds              each measured time, in order
  bytes                size of the state's file
  copy_seconds         for stall: time to copy as many bytes in memory, by one thread
unauthenticated adds:
  idle                 fewest idle connections at the end of a measurement with these clients
  steps                number of steps with these clients; baseline_runs is the number without
The time of a step is when its line appears in metrics.jsonl, which is read every 2 ms.

Examples:
  cargo xtask bench recovery --runs 10 --against torchrun > recovery.jsonl
  cargo xtask bench loader --data ../shared/datasets/clothing/train --like-imagenet --against pillow
  cargo xtask bench checkpoint --runs 7 --against pytorch";

#[derive(Clone, Copy, ValueEnum)]
enum Name {
    /// Time from a fault to the next step
    Recovery,
    /// Decoding an image and making its two views
    Loader,
    /// Training step
    Step,
    /// Time from the start of a daemon to the first step
    Launch,
    /// Loss in mixed bfloat16 and in float32, on real photographs
    Convergence,
    /// Saving and loading the training state
    Checkpoint,
    /// Training step while clients without credentials connect to the coordinator
    Unauthenticated,
    /// Operations, host reads and copied bytes of a step on a GPU
    GpuCounts,
}

#[derive(Clone, Copy, PartialEq, Eq, ValueEnum)]
enum Baseline {
    /// PyTorch's elastic launcher, for recovery and launch
    Torchrun,
    /// The published pipeline in Pillow, for loader
    Pillow,
    /// The published training step, for step; torch.save and torch.load, for checkpoint
    Pytorch,
}

struct Bench<'a> {
    workspace: &'a Workspace,
    interrupt: &'a Interrupt,
    /// Folder of the benchmark. Its files stay until the benchmark runs again.
    work: PathBuf,
}

pub(crate) fn run(workspace: &Workspace, arguments: &BenchArguments, interrupt: &Interrupt) -> Result<()> {
    let value = arguments
        .name
        .to_possible_value()
        .expect("no benchmark is hidden");
    arguments.check(value.get_name())?;
    let work = work_folder(workspace, value.get_name())?;
    let bench = &Bench {
        workspace,
        interrupt,
        work,
    };
    if !matches!(arguments.name, Name::Loader) {
        set_up::run(workspace)?;
        fleet::build(workspace, interrupt)?;
    }
    let (runs, against, data) = (
        arguments.runs,
        arguments.against,
        arguments.data.clone().unwrap_or_default(),
    );
    match arguments.name {
        Name::Recovery => run_recovery(bench, arguments),
        Name::Loader => loader::run(bench, &data, arguments),
        Name::Step => step::run(bench, runs, against.is_some()),
        Name::Launch => launch::run(bench, runs, against.map(|_| arguments.baseline_runs)),
        Name::Convergence => convergence::run(bench, &data, runs),
        Name::Checkpoint => checkpoint::run(bench, arguments),
        Name::Unauthenticated => unauthenticated::run(bench, runs),
        Name::GpuCounts => {
            let mut counts = workspace.cargo(&["bench", "--quiet", "--workspace", "--bench", "gpu_counts"]);
            counts.env("M2T_BINARIES", workspace.target.join("release"));
            fleet::run(workspace, interrupt, counts)
        }
    }
}

impl BenchArguments {
    /// Refuses options that the benchmark would ignore.
    fn check(&self, name: &str) -> Result<()> {
        let baseline = match self.name {
            Name::Recovery | Name::Launch => Some(Baseline::Torchrun),
            Name::Loader => Some(Baseline::Pillow),
            Name::Step | Name::Checkpoint => Some(Baseline::Pytorch),
            Name::Convergence | Name::Unauthenticated | Name::GpuCounts => None,
        };
        ensure!(
            self.against.is_none() || self.against == baseline,
            "use --against torchrun with recovery or launch, pillow with loader, pytorch with step or checkpoint"
        );
        let needs_data = matches!(self.name, Name::Loader | Name::Convergence);
        for (option, is_given, is_taken) in [
            (
                "--cases",
                !self.cases.is_empty(),
                matches!(self.name, Name::Recovery),
            ),
            ("--data", self.data.is_some(), needs_data),
            (
                "--like-imagenet",
                self.like_imagenet,
                matches!(self.name, Name::Loader),
            ),
        ] {
            ensure!(is_taken || !is_given, "{name} does not take {option}");
        }
        ensure!(
            self.data.is_some() || !needs_data,
            "{name} needs photographs: set --data to a folder of class folders"
        );
        Ok(())
    }
}

fn run_recovery(bench: &Bench<'_>, arguments: &BenchArguments) -> Result<()> {
    let baselines = match arguments.against {
        Some(_) => torchrun::measure(bench, arguments.baseline_runs)?,
        None => Vec::new(),
    };
    let cases = if arguments.cases.is_empty() {
        recovery::Case::value_variants()
    } else {
        &arguments.cases
    };
    for &case in cases {
        let Some(mut line) = recovery::measure(bench, case, arguments.runs)? else {
            continue;
        };
        if let Some(baseline) = baselines.iter().find(|baseline| baseline.case == case) {
            line = line.against(baseline);
        }
        print(&line)?;
    }
    eprintln!("logs and metrics: {}", bench.work.display());
    Ok(())
}

fn print(line: &impl serde::Serialize) -> Result<()> {
    println!(
        "{}",
        serde_json::to_string(line).context("a result is plain data")?
    );
    Ok(())
}

fn work_folder(workspace: &Workspace, name: &str) -> Result<PathBuf> {
    let work = workspace.target.join("bench").join(name);
    fleet::empty_folder(&work)?;
    Ok(work)
}

impl Bench<'_> {
    fn program(&self, name: &str) -> Command {
        let mut command = Command::new(self.workspace.program(name));
        command.env("M2T_TOKENS", self.work.join("tokens"));
        command
    }

    /// Returns the Python for the baselines, which must not load the libtorch of this process.
    fn python(&self) -> Command {
        let usual = || self.workspace.root.join(".python/python");
        let mut command = Command::new(own_python().map_or_else(usual, PathBuf::from));
        command.env_remove("LD_LIBRARY_PATH");
        command
    }

    /// Runs a program and returns its standard output, which also stays in the benchmark's folder as `name`.
    fn output(&self, name: &str, command: &mut Command) -> Result<String> {
        let program = self.workspace.typed(command);
        let log = self.work.join(name);
        let out = fs::File::create(&log).with_context(|| format!("cannot write {}", log.display()))?;
        let mut child = command
            .stdin(Stdio::null())
            .stdout(out)
            .spawn()
            .with_context(|| format!("cannot run `{program}`"))?;
        let status = self.interrupt.wait(&mut child)?;
        ensure!(status.success(), "`{program}` failed ({status})");
        fs::read_to_string(&log).with_context(|| format!("cannot read {}", log.display()))
    }

    fn baseline_script(&self, name: &str) -> PathBuf {
        self.workspace.root.join("deploy/baselines").join(name)
    }
}

fn own_python() -> Option<OsString> {
    std::env::var_os("M2T_PYTHON").filter(|own| !own.is_empty())
}

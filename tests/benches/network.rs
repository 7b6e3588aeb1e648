//! `bench network`: a step on two machines behind a slow or a distant link, beside PyTorch's DDP.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use serde_json::Value;
use testbed::measurement::{Measurement, median, rounded};
use testbed::{Binaries, Cluster, ClusterSettings, Network, Steps};

use crate::data_sets::DataSet;
use crate::{numbers, script};

const IMAGES_PER_RANK: u32 = 4;
const PIXELS: u32 = 16;
/// In these, DDP rebuilds its buckets, and TCP opens its windows.
const N_UNTIMED: usize = 3;
const MACHINES: [&str; 2] = ["m0", "m1"];

#[derive(clap::Args)]
pub(crate) struct Options {
    #[arg(long, value_delimiter = ',', default_value = "slow,distant,norms,scaling")]
    parts: Vec<Part>,
    /// Devices of each machine
    #[arg(long, value_delimiter = ',', default_value = "1,2")]
    devices: Vec<u32>,
    /// Rate of the slow link
    #[arg(long, value_name = "N", default_value_t = 50)]
    megabits: u32,
    /// Round trip of the distant link
    #[arg(long, value_name = "N", default_value_t = 200)]
    milliseconds: u64,
    /// Images for the part `scaling` [default: clothing in M2T_SHARED/datasets, or ../shared/datasets]
    #[arg(long, value_name = "DIR")]
    data: Option<PathBuf>,
}

#[derive(Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
enum Part {
    Slow,
    Distant,
    Norms,
    Scaling,
}

/// What both systems train, and on which link.
#[derive(Clone, Copy)]
struct Race {
    link: Link,
    channels: u32,
    n_each: u32,
    n_steps: usize,
}

#[derive(Clone, Copy)]
enum Link {
    Megabits(u32),
    RoundTrip(Duration),
}

pub(crate) fn run(folder: &Path, n_timed: u32, options: &Options) -> Result<()> {
    let n_steps = N_UNTIMED + n_timed as usize;
    for part in &options.parts {
        let (name, link, channels) = match part {
            Part::Slow => ("slow", Link::Megabits(options.megabits), 32),
            Part::Distant => (
                "distant",
                Link::RoundTrip(Duration::from_millis(options.milliseconds)),
                8,
            ),
            Part::Norms => {
                norms(folder, n_steps)?;
                continue;
            }
            Part::Scaling => {
                scaling(folder, n_steps, options.data.as_deref())?;
                continue;
            }
        };

        for &n_each in &options.devices {
            let race = Race {
                link,
                channels,
                n_each,
                n_steps,
            };
            race.compare(folder, &format!("{name}_2x{n_each}"))?;
        }
    }
    Ok(())
}

impl Race {
    fn compare(self, folder: &Path, name: &str) -> Result<()> {
        let default = self.of_ddp(&[])?;
        let hooked = self.of_ddp(&["--bfloat16-hook"])?;
        let seconds = |ddp: &Value| numbers(std::slice::from_ref(ddp), "seconds").split_off(N_UNTIMED);

        for (reduction, baseline, ddp) in [("exact32", "ddp", &default), ("exact16", "ddp_bfloat16", &hooked)]
        {
            let ours = self.of_m2t(folder, reduction)?;
            let line = Measurement::new("network", &format!("{name}_{reduction}"), "s", &ours)
                .against(baseline, &seconds(ddp))
                .with(
                    "ratio_to_default_ddp",
                    rounded(median(&seconds(&default)) / median(&ours)),
                )
                .with("parameters", ddp["parameters"].clone());
            println!("{line}");
        }
        Ok(())
    }

    fn of_m2t(self, folder: &Path, reduction: &str) -> Result<Vec<f64>> {
        let mut settings = ClusterSettings::endless(folder);
        settings.world = 2 * self.n_each;
        settings.min_devices = Some(settings.world);
        let batch = settings.world * IMAGES_PER_RANK;

        let keys = format!(
            "channels={} batch={batch} pixels={PIXELS} reduction={reduction} run.measured_images=0",
            self.channels
        );
        let (network, _) = self.link.connect()?;
        let mut cluster = Cluster::new(settings).within(network);
        cluster.coordinator_options = keys.split(' ').map(|key| format!("--set={key}")).collect();
        Ok(step_seconds(&mut cluster, self.n_each, self.n_steps))
    }

    /// Returns what rank 0 prints.
    fn of_ddp(self, options: &[&str]) -> Result<Value> {
        let (network, interfaces) = self.link.connect()?;
        let mut ranks = Vec::new();
        for rank in 0..2 * self.n_each {
            let machine = (rank / self.n_each) as usize;
            let mut python = script("ddp_step")?;
            python.args(options).args([
                format!("--channels={}", self.channels),
                format!("--images={IMAGES_PER_RANK}"),
                format!("--pixels={PIXELS}"),
                format!("--steps={}", self.n_steps),
            ]);
            python
                .env("MASTER_ADDR", network.machine(0).address().to_string())
                .env("MASTER_PORT", "29500")
                .env("RANK", rank.to_string())
                .env("WORLD_SIZE", (2 * self.n_each).to_string())
                .env("GLOO_SOCKET_IFNAME", &interfaces[machine])
                .env("TORCH_CPP_LOG_LEVEL", "ERROR");
            ranks.push(
                network
                    .machine(machine)
                    .wrap(&python)
                    .stdout(Stdio::piped())
                    .spawn()?,
            );
        }

        let mut printed = Vec::new();
        for rank in ranks {
            let ended = rank.wait_with_output()?;
            ensure!(ended.status.success(), "a rank of DDP failed ({})", ended.status);
            printed.push(String::from_utf8(ended.stdout)?);
        }
        let line = printed[0].lines().last().context("DDP printed nothing")?;
        Ok(serde_json::from_str(line)?)
    }
}

impl Link {
    /// Returns two machines, and the interface that has the address of each.
    fn connect(self) -> Result<(Network, [String; 2])> {
        let network = Network::new(2).context("the machines need root and `ip`")?;
        match self {
            Self::Megabits(rate) => network.wire([0, 1])?.limit(rate)?,
            Self::RoundTrip(time) => network.delay(time / 2),
        }

        let interfaces = [0, 1].map(|i| network.machine(i).interface().to_owned());
        Ok((network, interfaces))
    }
}

/// Times momentum statistics against synchronised BatchNorm, on two machines whose packets take 1 ms.
fn norms(folder: &Path, n_steps: usize) -> Result<()> {
    let seconds = |student: &str, teacher: &str| {
        let mut settings = ClusterSettings::endless(folder);
        settings.world = 2;
        settings.min_devices = Some(2);
        let keys = format!(
            "arch=resnet18 channels=16 batch=32 pixels=32 reduction=exact32 run.measured_images=0 student_norm={student} teacher_norm={teacher}"
        );

        let (network, _) = Link::RoundTrip(Duration::from_millis(2)).connect()?;
        let mut cluster = Cluster::new(settings).within(network);
        cluster.coordinator_options = keys.split(' ').map(|key| format!("--set={key}")).collect();
        anyhow::Ok(step_seconds(&mut cluster, 1, n_steps))
    };

    let line = Measurement::new(
        "network",
        "momentum_statistics",
        "s",
        &seconds("batch", "momentum")?,
    );
    println!(
        "{}",
        line.against("synchronised", &seconds("synchronised", "synchronised")?)
    );
    Ok(())
}

/// Times the automatic recipe for two machines of one core on gigabit Ethernet, against that for one of them.
fn scaling(folder: &Path, n_steps: usize, data: Option<&Path>) -> Result<()> {
    let data = match data {
        Some(data) => DataSet::of_user(data, 0)?,
        None => DataSet::clothing()?,
    };

    let mut speeds = Vec::new();
    for n_machines in [1, 2] {
        let (network, _) = Link::Megabits(1000).connect()?;
        let output = folder.join(format!("scaling-{n_machines}"));
        speeds.push(images_per_second(&network, &data, &output, n_machines, n_steps)?);
    }

    let line = Measurement::new("network", "scaling", "images/s", &speeds[1]);
    println!(
        "{}",
        line.against("one_machine", &speeds[0]).with("data", data.name())
    );
    Ok(())
}

/// Runs `m2t train` on each machine, each held to a core of its own.
fn images_per_second(
    network: &Network,
    data: &DataSet,
    output: &Path,
    n_machines: usize,
    n_steps: usize,
) -> Result<Vec<f64>> {
    let address = format!("{}:7117", network.machine(0).address());
    let mut machines = Vec::new();
    for (number, name) in MACHINES.into_iter().enumerate().take(n_machines) {
        let mut train = Command::new("taskset");
        train.args(["-c", &number.to_string()]);
        train.arg(Binaries::get().path("m2t"));
        train.arg("train").arg(&data.folder).arg("--output").arg(output);
        train.args([
            "--devices=cpu:1",
            "--insecure",
            "--set=run.evaluate=off",
            "--set=run.measured_images=0",
        ]);
        train.args(["--name", name]);
        train
            .env("MACHINE_TOTAL", n_machines.to_string())
            .env("MACHINE", number.to_string());
        train.args([if number == 0 { "--listen" } else { "--coordinator" }, &address]);
        machines.push(testbed::Process::start(
            "m2t train",
            &mut network.machine(number).wrap(&train),
        ));
    }

    let metrics = output.join(m2t_run_files::METRICS);
    wait_for_steps(Steps::follow(metrics.clone()), n_steps);
    let text = std::fs::read_to_string(metrics)?;
    let lines: Vec<Value> = text
        .lines()
        .take(n_steps)
        .map(str::parse)
        .collect::<Result<_, _>>()?;
    Ok(numbers(&lines[N_UNTIMED..], "images_per_second"))
}

fn step_seconds(cluster: &mut Cluster, n_each: u32, n_steps: usize) -> Vec<f64> {
    cluster.start_coordinator();
    for name in MACHINES {
        cluster.start_daemon(name, &format!("cpu:{n_each}"));
    }

    let stamps = wait_for_steps(cluster.steps(), n_steps).stamps_of(1);
    let timed = stamps[N_UNTIMED - 1..n_steps].windows(2);
    timed.map(|pair| (pair[1] - pair[0]).as_secs_f64()).collect()
}

pub(crate) fn wait_for_steps(mut steps: Steps, n_steps: usize) -> Steps {
    for step in 1..=n_steps as u64 {
        steps.wait_for("a step", |steps| steps.last().filter(|last| last.step >= step));
    }
    steps
}

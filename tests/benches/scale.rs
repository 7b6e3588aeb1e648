//! `bench scale`: what the real coordinator needs for runs of many simulated machines.

use std::collections::BTreeMap;
use std::io::{Read, Write};
use std::net::TcpStream;
use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, ensure};
use testbed::measurement::{Measurement, median, rounded};
use testbed::{Cluster, ClusterSettings, Fleet, FleetSettings, PATIENCE, Steps};

use crate::transfer::memory;

const DEVICES_PER_MACHINE: u32 = 8;
/// As many as ImageNet has.
const N_SAMPLES: u64 = 1_281_167;
const STEPS_PER_RUN: u64 = 20;
const N_KILLED: usize = 3;
/// Time in which only heartbeats are measured, and the time until they begin.
const WAITING: Duration = Duration::from_secs(3);
const FIRST_HEARTBEAT: Duration = Duration::from_millis(500);

#[derive(clap::Args)]
pub(crate) struct Options {
    /// Sizes of the runs; multiples of 8
    #[arg(long, value_delimiter = ',', default_value = "128,256,512,1024", value_parser = clap::value_parser!(u32).range(32..=4096))]
    devices: Vec<u32>,
    /// Duration of a step
    #[arg(long, value_name = "N", default_value_t = 100)]
    step_milliseconds: u64,
}

/// A coordinator whose group waits after a step.
struct Run {
    fleet: Fleet,
    cluster: Cluster,
    steps: Steps,
    step: u64,
}

pub(crate) fn run(runs: u32, options: &Options) -> Result<()> {
    let is_whole = |n: &u32| n.is_multiple_of(DEVICES_PER_MACHINE);
    ensure!(
        options.devices.iter().all(is_whole),
        "--devices takes multiples of {DEVICES_PER_MACHINE}"
    );
    let mut first = None;
    for &n_devices in &options.devices {
        let start = Instant::now();
        let mut run = Run::start(n_devices, Duration::from_millis(options.step_milliseconds));
        let start_seconds = start.elapsed().as_secs_f64();
        run.train(STEPS_PER_RUN);
        let per_step =
            (0..runs).map(|_| Ok(run.cpu_ms_of(|run| run.train(STEPS_PER_RUN))? / STEPS_PER_RUN as f64));
        let per_step: Vec<f64> = per_step.collect::<Result<_>>()?;
        std::thread::sleep(FIRST_HEARTBEAT);
        let waiting = run.cpu_ms_of(|_| std::thread::sleep(WAITING))? / WAITING.as_secs_f64();
        let line = Measurement::new("scale", &format!("devices_{n_devices}"), "ms", &per_step)
            .with("devices", n_devices)
            .with("start_seconds", rounded(start_seconds))
            .with("waiting_cpu_ms", rounded(waiting));
        let line = run.add_statuses(line, runs)?;
        let line = run.add_regroups(line)?;
        let cpu = median(&per_step);
        let peak = memory(run.cluster.coordinator(), "VmHWM")?;
        let (first_cpu, first_peak) = *first.get_or_insert((cpu, peak));
        let line = line
            .with("peak_mb", rounded(peak))
            .with("cpu_growth", rounded(cpu / first_cpu))
            .with("memory_growth", rounded(peak / first_peak));
        println!("{line}");
    }
    Ok(())
}

impl Run {
    /// Returns after the first step.
    fn start(n_devices: u32, step_duration: Duration) -> Self {
        let mut cluster = Cluster::new(ClusterSettings {
            world: n_devices,
            min_devices: None,
            experiment: format!("batch = {}\nsteps = 1000000\nwarmup_epochs = 0\n", n_devices * 4),
            data: None,
            // No daemon starts one.
            trainer: PathBuf::new(),
            log: None,
        });
        let options = ["--start-devices", &n_devices.to_string(), "--min-devices", "2"];
        cluster.coordinator_options = options.map(String::from).into();
        cluster.start_coordinator();
        let settings = FleetSettings {
            n_machines: (n_devices / DEVICES_PER_MACHINE) as usize,
            n_devices: DEVICES_PER_MACHINE,
            n_samples: N_SAMPLES,
            step_duration,
        };
        let mut run = Self {
            fleet: Fleet::start(&cluster, settings),
            steps: cluster.steps(),
            cluster,
            step: 0,
        };
        run.train(1);
        run
    }

    fn train(&mut self, n_steps: u64) {
        self.step += n_steps;
        let step = self.step;
        self.fleet.train_until(step);
        self.steps
            .wait_for("the steps", |steps| steps.last().filter(|last| last.step == step));
    }

    fn add_statuses(&self, line: Measurement, runs: u32) -> Result<Measurement> {
        let (status_seconds, table) = timed(runs, || {
            let output = self.cluster.command(&["status"]).output()?;
            ensure!(output.status.success(), "m2t status failed ({})", output.status);
            Ok(String::from_utf8(output.stdout)?)
        })?;
        let (page_seconds, answer) = timed(runs, || self.ask_page())?;
        Ok(line
            .with("status_seconds", rounded(status_seconds))
            .with("status_lines", table.lines().count())
            .with("page_seconds", rounded(page_seconds))
            .with("page_kb", answer.len() / 1000))
    }

    fn add_regroups(&mut self, line: Measurement) -> Result<Measurement> {
        let mut seconds = Vec::new();
        let mut cpu = Vec::new();
        for machine in 0..N_KILLED {
            let start = Instant::now();
            cpu.push(self.cpu_ms_of(|run| {
                run.fleet.kill(machine);
                run.train(1);
            })?);
            seconds.push(start.elapsed().as_secs_f64());
            self.train(5);
        }
        Ok(line
            .with("regroup_seconds", rounded(median(&seconds)))
            .with("regroup_cpu_ms", rounded(median(&cpu)))
            .with("steps_lost", self.steps.done_again()))
    }

    fn ask_page(&self) -> Result<String> {
        let page = self.cluster.page();
        let host = page.trim_start_matches("http://").trim_end_matches('/');
        let token = std::fs::read_to_string(self.cluster.token_file("viewer"))?;
        let mut stream = TcpStream::connect(host)?;
        stream.set_read_timeout(Some(PATIENCE))?;
        let token = token.trim();
        let request =
            format!("GET /api/status HTTP/1.0\r\nHost: {host}\r\nAuthorization: Bearer {token}\r\n\r\n");
        stream.write_all(request.as_bytes())?;
        let mut answer = String::new();
        stream.read_to_string(&mut answer)?;
        ensure!(
            answer.split(' ').nth(1) == Some("200"),
            "the page refused: {answer}"
        );
        Ok(answer)
    }

    /// Returns the coordinator's CPU time during `work`, in milliseconds.
    fn cpu_ms_of(&mut self, work: impl FnOnce(&mut Self)) -> Result<f64> {
        let pid = self.cluster.coordinator().pid();
        let before = nanoseconds_by_thread(pid)?;
        work(self);
        let spent = |(thread, now): (String, u64)| now - before.get(&thread).copied().unwrap_or(0);
        Ok(nanoseconds_by_thread(pid)?.into_iter().map(spent).sum::<u64>() as f64 / 1e6)
    }
}

/// The times of the whole process are counted in hundredths of a second, which is too coarse.
fn nanoseconds_by_thread(pid: i32) -> Result<BTreeMap<String, u64>> {
    let mut times = BTreeMap::new();
    for thread in std::fs::read_dir(format!("/proc/{pid}/task"))? {
        let thread = thread?.path();
        // An idle thread may have just ended.
        if let Ok(counts) = std::fs::read_to_string(thread.join("schedstat")) {
            let running = counts.split(' ').next().unwrap_or_default().parse()?;
            times.insert(thread.display().to_string(), running);
        }
    }
    ensure!(!times.is_empty(), "this kernel has no /proc/PID/schedstat");
    Ok(times)
}

/// Returns the median seconds of `ask`, and its last answer.
fn timed(runs: u32, ask: impl Fn() -> Result<String>) -> Result<(f64, String)> {
    let mut seconds = Vec::new();
    let mut answer = None;
    for _ in 0..runs {
        let start = Instant::now();
        answer = Some(ask()?);
        seconds.push(start.elapsed().as_secs_f64());
    }
    Ok((median(&seconds), answer.context("--runs is at least 1")?))
}

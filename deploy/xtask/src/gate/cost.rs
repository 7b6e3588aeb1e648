//! What a test costs, with all processes that it starts.
//!
//! nextest knows only wall time, which mostly shows what ran beside a test. So it starts each test through `xtask cost`,
//! which adds a line to the test's output.

use std::ffi::OsString;
use std::iter::Sum;
use std::os::unix::fs::PermissionsExt;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};
use std::{fmt, fs};

use anyhow::{Context, Result};
use rustix::process::{Pid, WaitOptions, getpid, set_child_subreaper, wait};
use tempfile::TempDir;

const PREFIX: &str = "cost: ";
/// Linux reports times in hundredths of a second.
const TICK: Duration = Duration::from_millis(10);
/// How long the processes that a test has killed may take to exit.
const GRACE: Duration = Duration::from_millis(500);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Cost {
    pub(super) cpu: Duration,
    pub(super) wall: Duration,
    /// Starts of any program, trainers included.
    pub(super) n_programs: u64,
    pub(super) n_trainers: u64,
}

/// A folder in which glibc's loader logs each start of a program, so that the programs need not count for the gate.
///
/// It misses static programs, and those that get an empty environment.
pub(super) struct StartLog(TempDir);

/// Runs a test, prints its cost, and returns its exit code.
pub(crate) fn measure(program: &OsString, arguments: &[OsString]) -> Result<ExitCode> {
    // Tests kill daemons. Their trainers would otherwise be adopted by init, and be charged to it.
    set_child_subreaper(Some(getpid()))?;
    let begun = Instant::now();
    let mut test = Command::new(program);
    let starts = StartLog::of(test.args(arguments))?;
    let child = test.spawn();
    let child = Pid::from_child(&child.with_context(|| format!("cannot run {}", program.display()))?);

    let status = loop {
        if let Some((pid, status)) = wait(WaitOptions::empty())?
            && pid == child
        {
            break status;
        }
    };
    reap_orphans();

    let mut cost = starts.count()?;
    cost.n_programs = cost.n_programs.saturating_sub(1); // the test itself
    cost.cpu = cpu_time_of_children();
    cost.wall = begun.elapsed();
    eprintln!("\n{PREFIX}{cost}");

    if let Some(signal) = status.terminating_signal() {
        eprintln!("killed by signal {signal}");
    }
    Ok(ExitCode::from(status.exit_status().unwrap_or(1) as u8))
}

fn reap_orphans() {
    let deadline = Instant::now() + GRACE;
    // The call fails when no child is left.
    while let Ok(reaped) = wait(WaitOptions::NOHANG)
        && Instant::now() < deadline
    {
        if reaped.is_none() {
            std::thread::sleep(TICK);
        }
    }
}

/// Counts the children that this process has waited for.
pub(super) fn cpu_time_of_children() -> Duration {
    // `cutime` and `cstime` of proc_pid_stat(5) are the 14th and 15th field after the program's name.
    let stat = fs::read_to_string("/proc/self/stat").unwrap_or_default();
    let (_, fields) = stat.rsplit_once(')').unwrap_or_default();
    let ticks = fields.split_whitespace().skip(13).take(2);
    TICK * ticks.filter_map(|field| field.parse::<u32>().ok()).sum()
}

impl StartLog {
    /// Logs `command` and all its descendants.
    pub(super) fn of(command: &mut Command) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        // Tests run programs as other users too, and a loader that cannot open its log writes to standard output.
        fs::set_permissions(&folder, fs::Permissions::from_mode(0o1777))?;
        command
            .env("LD_DEBUG", "files")
            .env("LD_DEBUG_OUTPUT", folder.path().join("process"));
        Ok(Self(folder))
    }

    /// Returns a cost without times.
    pub(super) fn count(self) -> Result<Cost> {
        let mut cost = Cost::default();
        for file in fs::read_dir(&self.0)? {
            let log = fs::read(file?.path())?;
            let mut links_libtorch = false;
            for line in String::from_utf8_lossy(&log).lines() {
                links_libtorch |= line.contains("file=libtorch_cpu.so");
                if line.contains("transferring control: ") {
                    // `m2t` passes commands such as `knn` on to the trainer under its own name.
                    let is_tool = links_libtorch && line.ends_with(": m2t");
                    cost.n_programs += 1;
                    cost.n_trainers += u64::from(is_tool || line.ends_with("m2t-trainer"));
                }
            }
        }
        Ok(cost)
    }
}

impl Cost {
    /// Returns the cost that [`measure`] has printed.
    pub(super) fn in_output(stderr: &str) -> Option<Self> {
        let line = stderr.lines().rev().find_map(|line| line.strip_prefix(PREFIX))?;
        let mut numbers = line.split(' ').filter_map(|word| word.parse::<f64>().ok());
        Some(Self {
            cpu: Duration::from_secs_f64(numbers.next()?),
            wall: Duration::from_secs_f64(numbers.next()?),
            n_programs: numbers.next()? as u64,
            n_trainers: numbers.next()? as u64,
        })
    }
}

impl fmt::Display for Cost {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            out,
            "{:>7.2} s CPU {:>7.2} s wall {:>5} programs {:>3} trainers",
            self.cpu.as_secs_f64(),
            self.wall.as_secs_f64(),
            self.n_programs,
            self.n_trainers
        )
    }
}

impl Sum for Cost {
    fn sum<I: Iterator<Item = Self>>(costs: I) -> Self {
        costs.fold(Self::default(), |sum, cost| Self {
            cpu: sum.cpu + cost.cpu,
            wall: sum.wall + cost.wall,
            n_programs: sum.n_programs + cost.n_programs,
            n_trainers: sum.n_trainers + cost.n_trainers,
        })
    }
}

//! The CPU time of stages and of single tests, with all processes that they start.
//!
//! nextest knows only wall time, which mostly shows what ran beside a test. So it starts each test through
//! `xtask cpu-time`, which adds a line to the test's output.

use std::ffi::OsString;
use std::process::{Command, ExitCode};
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use rustix::process::{Pid, WaitOptions, getpid, set_child_subreaper, wait};

const PREFIX: &str = "CPU time in ms: ";
/// Linux reports times in hundredths of a second.
const TICK: Duration = Duration::from_millis(10);
/// How long the processes that a test has killed may take to exit.
const GRACE: Duration = Duration::from_millis(500);

/// Runs a command, prints its CPU time, and returns its exit code.
pub(crate) fn measure(program: &OsString, arguments: &[OsString]) -> Result<ExitCode> {
    // Tests kill daemons. Their trainers would otherwise be adopted by init, and be charged to it.
    set_child_subreaper(Some(getpid()))?;
    let child = Command::new(program).args(arguments).spawn();
    let child = Pid::from_child(&child.with_context(|| format!("cannot run {}", program.display()))?);

    let status = loop {
        if let Some((pid, status)) = wait(WaitOptions::empty())?
            && pid == child
        {
            break status;
        }
    };
    reap_orphans();

    eprintln!("\n{PREFIX}{}", of_children().as_millis());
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

/// Returns the time that [`measure`] has printed.
pub(super) fn in_output(stderr: &str) -> Option<Duration> {
    let number = stderr.lines().rev().find_map(|line| line.strip_prefix(PREFIX))?;
    number.parse().ok().map(Duration::from_millis)
}

/// Returns the time of the children that this process has waited for.
pub(super) fn of_children() -> Duration {
    in_stat(&std::fs::read_to_string("/proc/self/stat").unwrap_or_default())
}

/// Adds the fields `cutime` and `cstime` of proc_pid_stat(5), which are the 14th and 15th after the program's name.
fn in_stat(stat: &str) -> Duration {
    let (_, fields) = stat.rsplit_once(')').unwrap_or_default();
    let ticks = fields.split_whitespace().skip(13).take(2);
    TICK * ticks.filter_map(|field| field.parse::<u32>().ok()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn processor_time_is_that_of_the_children() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194304 90 80 0 0 11 12 6000 150 20 0 1 0 5";
        assert_eq!(in_stat(stat), Duration::from_millis(61_500));
    }
}

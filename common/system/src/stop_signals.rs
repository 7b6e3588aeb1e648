//! The signals that ask a program to stop, whoever sends them.
//!
//! | signal | sender |
//! | --- | --- |
//! | SIGINT, SIGTERM | Ctrl-C, `kill`, service managers, batch systems at the time limit |
//! | SIGHUP | a terminal that closes |
//! | SIGUSR1, SIGUSR2 | batch systems before the time limit (Slurm's `--signal`) |
//! | SIGUSR1 | the kernel, when the parent dies (see [`follow_parent`]) |
//!
//! SIGHUP, SIGUSR1 and SIGUSR2 stay ignored if they were when the program started, for example by `nohup`.
//! SIGINT counts even then, because shells ignore it for every background command of a script.

use std::io;

use rustix::process::{Signal, getppid, set_parent_process_death_signal};
use signal_hook::iterator::Signals;

/// Environment variable with the process id of the parent that [`follow_parent`] watches.
pub const PARENT_ENV_VAR: &str = "M2T_FOLLOW_PARENT";

const REQUESTS: [Signal; 2] = [Signal::INT, Signal::TERM];
const WARNINGS: [Signal; 3] = [Signal::HUP, Signal::USR1, Signal::USR2];

/// Returns the signals that ask this process to stop. Must be called before handlers are installed.
pub fn stop_signals() -> Vec<Signal> {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let mut warnings = WARNINGS.to_vec();
    warnings.retain(|signal| !is_ignored(&status, *signal));
    [&REQUESTS[..], &warnings].concat()
}

/// Whether `status`, the text of `/proc/PID/status`, lists the signal as ignored.
fn is_ignored(status: &str, signal: Signal) -> bool {
    let mask = status.lines().find_map(|line| line.strip_prefix("SigIgn:"));
    let mask = mask.and_then(|mask| u64::from_str_radix(mask.trim(), 16).ok());
    mask.is_some_and(|mask| mask >> (signal.as_raw() - 1) & 1 == 1)
}

/// Calls `stop` on a new thread: for the first signal that asks to stop, and for each further SIGINT or
/// SIGTERM, which ask to stop at once.
pub fn on_stop_request(mut stop: impl FnMut(Signal) + Send + 'static) -> io::Result<()> {
    let mut signals = Signals::new(stop_signals().iter().map(|signal| signal.as_raw()))?;
    let mut requests = StopRequests::default();

    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            for signal in signals.forever().filter_map(Signal::from_named_raw) {
                if requests.is_new(signal) {
                    stop(signal);
                }
            }
        })?;
    Ok(())
}

/// Has the kernel send SIGUSR1 to this process when its parent dies, so that a run stops with a checkpoint.
///
/// The signal is not SIGTERM because the kernel may send it once for each thread of the parent, and a second
/// SIGTERM ends a program at once.
///
/// Does nothing without [`PARENT_ENV_VAR`]. Must be called from the main thread. Fails if the parent is gone.
pub fn follow_parent() -> io::Result<()> {
    let Some(parent) = std::env::var_os(PARENT_ENV_VAR) else {
        return Ok(());
    };
    set_parent_process_death_signal(Some(Signal::USR1))?;

    // The parent may have died before that.
    let now = getppid().map(|pid| pid.as_raw_nonzero().to_string());
    if now.is_none_or(|now| *now != *parent) {
        return Err(io::Error::other(
            "the m2t process that started this program has exited",
        ));
    }
    Ok(())
}

/// Tells a second request from repetitions of the first. A closing terminal sends SIGHUP up to three times,
/// and a batch system sends SIGTERM after its warning; neither may cut the last checkpoint short.
#[derive(Debug, Default)]
struct StopRequests {
    has_begun: bool,
    was_requested: bool,
}

impl StopRequests {
    fn is_new(&mut self, signal: Signal) -> bool {
        let is_request = REQUESTS.contains(&signal);
        let is_new = !self.has_begun || (is_request && self.was_requested);
        self.has_begun = true;
        self.was_requested |= is_request;
        is_new
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_second_sigint_or_sigterm_is_a_second_request() {
        const HUP: Signal = Signal::HUP;
        const USR1: Signal = Signal::USR1;
        const TERM: Signal = Signal::TERM;
        const INT: Signal = Signal::INT;
        for (signals, expected) in [
            (&[INT, INT][..], &[true, true][..]),
            (&[TERM, INT, TERM], &[true, true, true]),
            (&[HUP, HUP, HUP], &[true, false, false]),
            (&[USR1, TERM, TERM], &[true, false, true]),
            (&[TERM, HUP, INT], &[true, false, true]),
        ] {
            let mut requests = StopRequests::default();
            let found: Vec<bool> = signals.iter().map(|signal| requests.is_new(*signal)).collect();
            assert_eq!(found, expected, "{signals:?}");
        }
    }

    #[test]
    fn an_ignored_signal_is_found_in_the_mask() {
        // As under `nohup`: SIGHUP (1) and SIGPIPE (13).
        let status =
            "Name:\tm2t\nSigBlk:\t0000000000000001\nSigIgn:\t0000000000001001\nSigCgt:\t0000000000000000\n";
        for (signal, expected) in [(Signal::HUP, true), (Signal::USR1, false), (Signal::TERM, false)] {
            assert_eq!(is_ignored(status, signal), expected, "{signal:?}");
        }
        assert!(!is_ignored("", Signal::HUP));
    }
}

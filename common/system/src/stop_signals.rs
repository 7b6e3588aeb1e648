//! The signals that ask a program to stop, whoever sends them.
//!
//! | signal | sender |
//! | --- | --- |
//! | SIGINT, SIGTERM | Ctrl-C, `kill`, service managers, batch systems at the time limit |
//! | SIGHUP | a terminal that closes |
//! | SIGUSR1, SIGUSR2 | batch systems before the time limit (Slurm's `--signal`) |
//! | SIGUSR1 | the kernel, when the parent dies (see [`follow_parent`]) |
//! | SIGALRM | `m2t`, to end one of its programs at once (see [`ABORT`]) |
//!
//! Only a person's second interrupt stops a program without its checkpoint: SIGINT after SIGINT. Schedulers repeat the other
//! signals, and send them in any order.
//!
//! SIGHUP, SIGUSR1 and SIGUSR2 stay ignored if they were when the program started, for example by `nohup`.
//! SIGINT counts even then, because shells ignore it for every background command of a script.

use std::io;
use std::time::{Duration, Instant};

use rustix::process::{Signal, getppid, set_parent_process_death_signal};
use signal_hook::iterator::SignalsInfo;
use signal_hook::iterator::exfiltrator::WithRawSiginfo;

/// Environment variable with the process id of the parent that [`follow_parent`] watches.
pub const PARENT_ENV_VAR: &str = "M2T_FOLLOW_PARENT";

/// Counts as a first and a second request, however soon it follows another signal.
pub const ABORT: Signal = Signal::ALARM;

/// Interrupts within this time of the first are one request. `timeout` and `uv run` deliver a signal twice.
const REPETITION_WINDOW: Duration = Duration::from_secs(1);
/// The `si_code` of a signal that no process sent, as in `asm-generic/siginfo.h`. For SIGINT that is a press of Ctrl-C.
const SI_KERNEL: i32 = 0x80;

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

/// Calls `stop` on a new thread: for the first signal that asks to stop, and for each SIGINT after the first,
/// which asks to stop at once.
pub fn on_stop_request(mut stop: impl FnMut(Signal) + Send + 'static) -> io::Result<()> {
    let handled = stop_signals().into_iter().chain([ABORT]);
    let mut signals = SignalsInfo::<WithRawSiginfo>::new(handled.map(Signal::as_raw))?;
    let mut requests = StopRequests::default();

    std::thread::Builder::new()
        .name("signals".to_owned())
        .spawn(move || {
            for info in signals.forever() {
                let Some(signal) = Signal::from_named_raw(info.si_signo) else {
                    continue;
                };
                let arrival = Arrival {
                    signal,
                    at: Instant::now(),
                    is_typed: signal == Signal::INT && info.si_code == SI_KERNEL,
                };
                for _ in 0..requests.count_new(arrival) {
                    stop(signal);
                }
            }
        })?;
    Ok(())
}

/// Has the kernel send SIGUSR1 to this process when its parent dies, so that a run stops with a checkpoint.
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
    /// When the first SIGINT came.
    interrupted_at: Option<Instant>,
    was_typed: bool,
}

#[derive(Clone, Copy, Debug)]
struct Arrival {
    signal: Signal,
    at: Instant,
    /// Whether somebody pressed Ctrl-C in this process's terminal.
    is_typed: bool,
}

impl StopRequests {
    /// Returns how many requests a signal adds.
    fn count_new(&mut self, arrival: Arrival) -> usize {
        let is_first = !std::mem::replace(&mut self.has_begun, true);
        let mut is_further = arrival.signal == ABORT || (arrival.is_typed && self.was_typed);
        self.was_typed |= arrival.is_typed;

        if arrival.signal == Signal::INT {
            let interrupted_at = *self.interrupted_at.get_or_insert(arrival.at);
            is_further |= arrival.at - interrupted_at >= REPETITION_WINDOW;
        }
        usize::from(is_first) + usize::from(is_further)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the new requests of each signal, if they come at this interval. `^C` is typed.
    fn counts(names: &str, milliseconds: u64) -> Vec<usize> {
        let mut requests = StopRequests::default();
        let mut at = Instant::now();
        let mut counts = Vec::new();
        for name in names.split(' ') {
            let signal = match name {
                "HUP" => Signal::HUP,
                "USR1" => Signal::USR1,
                "TERM" => Signal::TERM,
                "ABORT" => ABORT,
                _ => Signal::INT,
            };
            let is_typed = name == "^C";
            counts.push(requests.count_new(Arrival { signal, at, is_typed }));
            at += Duration::from_millis(milliseconds);
        }
        counts
    }

    #[test]
    fn only_a_second_interrupt_is_a_second_request() {
        assert_eq!(counts("INT INT", 1000), [1, 1]);
        assert_eq!(counts("INT TERM TERM", 1000), [1, 0, 0]);
        assert_eq!(counts("TERM INT TERM INT", 1000), [1, 0, 0, 1]);
        assert_eq!(counts("HUP HUP HUP", 1000), [1, 0, 0]);
        assert_eq!(counts("USR1 TERM TERM", 1000), [1, 0, 0]);
        assert_eq!(counts("TERM HUP ^C ^C", 1000), [1, 0, 0, 1]);
    }

    #[test]
    fn signals_within_a_second_are_one_request() {
        assert_eq!(counts("INT INT", 10), [1, 0]);
        assert_eq!(counts("^C INT", 200), [1, 0]);
        assert_eq!(counts("INT INT INT", 600), [1, 0, 1]);
    }

    #[test]
    fn a_second_key_press_and_an_abort_count_at_once() {
        assert_eq!(counts("^C INT ^C", 100), [1, 0, 1]);
        assert_eq!(counts("TERM ABORT", 0), [1, 1]);
        assert_eq!(counts("ABORT USR1", 0), [2, 0]);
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

//! Standard output and standard error of all programs. No other module writes to them.
//!
//! `println!` panics if the reader of a pipe is gone or a disk is full, and waits for a reader that has
//! stopped reading, such as `less` or a terminal after Ctrl-S. None of this may stop a run.

use std::fs::File;
use std::io::{self, ErrorKind, Write};
use std::os::fd::AsFd;
use std::process::Stdio;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use rustix::event::{PollFd, PollFlags, Timespec, poll};

/// Time that the first line waits for a reader that does not read. Further lines do not wait.
const PATIENCE: Duration = Duration::from_millis(100);
/// Bytes that a pipe takes at once when it is writable.
const PIPE_BYTES: usize = 4096;

static N_DROPPED: AtomicU64 = AtomicU64::new(0);

/// Writes one line to standard error. Drops it if standard error is closed, full or not read.
pub fn write_stderr(line: &str) {
    write_log(format!("{line}\n").as_bytes());
}

/// Returns standard error for a child whose output is only progress, so that it stays out of this program's results.
pub fn stderr_for_child() -> Stdio {
    io::stderr().into()
}

/// Writes bytes that are no text to standard output, whose buffer would search them for the end of a line.
pub fn write_unbuffered(bytes: &[u8]) -> io::Result<()> {
    let mut output = File::from(io::stdout().as_fd().try_clone_to_owned()?);
    Results::checked(output.write_all(bytes))
}

/// Calls `end` on another thread as soon as nobody reads standard output.
pub fn when_reader_leaves(end: fn()) {
    std::thread::spawn(move || {
        let output = io::stdout();
        let mut closing = [PollFd::new(&output, PollFlags::empty())];
        if rustix::io::retry_on_intr(|| poll(&mut closing, None)).is_ok() {
            end();
        }
    });
}

fn write_log(text: &[u8]) {
    // The lock keeps the chunks of a long line together.
    let mut stderr = io::stderr().lock();
    let n_dropped = N_DROPPED.load(Ordering::Relaxed);
    let patience = if n_dropped == 0 { PATIENCE } else { Duration::ZERO };

    for (i, chunk) in text.chunks(PIPE_BYTES).enumerate() {
        if !is_writable(&stderr, patience) {
            N_DROPPED.fetch_add(1, Ordering::Relaxed);
            return;
        }
        if i == 0 && N_DROPPED.swap(0, Ordering::Relaxed) > 0 {
            let lost = crate::log::warning(&format!(
                "{n_dropped} lines are missing here: nobody read this log"
            ));
            let _ = stderr.write_all(lost.as_bytes());
        }
        let _ = stderr.write_all(chunk);
    }
}

/// Whether a write returns at once, be it with an error.
fn is_writable(stderr: &io::StderrLock<'_>, patience: Duration) -> bool {
    let timeout = Timespec::try_from(patience).ok();
    let ready = poll(&mut [PollFd::new(stderr, PollFlags::OUT)], timeout.as_ref());
    ready != Ok(0)
}

/// The log's way to standard error.
pub(crate) struct LogStream;

impl Write for LogStream {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        write_log(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Standard output for what a command says about its work, whose success does not depend on it: errors are
/// ignored.
#[derive(Debug)]
pub struct Messages;

impl Write for Messages {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        let _ = io::stdout().write_all(text);
        Ok(text.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        let _ = io::stdout().flush();
        Ok(())
    }
}

/// Standard output for data that a command was asked for: it fails if they cannot be written. A reader that
/// closes the pipe early (`m2t status | head`) has seen enough, and the program exits.
#[derive(Debug)]
pub struct Results;

impl Results {
    fn checked<T>(written: io::Result<T>) -> io::Result<T> {
        written.map_err(|error| {
            if error.kind() == ErrorKind::BrokenPipe {
                std::process::exit(0);
            }
            io::Error::new(error.kind(), format!("cannot write to standard output: {error}"))
        })
    }
}

impl Write for Results {
    fn write(&mut self, text: &[u8]) -> io::Result<usize> {
        Self::checked(io::stdout().write(text))
    }

    fn flush(&mut self) -> io::Result<()> {
        Self::checked(io::stdout().flush())
    }
}

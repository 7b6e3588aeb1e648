//! A process under test. Its output is recorded, and dropping it kills the process and its children.

use std::fs::File;
use std::io::{BufRead, BufReader, Read, Write};
use std::path::PathBuf;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::thread::JoinHandle;
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use super::PATIENCE;

/// How often to check whether a process has exited. The operating system offers no wait with a timeout.
const EXIT_POLL: Duration = Duration::from_millis(5);

pub struct Process {
    name: String,
    child: Child,
    log: Arc<Log>,
    readers: Vec<JoinHandle<()>>,
    log_file: Option<PathBuf>,
}

#[derive(Default)]
struct Log {
    lines: Mutex<Vec<String>>,
    more: Condvar,
}

impl Log {
    fn lines(&self) -> MutexGuard<'_, Vec<String>> {
        self.lines.lock().expect("no reader panics")
    }

    fn keep(&self, pipe: impl Read) {
        for line in BufReader::new(pipe).lines() {
            let Ok(line) = line else { return };
            self.lines().push(line);
            self.more.notify_all();
        }
    }
}

/// The end of a wait. A process that still prints is at work, and on a loaded machine its work may take any time. So the
/// wait ends after [`PATIENCE`] of silence, and only much later for a process that prints in an endless loop.
struct Patience {
    began: Instant,
    last_line: Instant,
    n_lines: usize,
}

impl Patience {
    fn new() -> Self {
        let now = Instant::now();
        Self {
            began: now,
            last_line: now,
            n_lines: 0,
        }
    }

    /// Returns the time left, given the number of lines that the process has printed.
    fn left(&mut self, n_lines: usize) -> Duration {
        if n_lines > self.n_lines {
            self.n_lines = n_lines;
            self.last_line = Instant::now();
        }
        let deadline = (self.last_line + PATIENCE).min(self.began + 3 * PATIENCE);
        deadline.saturating_duration_since(Instant::now())
    }
}

impl Process {
    pub fn start(name: &str, command: &mut Command) -> Self {
        let mut child = command
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| panic!("cannot start {name}: {error}"));
        let log = Arc::new(Log::default());
        let stdout = child
            .stdout
            .take()
            .map(|pipe| Box::new(pipe) as Box<dyn Read + Send>);
        let stderr = child
            .stderr
            .take()
            .map(|pipe| Box::new(pipe) as Box<dyn Read + Send>);
        let readers = stdout.into_iter().chain(stderr).map(|pipe| {
            let log = Arc::clone(&log);
            std::thread::spawn(move || log.keep(pipe))
        });
        let readers = readers.collect();
        Self {
            name: name.to_owned(),
            child,
            log,
            readers,
            log_file: None,
        }
    }

    /// Appends the output to a file when the process is dropped.
    pub(crate) fn logged_to(mut self, file: PathBuf) -> Self {
        self.log_file = Some(file);
        self
    }

    /// Returns the first result of `wanted` over all lines, past and future.
    pub fn wait_for_line<T>(&self, what: &str, wanted: impl Fn(&str) -> Option<T>) -> T {
        let mut patience = Patience::new();
        let mut lines = self.log.lines();
        let mut seen = 0;
        loop {
            if let Some(found) = lines[seen..].iter().find_map(|line| wanted(line)) {
                return found;
            }
            seen = lines.len();
            let left = patience.left(seen);
            if left.is_zero() {
                drop(lines);
                panic!("{} did not print {what}\n{}", self.name, self.tail());
            }
            lines = self
                .log
                .more
                .wait_timeout(lines, left)
                .expect("no reader panics")
                .0;
        }
    }

    pub fn wait_for_text(&self, text: &str) {
        self.wait_for_line(&format!("{text:?}"), |line| line.contains(text).then_some(()));
    }

    pub fn pid(&self) -> i32 {
        Pid::from_child(&self.child).as_raw_nonzero().get()
    }

    /// Returns the process ids of its running children, in the order they started.
    pub fn children(&self) -> Vec<i32> {
        let pid = self.pid();
        let text = std::fs::read_to_string(format!("/proc/{pid}/task/{pid}/children"));
        let text = text.expect("the process lives");
        text.split_whitespace()
            .map(|pid| pid.parse().expect("a number"))
            .collect()
    }

    pub fn signal(&self, signal: Signal) {
        let pid = Pid::from_child(&self.child);
        kill_process(pid, signal).unwrap_or_else(|error| panic!("cannot signal {}: {error}", self.name));
    }

    /// Waits for the exit code, which is `None` if a signal ended the process.
    pub fn wait(&mut self) -> Option<i32> {
        let mut patience = Patience::new();
        loop {
            if let Some(status) = self.ended() {
                return status.code();
            }
            let left = patience.left(self.log.lines().len());
            assert!(!left.is_zero(), "{} did not exit\n{}", self.name, self.tail());
            // Hundreds of tests wait like this, so a long wait looks less often.
            std::thread::sleep((patience.began.elapsed() / 20).clamp(EXIT_POLL, 10 * EXIT_POLL));
        }
    }

    pub fn expect_exit(&mut self, code: i32) {
        let ended = self.wait();
        assert_eq!(
            ended,
            Some(code),
            "{} exited with an unexpected status\n{}",
            self.name,
            self.tail()
        );
    }

    /// Waits for this exit code, and requires the `words` in the output. Returns all of it.
    #[track_caller]
    pub fn expect_words(&mut self, code: i32, words: &str) -> String {
        self.expect_exit(code);
        let said = self.output();
        assert!(said.contains(words), "{words:?} is not in\n{said}");
        said
    }

    pub fn kill(&mut self) {
        self.signal(Signal::KILL);
        self.wait();
    }

    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Waits until the process has exited, and returns all its output.
    pub fn output(&mut self) -> String {
        self.wait();
        for reader in self.readers.drain(..) {
            reader.join().expect("no reader panics");
        }
        self.log.lines().join("\n")
    }

    pub fn tail(&self) -> String {
        let lines = self.log.lines();
        let from = lines.len().saturating_sub(40);
        format!("--- {} ---\n{}", self.name, lines[from..].join("\n"))
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        // An orphaned coordinator would wait forever for the folder that the test removes.
        let orphans = self.ended().map_or_else(|| self.children(), |_| Vec::new());
        let _ = self.child.kill();
        let _ = self.child.wait();
        for pid in orphans {
            signal(pid, Signal::KILL);
        }
        if let Some(path) = &self.log_file
            && let Ok(mut file) = File::options().create(true).append(true).open(path)
        {
            let _ = writeln!(file, "{}", self.log.lines().join("\n"));
        }
        if std::thread::panicking() {
            eprintln!("{}", self.tail());
        }
    }
}

/// Signals a process that is not a child of the test, unless it has ended.
pub fn signal(pid: i32, signal: Signal) {
    let _ = kill_process(Pid::from_raw(pid).expect("a process id is positive"), signal);
}

/// Waits for a process that is not a child of the test.
pub fn wait_until_gone(pid: i32) {
    let lives = || Pid::from_raw(pid).is_some_and(|pid| test_kill_process(pid).is_ok()) && !is_zombie(pid);
    crate::wait_for(&format!("the end of process {pid}"), || (!lives()).then_some(()));
}

fn is_zombie(pid: i32) -> bool {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
    // The state follows the name, which is in brackets and may itself contain brackets.
    stat.rsplit_once(')')
        .is_some_and(|(_, rest)| rest.trim_start().starts_with('Z'))
}

/// Returns `None` if the process has ended.
pub fn parent_of(pid: i32) -> Option<i32> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let parent = status.lines().find_map(|line| line.strip_prefix("PPid:"))?;
    parent.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_dropped_process_leaves_no_child_behind() {
        let script = "sleep 100 & echo $!; wait";
        let shell = Process::start("sh", Command::new("sh").args(["-c", script]));
        let child = shell.wait_for_line("its child", |line| line.parse().ok());
        drop(shell);
        wait_until_gone(child);
    }
}

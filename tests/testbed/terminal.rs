//! Runs a program in its own terminal (a pty), to test its screen, keys and resizing.

use std::io::{Read, Write};
use std::num::NonZero;
use std::os::fd::{AsFd, OwnedFd};
use std::process::{Child, Command};
use std::sync::{Arc, Condvar, Mutex};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};
use rustix::pty::{OpenptFlags, grantpt, openpt, ptsname, unlockpt};
use rustix::termios::{LocalModes, Winsize, tcgetattr, tcsetwinsize};

use super::PATIENCE;

pub struct Terminal {
    child: Child,
    /// The user's end of the terminal.
    master: std::fs::File,
    /// Kept open, so that the settings can be read after the program has exited.
    slave: OwnedFd,
    seen: Arc<Seen>,
}

struct Seen {
    screen: Mutex<Screen>,
    more: Condvar,
}

struct Screen {
    emulator: vt100::Parser,
    was_on_alternate: bool,
}

impl Screen {
    fn new((columns, rows): (u16, u16)) -> Self {
        Self {
            emulator: vt100::Parser::new(cells(rows), cells(columns), 0),
            was_on_alternate: false,
        }
    }

    /// Takes byte by byte, because one read may hold both the entry to the alternate screen and the return.
    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.emulator.process(&[*byte]);
            self.was_on_alternate |= self.emulator.screen().alternate_screen();
        }
    }

    /// Also clears the screen, so that a test sees only what the program draws for the new size.
    fn resize(&mut self, (columns, rows): (u16, u16)) {
        self.emulator.set_size(cells(rows), cells(columns));
        self.emulator.process(b"\x1b[2J");
    }

    fn rows(&self) -> Vec<String> {
        let screen = self.emulator.screen();
        let (_, columns) = screen.size();
        screen.rows(0, columns.get()).collect()
    }

    fn is_restored(&self) -> bool {
        let screen = self.emulator.screen();
        self.was_on_alternate && !screen.alternate_screen() && !screen.hide_cursor()
    }
}

impl Terminal {
    pub fn start(mut command: Command, size: (u16, u16)) -> Self {
        let master = openpt(OpenptFlags::RDWR | OpenptFlags::NOCTTY).expect("a terminal can be made");
        grantpt(&master)
            .and_then(|()| unlockpt(&master))
            .expect("the terminal is ours");
        let name = ptsname(&master, Vec::new()).expect("the terminal has a name");
        let path = name.to_str().expect("a plain path").to_owned();
        let open = || {
            std::fs::OpenOptions::new()
                .read(true)
                .write(true)
                .open(&path)
                .expect("the terminal opens")
        };
        let slave: OwnedFd = open().into();
        set_size(&slave, size);
        let child = command
            .env("TERM", "xterm")
            .env_remove("NO_COLOR")
            .stdin(open())
            .stdout(open())
            .stderr(open())
            .spawn()
            .expect("the program starts");
        let seen = Arc::new(Seen {
            screen: Mutex::new(Screen::new(size)),
            more: Condvar::new(),
        });
        let mut reader = std::fs::File::from(master.try_clone().expect("a descriptor can be copied"));
        let reads = Arc::clone(&seen);
        std::thread::spawn(move || {
            let mut bytes = [0; 4096];
            while let Ok(n @ 1..) = reader.read(&mut bytes) {
                reads.screen.lock().expect("no reader panics").write(&bytes[..n]);
                reads.more.notify_all();
            }
        });
        Self {
            child,
            master: master.into(),
            slave,
            seen,
        }
    }

    pub fn wait_for(&self, text: &str) {
        let deadline = Instant::now() + PATIENCE;
        let mut screen = self.seen.screen.lock().expect("no reader panics");
        while !screen.rows().iter().any(|row| row.contains(text)) {
            let left = deadline.saturating_duration_since(Instant::now());
            let rows = screen.rows().join("\n");
            assert!(left > Duration::ZERO, "never saw {text:?}\n{rows}");
            screen = self
                .seen
                .more
                .wait_timeout(screen, left)
                .expect("no reader panics")
                .0;
        }
    }

    pub fn wait_until_gone(&self, text: &str) {
        let shown = || self.seen.screen.lock().expect("no reader panics").rows().concat();
        crate::wait_for(&format!("{text:?} disappear"), || {
            (!shown().contains(text)).then_some(())
        });
    }

    /// Returns the rows down to the last one with text.
    pub fn rows(&self) -> Vec<String> {
        let mut rows = self.seen.screen.lock().expect("no reader panics").rows();
        while rows.pop_if(|row| row.trim().is_empty()).is_some() {}
        rows
    }

    pub fn press(&mut self, keys: &str) {
        self.master
            .write_all(keys.as_bytes())
            .expect("the terminal takes keys");
    }

    /// Resizes the terminal and notifies the program.
    pub fn resize(&mut self, size: (u16, u16)) {
        self.seen.screen.lock().expect("no reader panics").resize(size);
        set_size(&self.slave, size);
        // The kernel does not send it, because this is not the program's controlling terminal.
        self.signal(Signal::WINCH);
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("the program lives");
    }

    pub fn expect_exit(&mut self, code: i32) {
        let deadline = Instant::now() + PATIENCE;
        loop {
            if let Some(ended) = self.child.try_wait().expect("a child can be waited for") {
                assert_eq!(ended.code(), Some(code));
                return;
            }
            let rows = self
                .seen
                .screen
                .lock()
                .expect("no reader panics")
                .rows()
                .join("\n");
            assert!(Instant::now() < deadline, "the program did not exit\n{rows}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }

    /// Whether the terminal echoes input and passes it on line by line, as shells expect.
    pub fn is_cooked(&self) -> bool {
        let settings = tcgetattr(self.slave.as_fd()).expect("a terminal has settings");
        settings
            .local_modes
            .contains(LocalModes::ICANON | LocalModes::ECHO | LocalModes::ISIG)
    }

    /// Waits until the program has left the alternate screen and shows the cursor. `false` after a timeout.
    pub fn has_left_its_screen(&self) -> bool {
        let deadline = Instant::now() + PATIENCE;
        let mut screen = self.seen.screen.lock().expect("no reader panics");
        loop {
            if screen.is_restored() {
                return true;
            }
            // The program's last output may not have arrived yet.
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return false;
            }
            screen = self
                .seen
                .more
                .wait_timeout(screen, left)
                .expect("no reader panics")
                .0;
        }
    }
}

fn cells(n: u16) -> NonZero<u16> {
    NonZero::new(n).expect("a terminal has rows and columns")
}

fn set_size(terminal: &impl AsFd, (columns, rows): (u16, u16)) {
    let size = Winsize {
        ws_col: columns,
        ws_row: rows,
        ws_xpixel: 0,
        ws_ypixel: 0,
    };
    tcsetwinsize(terminal, size).expect("a terminal takes a size");
}

impl Drop for Terminal {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

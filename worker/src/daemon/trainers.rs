//! The trainer processes: starting them, exchanging messages with them, and reporting their exit.
//!
//! Each trainer has its own socket in a folder that only this user can enter. It also has its own process
//! group, so that Ctrl-C in a terminal reaches only the daemon, which then drains. Each trainer asks the
//! kernel to kill it when the daemon dies; dropping its handle here kills it as well.

mod command;

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::net::IpAddr;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use m2t_common::torch_message::LESS_MEMORY;
use m2t_common::trainer_protocol::ToTrainer;
use m2t_common::{DeviceIndex, GpuName, error_chain};
use rustix::process::Signal;
use tokio::io::BufReader;
use tokio::net::{UnixListener, UnixStream};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::leftovers::{SocketFolder, remove_segments};
use super::lines::{read_message, write_line};
use super::output::forward_output;
use super::{DaemonError, DaemonEvent, Events};
use crate::supervisor::{ExitKind, Input, TrainerEvent, TrainerKey};
use command::{arithmetic_variables, command};

/// How long the daemon waits for the last output of a process that has exited. This output is already in the
/// kernel's buffers; only a grandchild that keeps the pipe open can use up the time.
const LAST_OUTPUT_TIMEOUT: Duration = Duration::from_secs(1);

/// How long the daemon looks for the connection of a process that has exited.
const LAST_CONNECT_TIMEOUT: Duration = Duration::from_millis(50);

pub(super) struct Trainers {
    program: PathBuf,
    gpus: BTreeMap<DeviceIndex, GpuName>,
    /// Address with which the machine joined the run.
    pub(super) address: Option<IpAddr>,
    sockets: SocketFolder,
    events: Events,
    running: BTreeMap<TrainerKey, TrainerHandle>,
}

struct TrainerHandle {
    /// Dropping the sender closes the connection.
    lines: Option<mpsc::UnboundedSender<ToTrainer>>,
    signals: mpsc::UnboundedSender<Signal>,
}

impl Trainers {
    /// `gpus` has the GPU of each device that is not a CPU share.
    pub(super) fn new(
        (program, gpus): (PathBuf, BTreeMap<DeviceIndex, GpuName>),
        events: Events,
    ) -> Result<Self, DaemonError> {
        let sockets = SocketFolder::create().map_err(DaemonError::SocketFolder)?;
        let ignored: Vec<String> = arithmetic_variables().collect();
        if !ignored.is_empty() {
            tracing::warn!(
                "ignoring {}, because a run's result must not depend on a machine's environment",
                ignored.join(", ")
            );
        }
        Ok(Self {
            program,
            gpus,
            address: None,
            sockets,
            events,
            running: BTreeMap::new(),
        })
    }

    /// Returns a folder that only this user can enter, and that is deleted when the daemon exits.
    pub(super) fn folder(&self) -> &Path {
        self.sockets.path()
    }

    pub(super) fn spawn(&mut self, key: TrainerKey, first: ToTrainer) {
        let socket = self
            .sockets
            .path()
            .join(format!("device-{}-{}.sock", key.device, key.serial));
        match start_process(
            command(&self.program, &socket, self.gpus.get(&key.device), self.address),
            &socket,
        ) {
            Ok((child, listener)) => {
                let pid = child.id();
                if let Some(pid) = pid {
                    self.sockets.register_trainer(pid);
                }
                let (lines, outgoing) = mpsc::unbounded_channel();
                let (signals, signalled) = mpsc::unbounded_channel();
                let _ = lines.send(first);
                let trainer = TrainerTask {
                    key,
                    pid,
                    socket,
                    events: self.events.clone(),
                };
                tokio::spawn(trainer.run(child, listener, outgoing, signalled));
                self.running.insert(
                    key,
                    TrainerHandle {
                        lines: Some(lines),
                        signals,
                    },
                );
            }
            Err(error) => {
                let program = self.program.display();
                let how = format!(
                    "the trainer of device {} ({program}) could not be started: {error}",
                    key.device
                );
                let kind = ExitKind::NotStarted;
                let event = Input::Trainer(key, TrainerEvent::Exited { how, kind });
                let _ = self.events.send(DaemonEvent::Input(event));
            }
        }
    }

    pub(super) fn send(&mut self, key: TrainerKey, line: ToTrainer) {
        if let Some(lines) = self.running.get(&key).and_then(|handle| handle.lines.as_ref()) {
            // Fails only if the trainer has closed its connection, which the supervisor learns from another
            // event.
            let _ = lines.send(line);
        }
    }

    pub(super) fn end(&mut self, key: TrainerKey) {
        if let Some(handle) = self.running.get_mut(&key) {
            handle.lines = None;
            let _ = handle.signals.send(Signal::TERM);
        }
    }

    pub(super) fn kill(&mut self, key: TrainerKey) {
        if let Some(handle) = self.running.get(&key) {
            let _ = handle.signals.send(Signal::KILL);
        }
    }

    pub(super) fn forget(&mut self, key: TrainerKey) {
        self.running.remove(&key);
    }
}

/// Starts a trainer. Its socket listens before the process starts, so that the trainer can connect at once.
fn start_process(mut command: Command, socket: &Path) -> std::io::Result<(Child, UnixListener)> {
    let listener = UnixListener::bind(socket)?;
    fs::set_permissions(socket, Permissions::from_mode(0o600))?;
    let child = command.spawn()?;
    Ok((child, listener))
}

struct TrainerTask {
    key: TrainerKey,
    /// `None` if the process exited at once.
    pid: Option<u32>,
    socket: PathBuf,
    events: Events,
}

impl TrainerTask {
    async fn run(
        self,
        mut child: Child,
        listener: UnixListener,
        outgoing: mpsc::UnboundedReceiver<ToTrainer>,
        mut signals: mpsc::UnboundedReceiver<Signal>,
    ) {
        let last_words = Arc::new(Mutex::new(String::new()));
        let output = child
            .stdout
            .take()
            .map(|pipe| tokio::spawn(forward_output(pipe, self.key.device, None)));
        let errors = child.stderr.take().map(|pipe| {
            tokio::spawn(forward_output(
                pipe,
                self.key.device,
                Some(Arc::clone(&last_words)),
            ))
        });
        let mut outgoing = Some(outgoing);
        let mut talk: Option<JoinHandle<()>> = None;
        let status = loop {
            tokio::select! {
                status = child.wait() => break status,
                Some(signal) = signals.recv() => crate::child::send_signal(&child, signal),
                accepted = listener.accept(), if outgoing.is_some() => {
                    if let (Ok((stream, _)), Some(outgoing)) = (accepted, outgoing.take()) {
                        talk = Some(tokio::spawn(exchange_messages(stream, outgoing, self.key, self.events.clone())));
                    }
                }
            }
        };
        // A trainer that fails at once may have connected meanwhile.
        if let Ok(Ok((stream, _))) = timeout(LAST_CONNECT_TIMEOUT, listener.accept()).await
            && let Some(outgoing) = outgoing.take()
        {
            talk = Some(tokio::spawn(exchange_messages(
                stream,
                outgoing,
                self.key,
                self.events.clone(),
            )));
        }
        // The trainer's last messages and output must be handled before its exit.
        for rest in [talk, output, errors].into_iter().flatten() {
            let abort = rest.abort_handle();
            if timeout(LAST_OUTPUT_TIMEOUT, rest).await.is_err() {
                abort.abort();
            }
        }
        let _ = fs::remove_file(&self.socket);
        if let Some(n_segments @ 1..) = self.pid.map(remove_segments) {
            tracing::info!(
                "removed {n_segments} shared memory segments left by the trainer of device {}",
                self.key.device
            );
        }
        let last_words = last_words.lock().map(|words| words.clone()).unwrap_or_default();
        let has_connected = outgoing.is_none();
        let kind = match exit_kind(&status) {
            ExitKind::Plain | ExitKind::Abnormal if !has_connected && status.as_ref().is_ok_and(is_exit) => {
                ExitKind::NotStarted
            }
            kind => kind,
        };
        let how = match kind {
            ExitKind::NotStarted => describe_start(self.key.device, &last_words),
            _ => describe(self.key.device, status, &last_words),
        };
        let _ = self.events.send(DaemonEvent::Input(Input::Trainer(
            self.key,
            TrainerEvent::Exited { how, kind },
        )));
    }
}

/// Exchanges messages with a trainer until it closes the connection.
async fn exchange_messages(
    stream: UnixStream,
    mut outgoing: mpsc::UnboundedReceiver<ToTrainer>,
    key: TrainerKey,
    events: Events,
) {
    let (reader, mut writer) = stream.into_split();
    let tell = tokio::spawn(async move {
        while let Some(line) = outgoing.recv().await {
            if write_line(&mut writer, &line).await.is_err() {
                break; // The trainer closed the connection; the reader notices as well.
            }
        }
    });
    let say = |event| {
        // Fails only if the daemon is exiting.
        let _ = events.send(DaemonEvent::Input(Input::Trainer(key, event)));
    };
    let mut reader = BufReader::new(reader);
    let last = loop {
        match read_message(&mut reader).await {
            Ok(Some(message)) => say(TrainerEvent::Message(message)),
            Ok(None) => break TrainerEvent::LinkClosed,
            Err(super::lines::LineError::Read(_) | super::lines::LineError::Truncated) => {
                break TrainerEvent::LinkClosed;
            }
            Err(error) => {
                let reason = format!(
                    "the trainer of device {} broke the protocol: {}",
                    key.device,
                    error_chain(&error)
                );
                break TrainerEvent::ProtocolError { reason };
            }
        }
    };
    say(last);
    tell.abort();
}

/// Returns what an exit status reveals about who ended the process.
fn exit_kind(status: &std::io::Result<ExitStatus>) -> ExitKind {
    let Ok(status) = status else {
        return ExitKind::Abnormal;
    };
    match (status.code(), status.signal()) {
        (Some(0 | 1), _) => ExitKind::Plain,
        (None, Some(signal)) if signal == Signal::TERM.as_raw() => ExitKind::Plain,
        (None, Some(signal)) if signal == Signal::KILL.as_raw() => ExitKind::Killed,
        _ => ExitKind::Abnormal,
    }
}

/// Whether a process ended by itself, not by a signal.
fn is_exit(status: &ExitStatus) -> bool {
    status.code().is_some()
}

/// Describes a trainer that exited before it connected, which is mostly the dynamic loader's doing.
fn describe_start(device: DeviceIndex, last_words: &str) -> String {
    let cure = match std::env::var_os("LD_LIBRARY_PATH") {
        Some(_) => "unset LD_LIBRARY_PATH, which may name other libraries than its own",
        None => "run m2t doctor to find the cause",
    };
    format!("the trainer of device {device} cannot start: {last_words}; {cure}")
}

fn describe(device: DeviceIndex, status: std::io::Result<ExitStatus>, last_words: &str) -> String {
    let how = match status {
        Ok(status) => match (status.code(), status.signal()) {
            (Some(code), _) => format!("ended with exit status {code}"),
            (None, Some(signal)) if signal == Signal::KILL.as_raw() => {
                format!("was killed by signal {signal}, as happens when memory runs out; {LESS_MEMORY}")
            }
            (None, Some(signal)) => format!("was killed by signal {signal}"),
            (None, None) => "ended".to_owned(),
        },
        Err(error) => format!("ended with an unknown exit status ({error})"),
    };
    if last_words.is_empty() {
        format!("the trainer of device {device} {how}")
    } else {
        format!("the trainer of device {device} {how}: {last_words}")
    }
}

#[cfg(test)]
mod tests;

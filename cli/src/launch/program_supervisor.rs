//! Supervises one program: as a child of the launcher, or on a host, where it outlives the ssh connection.
//!
//! ```text
//!  start ──► running ── exits ──► exit code
//!    ▲          │ killed by a signal, and not on command: wait 1 s, 2 s, 4 s …
//!    └──────────┘
//! ```
//! If the supervisor is killed, the program stops too, with a checkpoint: see [`PARENT_ENV_VAR`].

use std::fs::File;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::process::ExitStatusExt;
use std::process::Stdio;
use std::time::Duration;

use anyhow::Context;
use m2t_common::Backoff;
use m2t_machine::child::send_signal;
use m2t_system::{ABORT, PARENT_ENV_VAR};
use rustix::process::{Signal, setsid};
use tokio::process::{Child, Command};
use tokio::sync::mpsc;
use tokio::time::{Instant, sleep, timeout};

use super::protocol::{Commands, FAILED, HostCommand, HostEvent, Program, STOPPED, forward_lines};
use super::remote_folder::{ENDED, KEEPER, RemoteFolder};
use crate::{event_loop, sibling_program, until};

/// Pauses before the restarts of a killed program.
const BACKOFF: Backoff = Backoff::new(Duration::from_secs(1), Duration::from_secs(32));
/// Time for a program to exit at once, and for its last output to arrive.
const GRACE: Duration = Duration::from_secs(3);

/// Serves the launcher as a host, with the program as its child.
pub(super) async fn run_here(mut commands: Commands, report: impl Fn(HostEvent)) -> anyhow::Result<u8> {
    report(HostEvent::Hello(String::new()));
    let Some(HostCommand::Run(program, _)) = commands.recv().await else {
        return Ok(STOPPED);
    };

    let (reader, writer) = std::io::pipe()?;
    let (sender, mut lines) = mpsc::unbounded_channel();
    forward_lines(reader, sender);
    let mut running = std::pin::pin!(run(&program, commands, OwnedFd::from(writer).into()));
    let code = loop {
        tokio::select! {
            code = &mut running => break code?,
            Some(line) = lines.recv() => report(HostEvent::Output(line, 0)),
        }
    };

    // The last line says why it exited. Only a grandchild that keeps the pipe open can use up the time.
    while let Ok(Some(line)) = timeout(GRACE, lines.recv()).await {
        report(HostEvent::Output(line, 0));
    }
    Ok(code)
}

/// Runs the program that standard input describes, in a new session. SIGINT and [`ABORT`] kill the program; other
/// signals stop it.
pub fn supervise() -> anyhow::Result<()> {
    let program: Program = serde_json::from_reader(std::io::stdin())?;
    // Fails only if this process already leads a group, as it does when started from a shell.
    let _ = setsid();

    let (sender, commands) = mpsc::unbounded_channel();
    m2t_system::on_stop_request(move |signal| match signal {
        Signal::INT | ABORT => drop(sender.send(HostCommand::Kill)),
        _ => drop(sender.send(HostCommand::Stop)),
    })?;

    let folder = RemoteFolder::open(&program.key)?;
    // An agent that looks for a supervisor holds the lock for a moment.
    let _lock =
        super::retry(|| folder.lock().transpose()).context("another supervisor runs the program")??;
    folder.write(KEEPER, std::process::id())?;

    let ended = event_loop()?.block_on(run(&program, commands, folder.log()?));
    if let Err(error) = &ended {
        writeln!(folder.log()?, "m2t: {error:#}")?;
    }
    Ok(folder.write(ENDED, ended.unwrap_or(FAILED))?)
}

async fn run(program: &Program, mut commands: Commands, mut log: File) -> anyhow::Result<u8> {
    let mut child = start(program, &log)?;
    let mut n_restarts = 0;
    let mut is_stopped = false;
    let mut deadline = None;

    loop {
        let ended = tokio::select! {
            ended = child.wait() => ended?,
            () = until(deadline) => return Ok(child.kill().await.map(|()| STOPPED)?),
            Some(command) = commands.recv() => {
                is_stopped = true;
                // Not SIGINT: the program may have received one already, and a second one ends it at once.
                send_signal(&child, Signal::USR1);
                if command == HostCommand::Kill {
                    send_signal(&child, ABORT);
                    deadline = Some(Instant::now() + GRACE);
                }
                continue;
            }
        };

        // A program that has only just started does not handle these yet.
        let requests = [Signal::USR1, Signal::INT, Signal::TERM, ABORT].map(Signal::as_raw);
        let Some(signal) = ended
            .signal()
            .filter(|signal| !(is_stopped && requests.contains(signal)))
        else {
            return Ok(ended.code().map_or(STOPPED, |code| code as u8));
        };

        let killed = format!("m2t: {} was killed by signal {signal}", program.name);
        // If the log cannot be written, these messages have nowhere to go.
        if is_stopped || n_restarts == program.n_restarts {
            let _ = writeln!(
                log,
                "{killed} and is not restarted; if the run ends, the same command continues it"
            );
            return Ok(FAILED);
        }

        let wait = BACKOFF.pause_after(n_restarts);
        n_restarts += 1;
        let _ = writeln!(log, "{killed}; restarting it in {wait:?}");
        tokio::select! {
            () = sleep(wait) => child = start(program, &log)?,
            Some(_) = commands.recv() => return Ok(STOPPED),
        }
    }
}

fn start(program: &Program, log: &File) -> anyhow::Result<Child> {
    let path = sibling_program(&program.name)?;
    Command::new(&path)
        .args(&program.arguments)
        .envs(program.environment.clone())
        .env(PARENT_ENV_VAR, std::process::id().to_string())
        .stdin(Stdio::null())
        .stdout(log.try_clone()?)
        .stderr(log.try_clone()?)
        // Ctrl-C must reach only the launcher.
        .process_group(0)
        .kill_on_drop(true)
        .spawn()
        .with_context(|| format!("cannot run {}; keep all programs in one folder", path.display()))
}

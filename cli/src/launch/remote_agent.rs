//! The agent of `m2t launch` on a host: finds or starts the program's supervisor, and forwards its output.
//!
//! ```text
//!  hello ──► run: supervisor runs, same arguments ──► forward output ──► ended ──► done: remove the folder
//!            │    with other arguments: refused           │ standard input closed: exit without a trace
//!            └─ no supervisor: start one ─────────────────┘
//! ```

use std::io::{BufRead, BufReader, Seek, SeekFrom};
use std::process::{Command, Stdio};
use std::sync::mpsc::RecvTimeoutError;
use std::time::Duration;

use anyhow::{Context, ensure};
use m2t_common::records::CoordinatorFile;
use m2t_program::log::Results;
use rustix::process::{Signal, kill_process};

use super::protocol::{HostCommand, HostEvent, LISTENING, Program, VERSION, write_line};
use super::remote_folder::{ARGUMENTS, ENDED, RemoteFolder};

const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Serves one launcher until standard input closes.
pub fn serve_launcher() -> anyhow::Result<()> {
    send(&HostEvent::Hello(VERSION.to_owned()))?;
    let Some(HostCommand::Run(program, heard)) = next_command() else {
        return Ok(());
    };

    if heard.is_none()
        && let Some(warning) = super::logout::warning()
    {
        send(&HostEvent::Notice(warning))?;
    }
    serve(&program, heard).or_else(|error| send(&HostEvent::Refused(format!("{error:#}"))))
}

fn next_command() -> Option<HostCommand> {
    serde_json::from_str(&std::io::stdin().lines().next()?.ok()?).ok()
}

fn send(event: &HostEvent) -> anyhow::Result<()> {
    Ok(write_line(&mut Results, event)?)
}

fn serve(program: &Program, heard: Option<u64>) -> anyhow::Result<()> {
    let folder = RemoteFolder::open(&program.key)?;
    let from = begin(program, heard, &folder)?;
    let mut log = BufReader::new(folder.log()?);
    log.seek(SeekFrom::Start(from))?;

    let (sender, commands) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        std::iter::from_fn(next_command).try_for_each(|command| sender.send(command).ok())
    });

    let mut line = Vec::new();
    loop {
        // Before reading the log, so that no output before the exit is missed.
        let keeper = folder.keeper();
        let ended = folder.read(ENDED);
        while log.read_until(b'\n', &mut line)? > 0 && line.pop_if(|last| *last == b'\n').is_some() {
            let text = String::from_utf8_lossy(&std::mem::take(&mut line)).into_owned();
            if text.starts_with(LISTENING) {
                send_access(program)?;
            }
            send(&HostEvent::Output(text, log.stream_position()?))?;
        }

        if let Some(code) = ended {
            send(&HostEvent::Ended(code))?;
            if commands.iter().any(|command| command == HostCommand::Done) {
                folder.remove()?;
            }
            break;
        }

        // If the supervisor was killed, the launcher reconnects, and a new one starts.
        let Some(keeper) = keeper else { break };
        let _ = match commands.recv_timeout(POLL_INTERVAL) {
            Ok(HostCommand::Stop) => kill_process(keeper, Signal::TERM),
            Ok(HostCommand::Kill) => kill_process(keeper, m2t_system::ABORT),
            Err(RecvTimeoutError::Disconnected) => break,
            _ => Ok(()),
        };
    }
    Ok(())
}

/// Sends what the daemons need in order to join a coordinator that listens.
fn send_access(program: &Program) -> anyhow::Result<()> {
    if let Some(file) = &program.token_file {
        let token = std::fs::read_to_string(m2t_coordinator_client::locate_secret(file))
            .context("cannot read the token for workers")?;
        send(&HostEvent::Token(token.trim().to_owned()))?;
    }

    if let Some(file) = &program.address_file
        && let Ok(json) = std::fs::read(file)
        && let Ok(CoordinatorFile::Listening(addresses)) = serde_json::from_slice(&json)
    {
        send(&HostEvent::Addresses(addresses))?;
    }
    Ok(())
}

/// Starts a supervisor, unless the program runs or has exited since the last connection. Returns where to read the log.
fn begin(program: &Program, heard: Option<u64>, folder: &RemoteFolder) -> anyhow::Result<u64> {
    let has_ended = || folder.read::<u8>(ENDED).is_some();
    let Some(lock) = folder.lock()?.filter(|_| heard.is_none() || !has_ended()) else {
        ensure!(
            folder.read(ARGUMENTS).as_ref() == Some(&program.arguments),
            "{} already runs here for the same output folder, but with other arguments; stop that run first, with m2t stop or with Ctrl-C in its terminal",
            program.name
        );
        return Ok(heard.unwrap_or(0));
    };

    folder
        .clear()
        .and_then(|()| folder.write(ARGUMENTS, &program.arguments))
        .context("cannot write to the temporary folder")?;
    drop(lock);

    let mut keeper = Command::new(std::env::current_exe()?);
    keeper
        .arg(super::KEEPER)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    let input = keeper.stdin(Stdio::piped()).spawn()?.stdin;
    write_line(&mut input.expect("standard input is piped"), program)?;
    super::retry(|| (folder.keeper().is_some() || has_ended()).then_some(0))
        .context("the supervisor did not start in time")
}

//! `m2t-coordinator`: parses arguments, serves the run, handles signals, and prints an error once.

use std::io::Write;
use std::process::ExitCode;

use anyhow::Context;
use clap::{CommandFactory, Parser};
use m2t_common::UsageError;
use m2t_common::protocol::machine::RunOutcome;
use m2t_coordinator::{Args, Command, Listeners, PreparedRun, Savepoint, TensorBoardExport};
use m2t_program::log::Audience;
use tokio::sync::mpsc;

const PROGRAM: &str = "m2t-coordinator";

#[derive(Parser)]
#[command(long_version = m2t_build_facts::version!("coordinator", "proto", "common"))]
struct Cli {
    #[command(flatten)]
    args: Args,
}

fn main() -> ExitCode {
    if let Some(code) = m2t_program::describe::answer(Cli::command) {
        return code;
    }

    let Cli { args } = m2t_program::describe::parse(std::env::args_os(), m2t_common::recipe::key_of_option);
    m2t_program::log::start(PROGRAM, args.log, Audience::Person);

    let savepoint = Savepoint::default();
    let outcome = run(&args, &savepoint).unwrap_or_else(|error| {
        m2t_program::log::log_exit_reason(PROGRAM, &format!("{error:#}"));
        if error.is::<UsageError>() {
            RunOutcome::Refused
        } else {
            RunOutcome::Failed
        }
    });

    if matches!(outcome, RunOutcome::Refused | RunOutcome::Stopped) {
        savepoint.restore();
    }
    if args.service {
        return ExitCode::from(outcome.exit_code());
    }
    ExitCode::from(outcome.without_service().exit_code())
}

fn run(args: &Args, savepoint: &Savepoint) -> anyhow::Result<RunOutcome> {
    if let Some(command) = &args.command {
        match command {
            Command::Token(token) => token.run(&mut m2t_program::log::Results)?,
            Command::Restore(restore) => restore.run()?,
        }
        return Ok(RunOutcome::Finished);
    }

    m2t_system::follow_parent()?;
    raise_limit();

    let prepared = m2t_coordinator::prepare(args, Some(savepoint))?;
    let folder = prepared.folder().to_owned();
    let logs = args.tensorboard.as_ref();
    let _export = logs
        .map(|logs| TensorBoardExport::start(&folder, logs.as_deref()))
        .transpose()?;
    let prepared = match prepared {
        PreparedRun::Opened(opened) if let Some(message) = opened.finished_message() => {
            opened.close()?;
            m2t_run_files::results::pass_on(&folder);
            let _ = writeln!(m2t_program::log::Results, "{message}");
            return Ok(RunOutcome::Finished);
        }
        prepared => prepared,
    };

    let ending = prepared.ending();
    let runtime = tokio::runtime::Runtime::new().context("could not start the runtime")?;
    let outcome = runtime.block_on(listen(prepared, args))?;

    if outcome == RunOutcome::Finished {
        m2t_run_files::results::pass_on(&folder);
        if let Some(text) = ending.text(args) {
            writeln!(m2t_program::log::Messages, "{text}")?;
        }
    }
    Ok(outcome)
}

async fn listen(prepared: PreparedRun, args: &Args) -> anyhow::Result<RunOutcome> {
    let stop = stop_on_signal(args)?;
    let listeners = Listeners::bind(args).await?;
    let greeting = prepared
        .announce(args, &listeners)
        .context("could not read the listening address")?;
    // Scripts that pass port 0 read the port from the last line.
    writeln!(m2t_program::log::Messages, "{greeting}")?;

    m2t_coordinator::serve(prepared, listeners, stop).await
}

/// Raises the limit of open files to its maximum, because each daemon and each watcher needs one.
fn raise_limit() {
    use rustix::process::{Resource, getrlimit, setrlimit};
    let mut limit = getrlimit(Resource::Nofile);
    limit.current = limit.maximum;
    if let Err(error) = setrlimit(Resource::Nofile, limit) {
        tracing::debug!("could not raise the limit of open files: {error}");
    }
}

/// Turns the first signal that asks to stop into a stop request. A second interrupt ends this process at once.
fn stop_on_signal(args: &Args) -> anyhow::Result<mpsc::Receiver<()>> {
    let outcome = if args.service {
        RunOutcome::Interrupted
    } else {
        RunOutcome::Stopped
    };

    let (stop, stopped) = mpsc::channel(1);
    let mut is_stopping = false;
    let handle = move |_| {
        if is_stopping {
            let loss = "a second interrupt abandoned the checkpoint; the same command repeats the steps since the last one";
            m2t_program::log::warn_user(loss);
            std::process::exit(i32::from(outcome.exit_code()));
        }
        is_stopping = true;
        tracing::info!(
            kind = "stopping",
            "stopping: the devices finish their step and write a checkpoint; a second Ctrl-C ends this process at once"
        );
        // The receiver is gone if the run has ended.
        let _ = stop.blocking_send(());
    };

    m2t_system::on_stop_request(handle).context("could not install signal handlers")?;
    Ok(stopped)
}

//! Logs and output of all programs. Logs have one line per event on standard error, as text or as a JSON
//! object.
//!
//! With `--log json` (or `M2T_LOG=json`), each line is an object with `time` (UTC, RFC 3339), `level`,
//! `program` and `message`. It also has the fields of the process (see [`set_context`]): `run`, `generation`,
//! `step`, `machine`, `device` and `ranks`. The event adds its own, such as `kind`. Lines of text leave out
//! `kind` and the fields of the process, because the message already names them. `RUST_LOG` sets the level of
//! detail for both formats.
//!
//! Fields belong to the process, not to tracing spans, because a process is in one run, one generation and
//! one step at a time, whichever thread or task logs the event.

mod json;
mod streams;

use std::fmt::Debug;
use std::io::IsTerminal;
use std::sync::OnceLock;

use clap::{Args, ValueEnum};
use serde_json::Map;
use tracing::field::Field;
use tracing_subscriber::EnvFilter;
use tracing_subscriber::fmt::format::{Writer, debug_fn};
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;

use json::JsonLines;
pub use json::{RelayedLine, relay_line, set_context};
use streams::LogStream;
pub use streams::{Messages, Results, stderr_for_child, when_reader_leaves, write_stderr, write_unbuffered};

/// The environment variable behind `--log`. A daemon also sets it for its trainers.
pub const ENV_VAR: &str = "M2T_LOG";
/// Set for a program whose parent shows its output on a terminal, and keeps none of it.
pub const TERMINAL_ENV_VAR: &str = "M2T_TERMINAL";
/// The value of [`TERMINAL_ENV_VAR`] if the parent shows only what its user has to know.
pub const BRIEF: &str = "brief";
/// The `kind` of a relayed line that was no line of a log, such as the output of a library.
pub const UNFORMATTED: &str = "unformatted";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub enum LogFormat {
    /// One line of text per event
    #[default]
    Human,
    /// One JSON object per event
    Json,
}

impl LogFormat {
    pub fn name(self) -> &'static str {
        match self {
            Self::Human => "human",
            Self::Json => "json",
        }
    }
}

#[derive(Args, Clone, Copy, Debug, Default)]
pub struct LogOptions {
    /// Log format on standard error; set RUST_LOG=debug for more detail
    #[arg(long, env = ENV_VAR, value_name = "FORMAT", default_value = "human", global = true)]
    pub log: LogFormat,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Audience {
    Person,
    /// A daemon, which relays the lines. They have no time and no colours.
    Daemon,
}

/// Name of this program, and the format of its log.
static LOG: OnceLock<(&str, LogFormat)> = OnceLock::new();

/// Fields that lines of text leave out, because the message already names them.
const JSON_ONLY_FIELDS: [&str; 7] = ["kind", "run", "generation", "step", "machine", "device", "ranks"];

/// Starts the log of `program`. Only the first call in a process has an effect.
pub fn start(program: &'static str, options: LogOptions, reader: Audience) {
    if LOG.set((program, options.log)).is_err() {
        return;
    }

    let filter = EnvFilter::try_from_default_env().unwrap_or_else(|_| EnvFilter::new("info"));
    let lines = tracing_subscriber::fmt::layer()
        // It would report them with `eprintln!`, which may panic.
        .log_internal_errors(false)
        .with_writer(|| LogStream)
        .with_target(false)
        .fmt_fields(debug_fn(write_field));
    let write = write_stderr;
    let layer = match (options.log, reader) {
        (LogFormat::Json, _) => JsonLines { program, write }.boxed(),
        (LogFormat::Human, Audience::Person) => lines.with_ansi(std::io::stderr().is_terminal()).boxed(),
        (LogFormat::Human, Audience::Daemon) => lines.with_ansi(false).without_time().boxed(),
    };

    // Fails only if a test has installed its own log.
    let _ = tracing_subscriber::registry().with(filter).with(layer).try_init();
}

pub fn format() -> LogFormat {
    LOG.get().map(|(_, format)| *format).unwrap_or_default()
}

/// Logs why `program` exits, whatever the value of `RUST_LOG`: as `program: reason`, or as a JSON line of
/// level error.
pub fn log_exit_reason(program: &str, reason: &str) {
    match format() {
        LogFormat::Human => write_stderr(&format!("{program}: {reason}")),
        LogFormat::Json => write_stderr(&json::line("error", program, reason, Map::new())),
    }
}

/// Tells the user of something that changes their result, whatever the value of `RUST_LOG`: as a line that begins with
/// `warning`, or as a JSON line of level warn.
pub fn warn_user(message: &str) {
    match LOG.get() {
        Some((program, LogFormat::Json)) => write_stderr(&json::line("warn", program, message, Map::new())),
        _ => write_stderr(&format!("warning   {message}")),
    }
}

/// Formats a warning of this program as a line of its log.
fn warning(message: &str) -> String {
    match LOG.get() {
        Some((program, LogFormat::Json)) => format!("{}\n", json::line("warn", program, message, Map::new())),
        _ => format!(" WARN {message}\n"),
    }
}

fn write_field(writer: &mut Writer<'_>, field: &Field, value: &dyn Debug) -> std::fmt::Result {
    match field.name() {
        "message" => write!(writer, "{value:?}"),
        name if JSON_ONLY_FIELDS.contains(&name) => Ok(()),
        name => write!(writer, " {name}={value:?}"),
    }
}

#[cfg(test)]
mod tests;

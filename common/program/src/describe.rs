//! Descriptions of a program's command line: shell completions, man pages, a reference page.
//!
//! Every program answers `PROGRAM __describe TOPIC` before it reads its options. `m2t completions`, `m2t man`
//! and `cargo xtask reference` ask all programs in this way, so none needs to know the options of another.
//! The argument is not meant for users and appears in no help text.

mod outline;
mod page;

use std::ffi::OsString;
use std::io::Write;
use std::path::Path;
use std::process::ExitCode;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Parser};
use clap_complete::Shell;

pub use outline::with_outline;

use crate::log::{Results, write_stderr};

/// First argument of a request for a description.
pub const ASK: &str = "__describe";

#[derive(Clone, Debug, PartialEq, Eq)]
enum Topic {
    Completions(Shell),
    /// Man pages, written to a folder.
    Man(OsString),
    /// A reference page in Markdown.
    Page,
    /// The subcommands as JSON, for [`with_outline`].
    Outline,
}

/// Answers a request for a description. Returns `None` if there is none, and the program goes on.
pub fn answer(command: impl FnOnce() -> Command) -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    if arguments.next()? != ASK {
        return None;
    }
    let Some(topic) = Topic::read(arguments) else {
        write_stderr(&format!(
            "{ASK} takes: completions bash|zsh|fish, man DIR, page, or outline"
        ));
        return Some(ExitCode::from(2));
    };

    match topic.describe(command(), &mut Results) {
        Ok(()) => Some(ExitCode::SUCCESS),
        Err(error) => {
            write_stderr(&format!("cannot write the description: {error}"));
            Some(ExitCode::FAILURE)
        }
    }
}

/// Parses the command line, or exits with clap's message. The message explains an unknown option that is a recipe key:
/// `--weight-decay 1e-4` is `--set weight_decay=1e-4`. `key_of` returns the recipe key that an option names.
pub fn parse<P: Parser>(
    arguments: impl IntoIterator<Item = OsString>,
    key_of: impl Fn(&str) -> Option<String>,
) -> P {
    let arguments: Vec<OsString> = arguments.into_iter().collect();
    P::try_parse_from(&arguments).unwrap_or_else(|mut error| {
        if error.kind() == ErrorKind::UnknownArgument
            && takes_recipe_keys(&P::command(), &arguments)
            && let Some(ContextValue::String(option)) = error.get(ContextKind::InvalidArg)
            && let Some(key) = key_of(option)
        {
            let tip = format!("{key} is a key of the recipe; use --set {key}=…");
            error.remove(ContextKind::SuggestedArg);
            error.insert(ContextKind::Suggested, ContextValue::StyledStrs(vec![tip.into()]));
        }
        error.exit()
    })
}

/// Whether the subcommand that `arguments` begin with has the option `--set`.
fn takes_recipe_keys(command: &Command, arguments: &[OsString]) -> bool {
    match arguments.get(1).and_then(|word| command.find_subcommand(word)) {
        Some(subcommand) => takes_recipe_keys(subcommand, &arguments[1..]),
        None => command.get_arguments().any(|arg| arg.get_long() == Some("set")),
    }
}

impl Topic {
    fn read(mut arguments: impl Iterator<Item = OsString>) -> Option<Self> {
        let topic = arguments.next()?;
        match topic.to_str()? {
            "completions" => Some(Self::Completions(arguments.next()?.to_str()?.parse().ok()?)),
            "man" => Some(Self::Man(arguments.next()?)),
            "page" => Some(Self::Page),
            "outline" => Some(Self::Outline),
            _ => None,
        }
    }

    fn describe(&self, mut command: Command, out: &mut impl Write) -> std::io::Result<()> {
        let name = command.get_name().to_owned();
        match self {
            Self::Completions(shell) => {
                let mut script = Vec::new();
                clap_complete::generate(*shell, &mut command, name, &mut script);
                out.write_all(&script)
            }
            Self::Man(folder) => clap_mangen::generate_to(command, Path::new(folder)),
            Self::Page => out.write_all(page::page(command).as_bytes()),
            Self::Outline => writeln!(out, "{}", outline::outline(command)),
        }
    }
}

#[cfg(test)]
mod tests;

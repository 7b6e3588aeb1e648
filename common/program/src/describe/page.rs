//! A command and its subcommands as a Markdown page: purpose, usage, options, and the end of the help text.

use std::fmt::Write;

use clap::builder::{PossibleValue, StyledStr};
use clap::{Arg, Command};
use itertools::Itertools;

/// The deepest level of headings.
const DEEPEST: usize = 4;

/// Returns the page, with a line feed at its end. It omits the version, so that it only changes with the
/// options.
pub(crate) fn page(command: Command) -> String {
    let mut command = command.color(clap::ColorChoice::Never).term_width(100);
    command.build();
    let mut text =
        "<!-- Made by `cargo xtask reference` from the program itself; do not edit. -->\n\n".to_owned();
    append(&mut text, &mut command, 1);
    text
}

fn append(text: &mut String, command: &mut Command, level: usize) {
    let usage = command.render_usage().to_string();
    let name = command.get_bin_name().unwrap_or(command.get_name()).to_owned();

    // Writing to a String cannot fail.
    let _ = writeln!(text, "{} `{name}`\n", "#".repeat(level.min(DEEPEST)));
    if let Some(about) = command.get_long_about().or(command.get_about()) {
        let _ = writeln!(text, "{}\n", sentence(about));
    }
    let _ = writeln!(text, "```text\n{}\n```\n", usage.trim());

    let shown = command.get_arguments().filter(|arg| is_shown(arg));
    let items: String = shown.map(item).collect();
    if !items.is_empty() {
        let _ = writeln!(text, "{items}");
    }
    if let Some(after) = command.get_after_long_help().or(command.get_after_help()) {
        let _ = writeln!(text, "```text\n{}\n```\n", after.to_string().trim());
    }

    for below in command.get_subcommands_mut() {
        if !below.is_hide_set() && below.get_name() != "help" {
            append(text, below, level + 1);
        }
    }

    text.truncate(text.trim_end().len());
    text.push_str(if level == 1 { "\n" } else { "\n\n" });
}

/// Returns whether the page lists an option. It omits `--help` and `--version`, which every program has.
pub(super) fn is_shown(arg: &Arg) -> bool {
    !arg.is_hide_set() && !matches!(arg.get_id().as_str(), "help" | "version")
}

fn item(arg: &Arg) -> String {
    let mut text = format!("- `{}`", typed(arg));
    if let Some(help) = arg.get_long_help().or(arg.get_help()) {
        let _ = write!(text, ": {}", sentence(help));
    }

    let values = arg.get_possible_values().iter().filter_map(choice).join(", ");
    if takes_values(arg) && !values.is_empty() {
        let _ = write!(text, " One of {values}.");
    }
    if takes_values(arg) && !arg.get_default_values().is_empty() {
        let defaults = arg.get_default_values().iter().map(|value| value.display());
        let _ = write!(text, " Default: `{}`.", defaults.format(" "));
    }
    if let Some(variable) = arg.get_env() {
        let _ = write!(text, " Environment variable: `{}`.", variable.to_string_lossy());
    }

    text.push('\n');
    text
}

fn choice(value: &PossibleValue) -> Option<String> {
    if value.is_hide_set() {
        return None;
    }
    Some(match value.get_help().map(sentence) {
        Some(help) => format!("`{}` ({})", value.get_name(), help.trim_end_matches('.')),
        None => format!("`{}`", value.get_name()),
    })
}

/// Returns an option as users type it: `-d, --devices <cpu:N|LIST>`.
fn typed(arg: &Arg) -> String {
    let short = arg.get_short().map(|short| format!("-{short}"));
    let long = arg.get_long().map(|long| format!("--{long}"));
    let flags = short.into_iter().chain(long).join(", ");

    let values = match arg.get_value_names().unwrap_or_default() {
        _ if !takes_values(arg) => return flags,
        [] => arg.get_id().as_str().to_uppercase(),
        names => names.iter().join("> <"),
    };
    format!("{flags} <{values}>").trim_start().to_owned()
}

fn takes_values(arg: &Arg) -> bool {
    arg.get_action().takes_values()
}

/// Returns a help text on one line, with a full stop at its end.
fn sentence(help: &StyledStr) -> String {
    help.to_string().split("\n\n").map(with_full_stop).join(" ")
}

fn with_full_stop(paragraph: &str) -> String {
    let text = paragraph.split_whitespace().join(" ");
    if text.ends_with(['.', ']', ')', '!', '?']) || text.is_empty() {
        text
    } else {
        format!("{text}.")
    }
}

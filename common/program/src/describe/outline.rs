//! A program's subcommands as JSON, for a program that passes commands on to it.
//!
//! `m2t knn` runs `m2t-trainer knn`, and `m2t` does not link the code that defines its options. With the trainer's
//! outline, the reference page, man pages and completions of `m2t` show them all the same.

use clap::builder::{PossibleValue, PossibleValuesParser, StyledStr};
use clap::{Arg, ArgAction, Command};
use serde_json::{Value, json};

/// Gives each subcommand in `names` the options and help texts that it has in `outline`, another program's answer to
/// `__describe outline`. The result describes a command line, but cannot parse it.
pub fn with_outline(mut command: Command, names: &[&str], outline: &[u8]) -> Command {
    let outline: Value = serde_json::from_slice(outline).unwrap_or_default();
    let program = command.get_name().to_owned();
    for name in names.iter().filter(|name| outline[name].is_object()) {
        command = command.mut_subcommands(|below| {
            if below.get_name() == *name {
                subcommand_from(&program, name, &outline[name])
            } else {
                below
            }
        });
    }
    command
}

pub(super) fn outline(mut command: Command) -> Value {
    command.build();
    let program = command.get_name().to_owned();
    let subcommands = command.get_subcommands_mut();
    subcommands
        .map(|below| (below.get_name().to_owned(), of_subcommand(&program, below)))
        .collect()
}

fn of_subcommand(program: &str, command: &mut Command) -> Value {
    let usage = command.render_usage().to_string();
    let shown = command.get_arguments().filter(|arg| super::page::is_shown(arg));
    let arguments: Vec<Value> = shown.map(of_argument).collect();
    json!({
        "usage": usage.split_once(program).map(|(_, rest)| rest),
        "about": plain(command.get_about()),
        "long_about": plain(command.get_long_about()),
        "after_help": plain(command.get_after_long_help().or(command.get_after_help())),
        "arguments": arguments,
    })
}

fn of_argument(arg: &Arg) -> Value {
    let choice = |value: &PossibleValue| json!({"name": value.get_name(), "help": plain(value.get_help())});
    let choices = arg.get_possible_values();
    let choices: Vec<Value> = choices
        .iter()
        .filter(|value| !value.is_hide_set())
        .map(choice)
        .collect();

    let value_names = arg.get_value_names().unwrap_or_default();
    let value_names: Vec<&str> = value_names.iter().map(clap::builder::Str::as_str).collect();
    let defaults: Vec<_> = arg
        .get_default_values()
        .iter()
        .map(|value| value.to_string_lossy())
        .collect();

    json!({
        "id": arg.get_id().as_str(),
        "short": arg.get_short(),
        "long": arg.get_long(),
        "help": plain(arg.get_help()),
        "long_help": plain(arg.get_long_help()),
        "variable": arg.get_env().map(|name| name.to_string_lossy()),
        "is_required": arg.is_required_set(),
        "takes_values": arg.get_action().takes_values(),
        "value_names": value_names,
        "choices": choices,
        "defaults": defaults,
    })
}

fn plain(text: Option<&StyledStr>) -> Option<String> {
    text.map(StyledStr::to_string)
}

fn subcommand_from(program: &str, name: &str, outline: &Value) -> Command {
    let usage = outline["usage"].as_str().unwrap_or_default();
    Command::new(kept(name))
        .override_usage(format!("{program}{usage}"))
        .about(text(&outline["about"]))
        .long_about(text(&outline["long_about"]))
        .after_long_help(text(&outline["after_help"]))
        .args(list(&outline["arguments"]).map(argument_from))
}

fn argument_from(outline: &Value) -> Arg {
    let arg = Arg::new(text(&outline["id"]).unwrap_or_default())
        .short(outline["short"].as_str().and_then(|short| short.chars().next()))
        .long(text(&outline["long"]))
        .help(text(&outline["help"]))
        .long_help(text(&outline["long_help"]))
        .env(text(&outline["variable"]))
        .required(outline["is_required"] == true);
    if outline["takes_values"] != true {
        return arg.action(ArgAction::SetTrue);
    }

    let arg = arg
        .value_names(list(&outline["value_names"]).filter_map(text))
        .default_values(list(&outline["defaults"]).filter_map(text));

    let choice =
        |choice: &Value| Some(PossibleValue::new(text(&choice["name"])?).help(text(&choice["help"])));
    let choices: Vec<PossibleValue> = list(&outline["choices"]).filter_map(choice).collect();
    if choices.is_empty() {
        return arg;
    }
    arg.value_parser(PossibleValuesParser::new(choices))
}

fn list(value: &Value) -> impl Iterator<Item = &Value> {
    value.as_array().into_iter().flatten()
}

fn text(value: &Value) -> Option<&'static str> {
    value.as_str().map(kept)
}

/// clap keeps names as static strings. The process ends once it has written its description.
fn kept(text: &str) -> &'static str {
    text.to_owned().leak()
}

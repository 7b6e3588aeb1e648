//! Explains an unknown option that is a recipe key: `--weight-decay 1e-4` is `--set weight_decay=1e-4`.

use std::ffi::OsString;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Command, Parser};

/// Parses the command line, or exits with clap's message. `key_of` returns the recipe key that an option names.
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

//! The recipe of `m2t train DATA` and of `-f automatic`, and the experiment file that records it. `rules/` makes its choices.

use std::fmt::Write;

use super::resolved::{ResolvedEntry, ResolvedRecipe, ValueOrigin};

/// Name of the recipe, and stem of the file in the output folder that records it.
pub const NAME: &str = super::presets::AUTOMATIC;

/// Returns the user's keys and m2t's choices as an experiment file, with the reason for each value.
pub fn record(resolved: &ResolvedRecipe) -> String {
    let mut text = "# What m2t chose for this run. A resumed run reads recipe.json instead.\n".to_owned();
    for ResolvedEntry { key, value, origin } in &resolved.entries {
        let reason = match origin {
            ValueOrigin::Chosen(reason) => reason,
            ValueOrigin::Input => &origin.to_string(),
            origin if origin.is_users() => "as given",
            _ => continue,
        };
        let line = format!("{key} = {value}");
        writeln!(text, "{line:<38} # {reason}").expect("a String takes what is written");
    }
    text
}

#[cfg(test)]
mod tests;

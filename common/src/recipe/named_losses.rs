//! The methods that a user picks by name. `python/m2t/losses/` has their source, and the files here are what `m2t.save_loss` makes of it,
//! so that the programs need no Python. A test compares the two.

use toml::{Table, Value};

use super::LossFunction;

/// Name and file.
pub const NAMED_LOSSES: [(&str, &str); 7] = [
    ("simclr", include_str!("named_losses/simclr.loss")),
    ("moco_v3", include_str!("named_losses/moco_v3.loss")),
    ("dino", include_str!("named_losses/dino.loss")),
    ("swav", include_str!("named_losses/swav.loss")),
    ("barlow_twins", include_str!("named_losses/barlow_twins.loss")),
    ("vicreg", include_str!("named_losses/vicreg.loss")),
    ("lejepa", include_str!("named_losses/lejepa.loss")),
];

/// Returns the value of `loss_function` for a name.
pub(super) fn text(name: &str) -> Option<String> {
    let (_, file) = NAMED_LOSSES.iter().find(|(own, _)| *own == name)?;
    LossFunction::text_of_file(file.as_bytes()).ok()
}

/// Returns the name for a value of `loss_function`.
pub(super) fn name(loss: &str) -> Option<&'static str> {
    let mut names = NAMED_LOSSES.iter().map(|(name, _)| *name);
    names.find(|name| !loss.is_empty() && text(name).is_some_and(|text| text == loss))
}

/// Returns the heads and views that suit a method. A later table lies over an earlier one.
pub(super) fn suited_keys(name: &str, is_short: bool) -> Vec<Table> {
    let all: Table = include_str!("named_losses/keys.toml")
        .parse()
        .expect("the keys are valid TOML");
    let of_short_runs = all["short"].get(name).filter(|_| is_short);
    let tables = all.get(name).into_iter().chain(of_short_runs);
    tables.filter_map(Value::as_table).cloned().collect()
}

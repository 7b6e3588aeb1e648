//! Generates the page on recipes and the file of defaults from the declarations of the keys.

use std::fmt::Write;

use anyhow::{Context, Result};
use m2t_common::recipe::SECTIONS;
use m2t_common::recipe::keys::{Changer, Effect, Key};
use m2t_common::recipe::presets::{find, names};
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{Recipe, RecipeError, parse_duration, resolve};
use serde_json::Value;

const HEAD: &str = "\
<!-- Made by `cargo xtask reference` from common/src/recipe; do not edit. -->

# Recipes

A recipe is built in layers. Each layer overrides the ones before:

1. the defaults below
2. a published run: `base = \"NAME\"` in an experiment file, or `--experiment NAME`
3. an experiment file
4. `--set KEY=VALUE`
5. `--world`

`m2t recipe NAME` prints every key with its value and the layer that set it. `m2t recipe diff A B` prints the
differences between two recipes. In a file, the keys of a table follow its name in brackets. On the command line
they have a dot: `--set augment.hue=0.05`.

A [resumed run](training.md#resuming) has its stored recipe in place of the defaults. The keys of `[run]` and `cpu_kernels` may change
then. All other keys must stay the same. Of those that may change, only these
[can change the result](training.md#resuming):
";

pub(super) fn page() -> Result<String> {
    let mut text = HEAD.to_owned();
    let listed = |is_meant: fn(&&Key) -> bool| {
        Vec::from_iter(Key::all().filter(is_meant).map(|key| format!("`{}`", key.name))).join(", ")
    };
    write!(
        text,
        "{}.\n\nAn extension may also change {}. A [branch](training.md#branches) may change all keys but {}.\n",
        listed(|key| !key.is_kept() && key.changes_weights()),
        listed(|key| key.changer == Changer::Extension),
        listed(|key| key.changer == Changer::NewRun && key.effect != Effect::Nothing),
    )?;

    for (title, keys) in SECTIONS {
        write!(
            text,
            "\n## {title}\n\n| key | default | valid values | meaning |\n| --- | --- | --- | --- |\n"
        )?;
        for key in keys {
            let default = default_of(key).map_or_else(String::new, |value| format!("`{value}`"));
            writeln!(
                text,
                "| `{}` | {default} | {} | {} |",
                key.name,
                valid_values(key),
                key.help.trim()
            )?;
        }
    }
    text += "\nA printed recipe may end with the table `[inputs]`. It holds no settings, but says where the run's weights, teacher, loss \
             or frozen encoder came from.\n";
    Ok(text + &published()?)
}

pub(super) fn file_of_defaults() -> Result<String> {
    let mut text = "# Made by `cargo xtask reference`. All recipe keys and their defaults: ResNet-50 as published. An experiment file sets\n\
                    # `base` to a preset, and only the keys that differ. `--set key=value` overrides both, as in --set augment.hue=0.05.\n\n"
        .to_owned();
    let mut table = "";
    for key in Key::all() {
        let Some(default) = default_of(key) else {
            continue;
        };
        let (own_table, name) = key.name.split_once('.').unwrap_or(("", key.name));
        if own_table != table {
            table = own_table;
            write!(text, "\n[{table}]\n")?;
        }
        writeln!(text, "{:30} # {}", format!("{name} = {default}"), key.help.trim())?;
    }
    Ok(text)
}

fn default_of(key: &Key) -> Option<Value> {
    Recipe::default().keys().remove(key.name)
}

/// The refusal of an unknown name lists the known ones.
fn valid_values(key: &Key) -> String {
    let refusal = resolve(RecipeSource::Preset("demo"), &[format!("{}=?", key.name)], None);
    match (default_of(key), refusal) {
        _ if key.is_range => format!(
            "a minimum and a maximum, from {} to {}",
            key.bounds.start(),
            key.bounds.end()
        ),
        _ if key.bounds.end().is_finite() => format!("from {} to {}", key.bounds.start(), key.bounds.end()),
        (_, Err(RecipeError::UnknownName { known, .. })) => {
            Vec::from_iter(known.iter().map(|name| format!("`\"{name}\"`"))).join(", ")
        }
        (Some(Value::Bool(_)), _) => "`true`, `false`".to_owned(),
        (Some(Value::Number(_)), _) => "a whole number".to_owned(),
        (Some(Value::String(text)), _) if parse_duration(&text).is_ok() => {
            "a duration, such as `\"250ms\"` or `\"1h30m\"`".to_owned()
        }
        _ => String::new(),
    }
}

fn published() -> Result<String> {
    let mut text = "\n## Published runs\n\nEach run turns on `run.online_probe`, and sets these keys on top of the defaults:\n\n".to_owned();
    let columns = ["world", "batch", "optimizer", "lr256", "weight_decay", "epochs"];
    let _ = writeln!(
        text,
        "| name | {} |",
        columns.map(|key| format!("`{key}`")).join(" | ")
    );
    let _ = writeln!(text, "| --- |{}", " --- |".repeat(columns.len()));
    for name in names() {
        let mut table = find(&name).context("a name that is listed is known")?;
        let run = table.remove("run").map(|run| run.to_string());
        anyhow::ensure!(
            run.as_deref() == Some("{ online_probe = true }"),
            "the published run {name} has [run] {run:?}"
        );

        let own: Vec<&String> = table
            .keys()
            .filter(|key| !columns.contains(&key.as_str()))
            .collect();
        anyhow::ensure!(
            own.is_empty(),
            "the published run {name} sets {own:?}, for which the page has no column"
        );
        let value = |key: &str| table.get(key).map(ToString::to_string).unwrap_or_default();
        let _ = writeln!(text, "| `{name}` | {} |", columns.map(value).join(" | "));
    }
    Ok(text)
}

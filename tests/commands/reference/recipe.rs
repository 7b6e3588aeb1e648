//! Generates the page on recipes: every key with its default, its valid values and its meaning.
//!
//! Defaults and meanings come from `defaults.toml` and its comments. A key without a comment there has the
//! doc comment of its field. Valid values come from the validation of recipes: the generator sets a key to an
//! invalid value, and reads the valid ones from the error message.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result, bail};
use m2t_common::recipe::keys::{self, Changer, Effect, KEYS};
use m2t_common::recipe::presets::{DEFAULTS, find, names};
use m2t_common::recipe::resolve::RecipeSource;
use m2t_common::recipe::{RecipeError, resolve};

use super::types::describe;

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

/// Valid values of the keys whose range depends on other keys, or is no interval.
const BESIDE_OTHERS: [(&str, &str); 7] = [
    ("run.annotations", "a list of paths"),
    ("run.ignore_classes", "a list of names"),
    ("images.bands", "none, one or three numbers of channels"),
    ("images.integer_range", "`\"auto\"`, or a pair of numbers"),
    ("images.float_range", "`\"auto\"`, or a pair of numbers"),
    ("batch", "a multiple of `world`, at least 2 × `world`"),
    (
        "warmup_epochs",
        "at most `epochs`, where `lr_schedule` is \"warmup_cosine\"",
    ),
];

struct Key {
    /// Name with its table, such as `augment.hue`.
    name: String,
    default: String,
    meaning: String,
}

/// Types whose fields are keys of a recipe: source file, type, and prefix of the keys.
const FIELDS: [(&str, &str, &str); 4] = [
    ("common/network/src/model.rs", "Model", ""),
    ("common/src/recipe.rs", "Training", ""),
    ("common/src/recipe/augment.rs", "Augment", "augment."),
    ("common/src/recipe/run_config.rs", "RunConfig", "run."),
];

pub(super) fn page(root: &Path) -> Result<String> {
    let documented = documented(root)?;
    let mut text = HEAD.to_owned();
    let listed = |is_meant: fn(&&keys::Key) -> bool| {
        Vec::from_iter(KEYS.iter().filter(is_meant).map(|key| format!("`{}`", key.name))).join(", ")
    };
    let _ = write!(
        text,
        "{}.\n\nAn extension may also change {}. A [branch](training.md#branches) may change all keys but {}.\n",
        listed(|key| !key.is_kept() && key.changes_weights()),
        listed(|key| key.changer == Changer::Extension),
        listed(|key| key.changer == Changer::NewRun && key.effect != Effect::Nothing),
    );
    for line in DEFAULTS.lines().skip_while(|line| !line.starts_with("# ---")) {
        if let Some(title) = line.strip_prefix("# ---") {
            let title = title.trim_end_matches('-').trim();
            // Writing to a String cannot fail.
            let _ = write!(text, "\n## {}\n\n", capital(title));
            text.push_str("| key | default | valid values | meaning |\n| --- | --- | --- | --- |\n");
        }
        if let Some(key) = keys().into_iter().find(|key| key.line == line) {
            let Key { name, default, .. } = &key.key;
            let meaning = key.key.meaning(&documented)?;
            let _ = writeln!(
                text,
                "| `{name}` | `{default}` | {} | {} |",
                may_be(&key.key)?,
                cell(&meaning)
            );
        }
    }
    text.push_str(
        "\n`steps`, a whole number from 1, sets the length of a run instead of `epochs`. It has no default.\n\n\
         A linear evaluation sets `run.encoder`, `linear.digest` and `linear.classes`. `m2t eval` also sets `linear.side`, and \
         `linear.draws` with `--cache-features`.\n\n\
         `--init` with a [backbone file](backbones.md) sets `arch = \"backbone\"` and the table `[backbone]`, which describes it. \
         `#random` sets `run.random_weights`, and other weights set `run.weights_pixels`, the image size that they were made for.\n\n\
         `loss_function` names a [method or a loss of your own](experiments.md), whose numbers are the keys of `[loss_options]`.\n\n\
         `run.images_like_masks` accepts so many training images that [look like masks](masks.md#warnings).\n\n\
         `--distill` sets `distill.digest`, `low_dim`, `run.distill_source`, `run.distill_licence` and \
         `run.distill_multiply_adds`. `distill.pixels`, the side of the images that the teacher sees, follows from \
         [the teacher's own](distillation.md#the-teachers-image-size) unless you set it. The teacher also gives `distill.view`, which is `centre` for resizing in proportion, `squeezed` for resizing to \
         a square and `none` for a file of features, and `distill.crop`, the share of the resized side that is kept. `distill.patch_share`, from 0 to 1, is the share of the \
         [loss on patches](distillation.md#a-loss-on-patches).\n",
    );
    text.push_str(&published()?);
    Ok(text)
}

impl Key {
    /// Returns the comment in the defaults, or else the doc comment of the field.
    fn meaning(&self, documented: &BTreeMap<String, String>) -> Result<String> {
        if !self.meaning.is_empty() {
            return Ok(self.meaning.clone());
        }
        let found = documented.get(&self.name);
        found
            .cloned()
            .with_context(|| format!("the key {} is not documented", self.name))
    }
}

fn documented(root: &Path) -> Result<BTreeMap<String, String>> {
    let mut found = BTreeMap::new();
    for (path, name, before) in FIELDS {
        for field in describe(root, path, name)?.entries {
            found.insert(format!("{before}{}", field.name), field.doc);
        }
    }
    Ok(found)
}

struct DefaultsLine {
    line: &'static str,
    key: Key,
}

fn keys() -> Vec<DefaultsLine> {
    let mut table = String::new();
    let mut found = Vec::new();
    for line in DEFAULTS.lines() {
        if let Some(name) = line.strip_prefix('[').and_then(|line| line.strip_suffix(']')) {
            table = format!("{name}.");
        } else if let Some((key, value)) = line.split_once(" = ")
            && !line.starts_with('#')
        {
            let (default, meaning) = value.split_once(" # ").unwrap_or((value, ""));
            let key = Key {
                name: format!("{table}{key}"),
                default: default.trim().to_owned(),
                meaning: meaning.trim().to_owned(),
            };
            found.push(DefaultsLine { line, key });
        }
    }
    found
}

fn may_be(key: &Key) -> Result<String> {
    if let Some((_, text)) = BESIDE_OTHERS.iter().find(|(name, _)| *name == key.name) {
        return Ok((*text).to_owned());
    }
    if key.default.parse::<bool>().is_ok() {
        return Ok("`true`, `false`".to_owned());
    }
    for impossible in impossible(&key.default) {
        let set = format!("{}={impossible}", key.name);
        let source = RecipeSource::Experiment { name: "x", toml: "" };
        match resolve(source, &[set], None) {
            Ok(_) => {}
            Err(RecipeError::UnknownName { known, .. }) => {
                let known: Vec<String> = known.iter().map(|name| format!("`\"{name}\"`")).collect();
                return Ok(known.join(", "));
            }
            Err(RecipeError::Value { problem, .. }) => {
                let problem = problem.split("; ").next().unwrap_or_default();
                let bounds = problem
                    .trim_start_matches("must lie ")
                    .trim_start_matches("must hold numbers ");
                return Ok(bounds.replace("between", "from").replace(" and ", " to "));
            }
            Err(other) => bail!("{}: unexpected error for {impossible}: {other}", key.name),
        }
    }
    Ok(of_any(&key.default)?.to_owned())
}

/// Returns values of the default's type that are invalid for most keys.
fn impossible(default: &str) -> Vec<&'static str> {
    match default.chars().next() {
        Some('"') if is_duration(default) => vec!["\"1ms\"", "\"100000h\""],
        Some('"') => vec!["\"?\""],
        Some('[') if default == "[]" => vec!["[2, 1]"],
        Some('[') if default.matches(',').count() == 2 => vec!["[-1e300, -1e300, -1e300]"],
        Some('[') => vec!["[-1e300, -1e300]"],
        _ if default.contains(['.', 'e']) => vec!["-1e300"],
        _ => vec!["0", "4294967295", "9223372036854775807"],
    }
}

fn is_duration(default: &str) -> bool {
    let text = default.trim_matches('"');
    m2t_common::recipe::parse_duration(text).is_ok()
}

/// Describes the valid values of a key that accepts every value of its type.
fn of_any(default: &str) -> Result<&'static str> {
    Ok(match default.chars().next().context("every key has a default")? {
        '"' if is_duration(default) => "any duration: `\"250ms\"`, `\"10s\"`, `\"1h30m\"`, `\"2d\"`",
        '"' => "any text",
        '[' => "any list",
        _ if default.contains(['.', 'e']) => "any number",
        _ => "any whole number from 0",
    })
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

fn cell(text: &str) -> String {
    text.replace('|', "\\|")
}

fn capital(text: &str) -> String {
    let mut letters = text.chars();
    match letters.next() {
        Some(first) => first.to_uppercase().chain(letters).collect(),
        None => String::new(),
    }
}

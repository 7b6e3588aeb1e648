//! `m2t recipe`: prints a recipe with the origin of each value, also the one that m2t would choose for some images, or
//! lists or compares recipes.

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::{Args, Subcommand};
use itertools::Itertools;
use m2t_common::recipe::keys::Key;
use m2t_common::recipe::{
    Base, Facts, ResolvedEntry, ResolvedRecipe, automatic, decide, load, presets, resume,
};
use m2t_common::{UsageError, counted, refuse, usage};
use m2t_data::Index;
use m2t_decision::{RunRequest, StoredRun};
use m2t_machine::devices::Devices;
use m2t_program::log::write_stderr;
use m2t_run_files::{RECIPE, read_recipe};
use serde_json::json;

use super::table::widest;
use super::train::{
    Decision, Invocation, MachinePosition, TrainOptions, decide_without_images, tell_assumption,
};

#[derive(Args)]
#[command(args_conflicts_with_subcommands = true, after_long_help = EXAMPLES)]
#[command(mut_arg("output", |arg| arg.help("Output folder. If a run has begun there, print the recipe with which it would continue")))]
pub struct RecipeOptions {
    #[command(subcommand)]
    command: Option<Command>,
    /// Published run, by name or published file, a .toml file, the output folder of a run, or images for which m2t
    /// chooses a recipe [default: list the published runs]
    #[arg(value_name = "PRESET|FILE.toml|RUN|DATA")]
    name: Option<String>,
    /// More images, as for `m2t train`
    #[arg(value_name = "DATA")]
    more_data: Vec<PathBuf>,
    #[command(flatten)]
    run: RunRequest,
    /// Devices of this machine, as for `m2t train`. With MACHINE_TOTAL, they decide between the two runs that
    /// were published with one file, and the choices for DATA follow them
    #[arg(short, long, value_name = "cpu:N|LIST")]
    devices: Option<Devices>,
    /// Print one line of JSON instead of TOML
    #[arg(long)]
    json: bool,
}

#[derive(Subcommand)]
enum Command {
    /// Print the keys in which two recipes differ, and whether both compute the same result
    #[command(after_help = DIFF_CODES)]
    Diff {
        /// First recipe
        #[arg(value_name = "PRESET|FILE.toml|RUN")]
        one: String,
        /// Second recipe
        #[arg(value_name = "PRESET|FILE.toml|RUN")]
        other: String,
    },
}

const EXAMPLES: &str = "\
Examples:
  m2t recipe                             list the published runs
  m2t recipe 32x_v100_100e > mine.toml   write an experiment file with all keys
  m2t recipe mine.toml --set lr256=0.3 --world 16
  m2t recipe photos/ --init timm/resnet50.a1_in1k
  m2t recipe -f 32x_v100_100e --data /data/imagenet/train -b 2048 --epochs 50
  m2t recipe diff 32x_v100_100e mine.toml
  m2t recipe diff outputs/one outputs/two

The comment at the end of each line names the origin of the value. Later origins
override earlier ones: default, preset, experiment file, --set, --world. The keys
of [run] decide how a run is carried out. They leave its result as it is,
except for elastic batches, steps that on_not_finite skips, and rounding.

With DATA, it prints what `m2t train DATA` would choose for a new run, with the
reason for each choice and the expected duration. Write ./demo for a folder that
has the name of a preset. It takes the options of `m2t train` that decide the
recipe. It starts no run, so it refuses --extend, --mirror, --start-devices and
--min-devices.

Exit codes: 0 success; 2 the recipe, the data or the weights are invalid.";

/// A longer value does not move the columns of the other lines.
const MAX_ALIGNED: usize = 80;

const DIFF_CODES: &str = "\
Exit codes: 0 they differ at most in keys that a resumed run may change, or that
have no effect; 1 they compute different results; 2 a recipe is invalid.";

/// Runs the command and writes its result to `out`. Fails with [`UsageError`] if a recipe is invalid.
pub fn run(options: &RecipeOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    if let Some(Command::Diff { one, other }) = &options.command {
        return diff([one, other], out);
    }

    let mut run = options.run.clone();
    if options.name.is_none() {
        run = run.completed();
    }
    run.refuse_options_of_start("m2t recipe")?;
    let has_models = run.init.is_some() || run.distill.is_some();
    let needs_images =
        has_models || run.experiment.is_some() || !(run.val.is_empty() && options.more_data.is_empty());
    let mut images = Vec::new();
    // The arms are ordered: images and the refusals come before the case that takes the name for a recipe.
    match &options.name {
        Some(name) if is_data(name) && !run.data.is_empty() => {
            refuse!("both {name} and --data name training images; leave one of them out")
        }
        Some(name) if is_data(name) => images = [&[name.into()], &options.more_data[..]].concat(),
        Some(name) if needs_images => refuse!(
            "{name} is not a folder, pack or archive of images; name the images first and a recipe with -f, as in m2t recipe photos/ -f demo --init WEIGHTS"
        ),
        Some(name) if is_missing_folder(name) => {
            refuse!("{name} does not exist; name a folder of images, the output folder of a run, or a preset")
        }
        Some(name) => run.experiment = Some(name.clone()),
        None => {}
    }

    if !images.is_empty() || !run.data.is_empty() {
        print_for_images(
            &TrainOptions::new(images, run, options.devices.clone()),
            options,
            out,
        )?;
        return Ok(ExitCode::SUCCESS);
    }

    if std::mem::take(&mut run.deadline).budget().is_some() {
        write_stderr("m2t: a deadline changes the length of a named recipe only while it trains");
    }
    match &run.experiment {
        Some(name) => print_named(name, &run, options, out)?,
        None if run != RunRequest::default() || options.devices.is_some() => {
            refuse!(
                "these options need a recipe or training images, as in m2t recipe demo or m2t recipe photos/"
            )
        }
        None if options.json => writeln!(out, "{}", json!(presets::names()))?,
        None => write!(out, "{}", list())?,
    }
    Ok(ExitCode::SUCCESS)
}

/// Adds the length of a run whose deadline has decided it.
fn print_named(
    name: &str,
    run: &RunRequest,
    options: &RecipeOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let position = MachinePosition::of_environment()?;
    let deciding = match run.world {
        Some(_) => presets::if_published(name, run.world),
        None => options.devices.as_ref().map(|here| position.n_devices(here)),
    };
    let preset = presets::choose(name, deciding).map_err(|error| usage!("{error}"))?;
    tell_assumption(name, deciding);

    let resolved = find(&preset, run)?;
    let ledger = m2t_run_files::account(Path::new(name), &mut m2t_run_files::Warnings::default());
    let timed = ledger.filter(|ledger| !ledger.stretches.is_empty());
    let plan = timed.and_then(|ledger| ledger.plan(&resolved.recipe).ok());

    if options.json {
        let mut json = as_json(&resolved);
        if let Some(plan) = plan {
            json["steps"] = json!(plan.schedule.total_steps);
        }
        return Ok(writeln!(out, "{json}")?);
    }

    write!(out, "{}", as_toml(&resolved))?;
    if let Some(plan) = plan {
        let n_steps = plan.schedule.total_steps;
        let n_epochs = n_steps as f64 / plan.sampler.steps_per_epoch() as f64;
        writeln!(
            out,
            "# length              {n_steps} steps or {n_epochs:.1} epochs, fitted to a deadline; the length above only shapes the schedule"
        )?;
    }
    Ok(())
}

/// Presets, experiment files and runs come first.
fn is_data(name: &str) -> bool {
    let is_preset = presets::find(name).is_some() || !presets::published(name).is_empty();
    let is_run = Path::new(name).join(RECIPE).is_file();
    !is_preset && !is_run && Base::name_of_file(name).is_none() && Index::exists(Path::new(name))
}

/// No preset has a slash in its name, and every experiment file has an extension.
fn is_missing_folder(name: &str) -> bool {
    let path = Path::new(name);
    name.contains('/') && path.extension().is_none() && !path.exists()
}

/// Prints the recipe of `training`, in a new output folder unless an option names one.
fn print_for_images(
    training: &TrainOptions,
    options: &RecipeOptions,
    out: &mut impl Write,
) -> anyhow::Result<()> {
    let invocation = Invocation::on_this_machine(training, MachinePosition::of_environment()?)?;
    let stored = stored_run(&invocation.request)?;
    let decision = Decision::preview(&invocation, &stored)?;
    let plan = decision.check(&stored)?;
    for caveat in decision.caveats() {
        write_stderr(&format!("warning: {caveat}"));
    }
    let overview = decision.overview(&invocation, &plan);

    if options.json {
        let duration = overview.and_then(|overview| overview.duration);
        let mut json = as_json(&decision.decided.resolved);
        json["steps"] = json!(plan.schedule.total_steps);
        json["expected_seconds"] = json!(duration.map(|duration| duration.as_secs()));
        return Ok(writeln!(out, "{json}")?);
    }

    writeln!(out, "{}", as_toml(&decision.decided.resolved))?;
    for line in overview.iter().join("").lines() {
        writeln!(out, "# {}", line.replace(char::is_control, " "))?;
    }
    Ok(())
}

fn stored_run(run: &RunRequest) -> Result<StoredRun, UsageError> {
    run.named_output()?.map_or(Ok(StoredRun::default()), |output| {
        StoredRun::read(&output)?.or_parent(run.branch())
    })
}

/// Loads a recipe by name, from an experiment file, or from the output folder of a run, and applies the options of `run`.
fn find(name: &str, run: &RunRequest) -> Result<ResolvedRecipe, UsageError> {
    if Path::new(name).join(RECIPE).is_file() {
        let resolved = as_written(name, run)?;
        resolved.refuse_idle_keys().map_err(UsageError::of)?;
        return Ok(resolved);
    }
    let run = named(name, run);
    decide_without_images(&run, run.base()?, &stored_run(&run)?)
}

/// Like [`find`], without weights and teacher, and without refusing keys that have no effect.
fn as_written(name: &str, run: &RunRequest) -> Result<ResolvedRecipe, UsageError> {
    let file = Path::new(name).join(RECIPE);
    let nothing = StoredRun::default();
    let resolved = if file.is_file() {
        resume(&read_recipe(&file)?, &run.keys_on(Base::Automatic, &nothing)?)
    } else if name == automatic::NAME {
        return decide_without_images(run, Base::Automatic, &nothing);
    } else {
        let run = named(name, run);
        decide(&run.keys_on(run.base()?, &nothing)?, &Facts::default())
    };
    resolved.map_err(|error| usage!("{error}"))
}

fn named(name: &str, run: &RunRequest) -> RunRequest {
    RunRequest {
        experiment: Some(name.to_owned()),
        ..run.clone()
    }
}

fn read(path: &Path) -> std::io::Result<String> {
    std::fs::read_to_string(path)
}

/// Formats a recipe as an experiment file with aligned comments.
fn as_toml(ResolvedRecipe { recipe, entries, .. }: &ResolvedRecipe) -> String {
    let lines = entries.iter().map(line).collect_vec();
    let name = &recipe.name;
    let width = column_width(lines.iter());
    let mut text = format!("# {name}: every key, with the origin of its value\n\n");

    let mut table = "";
    for (line, entry) in lines.iter().zip(entries) {
        let own_table = entry.key.split_once('.').map_or("", |(table, _)| table);
        if own_table != table {
            table = own_table;
            text += &format!("\n[{table}]\n");
        }
        // A file name may contain line breaks, which would end the comment.
        let origin = entry.origin.to_string().replace(char::is_control, " ");
        text += &format!("{line:width$}  # {origin}\n");
    }

    let training = &recipe.training;
    let batch = recipe.global_batch();
    text + &format!(
        "\n# batch per rank      {} images: {batch} over {}\n\
         # peak learning rate  {}: lr256 * {batch} / 256\n\
         # digest              {} (of the keys that a run must keep)\n",
        training.batch_per_rank(),
        counted(training.world.into(), "rank"),
        rounded(recipe.peak_learning_rate()),
        recipe.digest(),
    )
}

fn line(entry: &ResolvedEntry) -> String {
    let (_, key) = entry.key.split_once('.').unwrap_or(("", &entry.key));
    format!("{key} = {}", entry.value_text())
}

fn value_of(resolved: &ResolvedRecipe, key: &str) -> String {
    let entry = resolved.entries.iter().find(|entry| entry.key == key);
    match entry {
        Some(_) if key == "loss_function" => resolved.recipe.training.loss_label(),
        Some(entry) => entry.value_text(),
        None => "not set".to_owned(),
    }
}

fn as_json(ResolvedRecipe { recipe, entries, .. }: &ResolvedRecipe) -> serde_json::Value {
    let mut keys = json!({});
    for entry in entries {
        keys[&entry.key] = json!({"value": entry.value, "origin": entry.origin});
    }
    json!({
        "name": recipe.name,
        "keys": keys,
        "batch_per_rank": recipe.training.batch_per_rank(),
        "peak_learning_rate": recipe.peak_learning_rate(),
        "digest": recipe.digest(),
    })
}

/// Lists the published runs, grouped by the tables of the paper.
fn list() -> String {
    let mut text = "Published runs (arXiv 2101.07525), ResNet-50 on 224 pixels. `m2t recipe NAME` prints all keys of a run.\n".to_owned();
    let mut table = String::new();
    for name in presets::names() {
        let resolved = load(&name, &[], None, read).expect("a test checks that every preset resolves");
        let recipe = &resolved.recipe;
        // The name 8x_v100_100e stands for table 8x_v100 and 100 epochs.
        let own_table = name.rsplit_once('_').map_or(name.as_str(), |(table, _)| table);
        if own_table != table {
            own_table.clone_into(&mut table);
            let gpus = own_table
                .replace("x_", " ")
                .replace("v100", "V100")
                .replace("2080ti", "2080 Ti");
            let world = recipe.training.world;
            text += &format!(
                "\n{world} ranks, published on {gpus}\n  {:<18}{:>8}{:>8}{:>11}{:>9}{:>14}{:>8}\n",
                "preset", "batch", "/rank", "optimizer", "peak lr", "weight decay", "epochs"
            );
        }

        let value = |key| value_of(&resolved, key).replace('"', "");
        text += &format!(
            "  {name:<18}{:>8}{:>8}{:>11}{:>9}{:>14}{:>8}\n",
            value("batch"),
            recipe.training.batch_per_rank(),
            value("optimizer"),
            rounded(recipe.peak_learning_rate()),
            value("weight_decay"),
            value("epochs"),
        );
    }

    let demonstrations = presets::demonstrations().join(", ");
    let of_methods = presets::of_methods().join(", ");
    let of_peers = presets::of_peers().join(", ");
    let with_more_views = presets::with_more_views().join(", ");
    text + &format!(
        "\nOther methods, as published: {of_methods}\n\
         With five views, as in arXiv 2602.05845: {with_more_views}\n\
         With --data and without -f, m2t train runs momentum2_teacher: 8 ranks, batch 256, 40 epochs.\n\
         Small runs for your own photographs, without a GPU: {demonstrations}\n\
         Settings of other libraries' benchmarks: {of_peers}\n"
    )
}

/// Formats a number without its binary rounding error: 7.2 instead of 7.199999999999999.
fn rounded(number: f64) -> String {
    let text = format!("{number:.9}");
    text.trim_end_matches('0').trim_end_matches('.').to_owned()
}

fn diff(names: [&str; 2], out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let one = as_written(names[0], &RunRequest::default())?;
    let other = as_written(names[1], &RunRequest::default())?;
    for name in names {
        tell_assumption(name, None);
    }

    // The keys that differ, in the order of the defaults.
    let is_shared = |key: &String| one.entries.iter().any(|entry| entry.key == *key);
    let added = other.entries.iter().filter(|entry| !is_shared(&entry.key));
    let keys = one.entries.iter().chain(added).map(|entry| &entry.key);
    let keys = keys.filter(|key| one.recipe.idle_by(key).is_none() || other.recipe.idle_by(key).is_none());
    let all = keys.map(|key| [key.clone(), value_of(&one, key), value_of(&other, key)]);
    let mut rows = all.filter(|[_, mine, theirs]| mine != theirs).collect_vec();
    if !rows.is_empty() {
        rows.insert(0, ["key", names[0], names[1]].map(str::to_owned));
    }

    let [first, second, third] = [0, 1, 2].map(|column| column_width(rows.iter().map(|row| &row[column])));
    let is_free = |key: &str| key != "key" && Key::find(key).is_none_or(|key| !key.is_kept());
    let can_change_result = |key: &str| is_free(key) && Key::find(key).is_some_and(Key::changes_weights);
    for [key, mine, theirs] in &rows {
        let mut line = format!("{key:first$}  {mine:second$}  {theirs:third$}");
        if can_change_result(key) {
            line += "  (can change the result)";
        } else if is_free(key) {
            line += "  (does not change the result)";
        }
        writeln!(out, "{}", line.trim_end())?;
    }

    let is_elastic = one.recipe.run.elastic;
    let one = one.recipe.digest();
    let other = other.recipe.digest();
    writeln!(out, "digest {one}  {}", names[0])?;
    writeln!(out, "digest {other}  {}", names[1])?;
    let verdict = if one != other {
        "different digests: neither recipe can resume checkpoints of the other"
    } else if is_elastic || rows.iter().any(|[key, ..]| can_change_result(key)) {
        "equal digests: each recipe can resume checkpoints of the other, but their results can differ"
    } else {
        "equal digests: both recipes compute the same result, to the bit"
    };
    writeln!(out, "{verdict}")?;
    Ok(u8::from(one != other).into())
}

fn column_width<'a>(cells: impl Iterator<Item = &'a String>) -> usize {
    widest(cells.filter(|cell| cell.chars().count() <= MAX_ALIGNED))
}

#[cfg(test)]
mod tests;

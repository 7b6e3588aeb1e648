//! The model card of an exported file, for people who have only the file. The front matter is for model hubs.
//!
//! A card is made to be passed on, so it identifies local files and runs by their digests, and never by their names.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{Read, Write};
use std::path::{Path, PathBuf};

use m2t_common::protocol::manifest::Manifest;
use m2t_common::quality::evaluation::{EvaluationLine, Method};
use m2t_common::quality::verdict::{self, Circumstances, Comparison, Stage};
use m2t_common::recipe::history::Course;
use m2t_common::recipe::{EncoderKind, Length};
use m2t_common::{Step, as_markdown, counted};
use m2t_run_files::imported::{ImportRecord, model_name};
use m2t_run_files::results::{self, ResultRecord};
use m2t_run_files::{MetricsLine, Warnings, evaluations, history, linear, measure_log};
use m2t_system::OutputError;

use super::about::card_beginning;
use super::folder::{CARD, CARD_OUTPUT};
use super::format::ENDINGS;
use super::{Export, ExportFormat, ExportScope, Subject, like_source, usage};
use crate::health::Defect;
use crate::import::public_name;

/// A card has its title within so many bytes.
const BEFORE_TEXT: u64 = 1024;

/// Returns the path of a file's card: the file with the extension `.md`, or with `.md` after its own
/// extension if another file has the shorter name's card. A folder contains its card.
pub(super) fn place(file: &Path, format: ExportFormat) -> Result<PathBuf, OutputError> {
    let name = file.file_name().unwrap_or_default().to_string_lossy();
    let stem = ENDINGS.iter().find_map(|(ending, _)| name.strip_suffix(ending));
    let short = file.with_file_name(format!("{}.md", stem.unwrap_or(&name)));

    let card = match title(&short) {
        _ if format.is_folder() => file.join(CARD),
        Some(other) if other != name && other != as_markdown(&name) => {
            file.with_file_name(format!("{name}.md"))
        }
        _ => short,
    };
    // A new folder has no card yet.
    if !format.is_folder() || file.is_dir() {
        CARD_OUTPUT
            .check(&card)
            .map_err(|refusal| OutputError::Refused(format!("{refusal}; --no-card writes no card")))?;
    }
    Ok(card)
}

/// Writes the card. If the export has none, removes the unedited card of the file that it has replaced.
pub(super) fn write(
    subject: Subject<'_>,
    card: Option<&Path>,
    text: impl FnOnce() -> String,
) -> Result<(), OutputError> {
    if let Some(card) = card {
        return CARD_OUTPUT.write(card, |file| file.write_all(text().as_bytes()));
    }
    match place(&subject.export.to, subject.format) {
        Ok(earlier) if title(&earlier).is_some() => {
            fs::remove_file(&earlier).map_err(OutputError::of_write(&earlier))
        }
        _ => Ok(()),
    }
}

/// Returns the name of the file that a card describes.
fn title(card: &Path) -> Option<String> {
    let mut head = Vec::new();
    let file = card.is_file().then(|| File::open(card))?.ok()?;
    file.take(BEFORE_TEXT).read_to_end(&mut head).ok()?;

    let head = String::from_utf8_lossy(&head);
    let mut lines = head.strip_prefix("---\ntags: [")?.lines();
    lines.find_map(|line| line.strip_prefix("# ")).map(str::to_owned)
}

/// Returns the card of a pretrained model.
pub(super) fn of_model(subject: Subject<'_>, name: Option<&str>, blake3: &str) -> String {
    let name = named(name);
    let file = file_name(subject.export);
    format!(
        "{}\n# {}\n\n{}This is the encoder of {name} (BLAKE3 `{blake3}`), as m2t {} read it. m2t has not trained it, and \
         the licence of that model covers it.\n\n{}",
        card_beginning(None),
        as_markdown(&file),
        warning(subject),
        env!("CARGO_PKG_VERSION"),
        usage::section(subject, &file, "")
    )
}

/// Returns the card of a checkpoint. The run's files may be missing, because it may have been copied away from them.
pub(super) fn of_run(subject: Subject<'_>, manifest: &Manifest, checkpoint: &Path) -> String {
    let export = subject.export;
    let run = linear::run_behind(checkpoint);
    let imported = ImportRecord::of_checkpoint(checkpoint);
    let arch = manifest.recipe.model.name();
    let what = match export.what {
        ExportScope::Encoder => format!("the {} encoder, a {arch}", export.side().adjective(manifest)),
        ExportScope::All => {
            format!("the whole state of a {arch}'s run: student, teacher, heads, statistics, momentum")
        }
    };

    // Weights that were only imported have a recipe too, but it has not made them.
    let method = manifest.recipe.method();
    let trained = format!(
        "pretrained without labels by {method} with m2t {}",
        env!("CARGO_PKG_VERSION")
    );
    let is_trained = manifest.step > Step(0) || (imported.is_none() && manifest.origin.is_some());
    let made = match &imported {
        None if is_trained => trained,
        None => "with imported weights that m2t has not trained".to_owned(),
        Some(from) if from.is_random() && is_trained => format!("{trained}, from random weights"),
        Some(from) if from.is_random() => "with random weights".to_owned(),
        Some(from) if is_trained => format!("{trained}, {}", began(from)),
        Some(from) => began(from),
    };

    let mut training = String::new();
    let mut recipe = String::new();
    if is_trained {
        training = training_rows(manifest) + &history_rows(manifest, checkpoint);
        recipe = recipe_section(manifest, imported.is_some());
    }

    let file = file_name(export);
    let origin = origin_rows(manifest, imported.as_ref());
    let results = run.and_then(|run| results(&run, manifest, subject));
    let results = results.unwrap_or_else(|| "The run's metrics were not beside the checkpoint.\n".to_owned());
    let mut remark = subject
        .head
        .map_or_else(|| space(export, manifest), |_| "")
        .to_owned();
    for own in like_source::remarks(subject, manifest.recipe.training.pixels) {
        remark += &format!("\nNote: {own}.\n");
    }
    let usage = usage::section(subject, &file, &remark);

    format!(
        "{}\n# {}\n\n{}This is {what}, {made}.\n\n\
         ## Origin\n\n| | |\n| --- | --- |\n{training}{origin}\n\
         ## Results\n\n{results}\n\
         {usage}{recipe}",
        card_beginning(Some((manifest.recipe.model.arch, method))),
        as_markdown(&file),
        warning(subject)
    )
}

fn file_name(export: &Export) -> String {
    // A folder may be named `.`.
    let to = export.to.canonicalize().unwrap_or_else(|_| export.to.clone());
    to.file_name().unwrap_or_default().to_string_lossy().into_owned()
}

/// Returns a paragraph on what is wrong with the encoder; nothing for a healthy one.
fn warning(subject: Subject<'_>) -> String {
    let paragraph = |defect: &Defect| format!("**Warning:** {}.\n\n", defect.text);
    subject.defect.map(paragraph).unwrap_or_default()
}

fn began(from: &ImportRecord) -> String {
    let ImportRecord { held, blake3, .. } = from;
    let name = named(public_name(&from.source).as_deref());
    format!("from imported weights: {held}, from {name} (BLAKE3 `{blake3}`)")
}

/// Takes the name of a model on the hub, if it is one.
fn named(public: Option<&str>) -> String {
    public.map_or_else(|| "a local file".to_owned(), |name| format!("`{name}`"))
}

/// Removes the local name from a line of a run's stored lineage.
fn ancestor(line: &str) -> String {
    let weights = line
        .strip_prefix("the weights ")
        .and_then(|rest| rest.rsplit_once(" (licence: "));
    let public = match (weights, line.rsplit_once(" at step ")) {
        (Some((name, licence)), _) => match public_name(name) {
            Some(name) => format!("the weights {name} (licence: {licence}"),
            None => format!("local weights (licence: {licence}"),
        },
        (None, Some((_, state))) => format!("a run at step {state}"),
        (None, None) => "earlier weights".to_owned(),
    };
    model_name(&public)
}

fn licence(stated: &str) -> String {
    match stated {
        "" => "not stated with its weights; look it up, because its terms may cover this encoder".to_owned(),
        licence => format!("{licence}; its terms may cover this encoder"),
    }
}

/// Says how the outputs of a distilled encoder relate to the features of its teacher.
fn space(export: &Export, manifest: &Manifest) -> &'static str {
    match (export.what, export.projector) {
        _ if manifest.recipe.training.distill.is_none() => "",
        (ExportScope::All, _) => "",
        (_, true) => {
            "\nIt ends with the projector. Compare its outputs by cosine with the frozen teacher's features, after subtracting \
             from those their mean over the training images.\n"
        }
        (_, false) => {
            "\nThe projector is left out, so the features cannot be compared with the frozen teacher's. \
             `m2t export --projector` keeps it.\n"
        }
    }
}

fn training_rows(manifest: &Manifest) -> String {
    let Manifest { recipe, step, .. } = manifest;
    let mut rows = String::new();
    let mut row = |name: &str, value: &str| rows += &format!("| {name} | {value} |\n");

    row("recipe", recipe.public_name());
    let timed = manifest.origin.as_ref().and_then(|origin| origin.last_step);
    match timed.map_or(recipe.training.length, |last| Length::Steps(last.0)) {
        Length::Epochs(epochs) => row(
            "step",
            &format!("{step}, in a run of {}", counted(epochs, "epoch")),
        ),
        Length::Steps(steps) => row("step", &format!("{step} of {steps} steps")),
    }

    if timed.is_some() {
        row(
            "length",
            "fitted to a deadline or to a shorter branch; the length in the recipe below only shapes the schedule",
        );
    }

    let batch = recipe.global_batch();
    let n_trained = manifest.n_samples.saturating_sub(recipe.training.kept_out);
    if let Some(per_epoch @ 1..) = n_trained.checked_div(batch) {
        let epochs = step.0 as f64 / per_epoch as f64;
        row("epochs", &format!("{epochs:.2}, of {per_epoch} steps each"));
    }

    let ranks = counted(recipe.training.world.into(), "rank");
    let per_rank = recipe.training.batch_per_rank();
    row("batch", &format!("{batch} images: {ranks} of {per_rank}"));

    match manifest.n_samples {
        0 => row("images in the data set", "not known"),
        n => row("images in the data set", &n.to_string()),
    }
    if let n @ 1.. = recipe.training.kept_out {
        row("images kept out of training", &n.to_string());
    }

    if let Some(distill) = &recipe.training.distill {
        let name = named(public_name(&recipe.inputs.teacher).as_deref());
        let seen = match distill.framing() {
            Some(_) => format!(" at {} pixels", distill.pixels),
            None => " of features".to_owned(),
        };
        row(
            "frozen teacher",
            &format!("{name}{seen} (BLAKE3 `{}`)", distill.digest),
        );
        row(
            "licence of that teacher",
            &licence(&recipe.inputs.teacher_licence),
        );
    }

    rows
}

/// Lets a colleague repeat the run. A user's loss stays private, so the card has only its name and digest.
fn recipe_section(manifest: &Manifest, has_weights: bool) -> String {
    let own = &manifest.recipe;
    let mut shown = own.public();
    shown.history = None;
    shown.inputs.teacher = public_name(&own.inputs.teacher).unwrap_or_default();

    let mut advice =
        "To repeat the run, save this as `recipe.json`, and run `m2t train DATA -f recipe.json`.".to_owned();
    if has_weights {
        advice += " Give the weights that it began with to `m2t train --init`.";
    }
    if own.training.distill.is_some() {
        advice += " Give its teacher to `m2t train --distill`.";
    }
    if own.method().is_custom() {
        let label = own.training.loss_label();
        advice += &format!(
            " Ask the author for the file of the loss `{label}`, and give it to `m2t train --loss`."
        );
        shown.training.loss_function = label;
    } else if own.method().program().as_ref() == Some(&own.training.loss_function) {
        shown.training.loss_function.clear();
    }

    let json = serde_json::to_string_pretty(&shown).expect("a recipe is plain data");
    format!("\n## Recipe\n\n{advice}\n\n```json\n{json}\n```\n")
}

/// The recipe of the card is that of the last steps, so the card names all keys that had other values before.
fn history_rows(manifest: &Manifest, checkpoint: &Path) -> String {
    let experiment = history::experiment_of(checkpoint, manifest);
    let row = |(key, values): (String, Course)| {
        format!(
            "| changed on the way | {} |\n",
            as_markdown(&format!("{key}: {values}"))
        )
    };
    let courses = experiment.courses().into_iter();
    courses
        .filter(|(_, course)| course.has_changed())
        .map(row)
        .collect()
}

fn origin_rows(manifest: &Manifest, imported: Option<&ImportRecord>) -> String {
    let mut rows = String::new();
    let mut row = |name: &str, value: &str| rows += &format!("| {name} | {value} |\n");

    for origin in imported.iter().flat_map(|from| &from.lineage) {
        row("continues from", &format!("`{}`", ancestor(origin)));
    }
    if let Some(from) = imported.filter(|from| from.lineage.is_empty() && !from.is_random()) {
        row("initial weights", &named(public_name(&from.source).as_deref()));
        row("licence of those weights", &licence(&from.licence));
    }

    row("digest of the recipe", &format!("`{}`", manifest.recipe_digest));
    row("digest of the state", &format!("`{}`", manifest.state_digest));
    rows
}

/// Returns the verdict on the checkpoint, and a table of the run's newest metrics and evaluations up to its step; `None`
/// if there are none.
fn results(run: &Path, manifest: &Manifest, subject: Subject<'_>) -> Option<String> {
    let upto = manifest.step;
    let recipe = &manifest.recipe;
    let mut metrics = None;
    let mut skipped = Warnings::default();
    let _ = MetricsLine::each(run, &mut skipped, |line| {
        if line.step <= upto.0 {
            metrics = Some((line.step, line.loss, line.learning_rate));
        }
    });

    let mut rows = "| measured | at step | value |\n| --- | --- | --- |\n".to_owned();
    if let Some((step, loss, rate)) = metrics {
        rows.extend(loss.map(|loss| format!("| loss | {step} | {loss:.6} |\n")));
        rows.extend(rate.map(|rate| format!("| learning rate | {step} | {rate:.6} |\n")));
    }

    let mut lines = evaluations(run, &mut skipped).unwrap_or_default();
    let leading = Method::leading(&lines);
    let is_choice = |line: &&EvaluationLine| {
        subject.export.best && line.step > Step(0) && line.is_same_series(EncoderKind::Teacher, leading)
    };
    let circumstances = Circumstances {
        n_choices: lines.iter().filter(is_choice).count(),
        last_step: upto,
        ..Stage::Ended.into()
    };
    let mut records = results::read(run, &mut skipped).unwrap_or_default();
    records.retain(|record| record.step() <= upto);
    if upto == Step(0) && recipe.calibrates_baseline() {
        // The run has evaluated these weights with other BatchNorm statistics.
        lines.clear();
        records.retain(|record| record.state_digest.is_some());
    }

    // The evaluations of other states say nothing about this one.
    lines.retain(|line| [Step(0), upto].contains(&line.step));
    let measures = measure_log::history_upto(run, recipe, upto).unwrap_or_default();
    let judgement = verdict::judge(&lines, &measures, recipe, circumstances);

    if records.is_empty() && subject.defect.is_some() {
        return metrics.map(|_| format!("{rows}\nThe loss does not show whether an encoder is healthy.\n"));
    }
    if records.is_empty() {
        let lack = "The run has no evaluations, so it is not known whether it made the encoder better; `m2t knn` \
                    evaluates a checkpoint.";
        let closeness = judgement
            .closeness
            .map(|closeness| format!("Without labels: {}.\n\n", closeness.text));
        return metrics.map(|_| format!("{}{rows}\n{lack}\n", closeness.unwrap_or_default()));
    }

    // A card names no folder, so a hash tells the data sets apart.
    let newest = records
        .iter()
        .map(|record| ((&record.protocol, &record.images), record));
    for ResultRecord {
        protocol,
        images,
        evaluation: line,
        ..
    } in BTreeMap::from_iter(newest).into_values()
    {
        let shares = match &line.segmentation {
            Some(masks) => vec![("mIoU", masks.miou)],
            None => vec![("top-1", line.top1), ("top-5", line.top5)],
        };
        let method = line.method;
        let encoder = line.encoder_name(recipe.result_name());
        for (name, share) in shares {
            let value = format!("{:.2} % of {} images", 100.0 * share, line.n_images);
            let how = format!(
                "{}; {} training images; data {images:.6}",
                model_name(protocol),
                line.n_memory
            );
            rows += &format!(
                "| {encoder}, {method}, {name} | {} | {value} ({how}) |\n",
                line.step
            );
        }
    }

    let introduction = match judgement.leading() {
        Some(comparison) => worth(comparison, manifest),
        None if upto == Step(0) => {
            "This is the state before the first step: training has not changed it.\n\n".to_owned()
        }
        None if records.iter().any(|record| record.step() == upto) => String::new(),
        None => format!("The state of step {upto} was not evaluated; `m2t knn` evaluates a checkpoint.\n\n"),
    };
    Some(introduction + &rows)
}

/// Returns a list that compares the checkpoint's teacher with what the run began with.
fn worth(comparison: &Comparison, manifest: &Manifest) -> String {
    let row = |(name, text): (&str, String)| format!("- {} {name}: {text}\n", comparison.method().label());
    let figures: String = comparison.rows().into_iter().map(row).collect();
    let judged = manifest.recipe.result_name();
    let clauses = Vec::from_iter(verdict::clauses(&comparison.text));
    format!(
        "{figures}- verdict on the {judged}: {}\n\n",
        clauses.join("\n  - ")
    )
}

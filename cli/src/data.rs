//! `m2t data`: options, progress bar and output of its commands. `m2t_data` does the work.

mod decode;
mod duplicates;
mod packs;
mod pictures;
mod summary;

use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use clap::Args;
pub use decode::{DecodeOptions, decode, serve_decoder};
use duplicates::{DuplicateOptions, Listing};
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use m2t_common::recipe::{Bands, ImageRules, RangeSetting};
use m2t_common::{Recipe, UsageError};
use m2t_data::annotated::{AnnotationReport, Annotations};
use m2t_data::arrange::{self, Arrange, ArrangeError, Transfer};
use m2t_data::check::{DatasetReport, Sketching};
use m2t_data::decode::DecodeRules;
use m2t_data::duplicates::{Duplicates, sketches};
use m2t_data::labels::TableOptions;
use m2t_data::run_lists::BoundData;
use m2t_data::{Cache, Index, IndexError, Note, Opener, Progress, check, classes, data_paths, masks};
use m2t_decision::StoredRun;
use m2t_program::annotations::AnnotationArgs;
pub use packs::{PackOptions, UnpackOptions, pack, unpack};
pub use pictures::{PicturesOptions, pictures};
use serde::Serialize;

#[derive(Args)]
#[command(
    after_help = "For a pack, every file is also compared with the original's checksum.\n\n\
                  Exit codes: 0 all images decode; 1 some do not, a link has no target, or some masks or\n\
                  boxes are invalid; 2 the folder is not a data set, or more than half of them are."
)]
pub struct CheckOptions {
    /// Images, as for m2t train: folders, packs, archives, lists, or the files themselves
    #[arg(required = true)]
    dir: Vec<PathBuf>,
    /// Number of threads that read and decode [default: one per core]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=1024))]
    threads: Option<u16>,
    /// Black and white of images with more than 8 bits, such as 0,4095
    #[arg(
        long,
        value_name = "BLACK,WHITE|auto",
        default_value = "auto",
        allow_hyphen_values = true
    )]
    range: RangeSetting,
    /// Channels that become red, green and blue, counted from 1, such as 1,2,3 [default: as each file says]
    #[arg(long, value_name = "R,G,B")]
    bands: Option<Bands>,
    /// Print one line of JSON instead of text
    #[arg(long)]
    json: bool,
    #[command(flatten)]
    search: DuplicateOptions,
    #[command(flatten)]
    annotated: AnnotationArgs,
}

/// The line of `--json`.
#[derive(Serialize)]
struct Checked<'a> {
    #[serde(flatten)]
    report: &'a DatasetReport,
    #[serde(skip_serializing_if = "Option::is_none")]
    duplicates: Option<Listing<'a>>,
    #[serde(skip_serializing_if = "<[_]>::is_empty")]
    held_out: &'a [DatasetReport],
    #[serde(skip_serializing_if = "Option::is_none")]
    annotations: Option<&'a AnnotationReport>,
}

#[derive(Args)]
#[command(after_help = "The file of labels has one of these forms:\n  \
                  IMG_1.jpg,polar bear                       on each line; also with ; | a tab or a space\n  \
                  a table with a header                      any order of columns, and further ones\n  \
                  a column for each class                    with 1 or 0 in its cells\n  \
                  LOC_val_solution.csv                       ImageNet's, as Kaggle provides it\n  \
                  a class on each line                       in the order of the images' numbers\n  \
                  exports of Label Studio or CVAT, COCO      with one class for each image\n\n\
                  If a column marks rows as train, val or test, each part gets its own class folders.\n\n\
                  Never overwrites a file. If the command is interrupted, repeat it to finish.\n\n\
                  Exit codes: 0 all images are arranged; 1 an image has no label, a label has no\n\
                  image, or the command failed; 2 the labels or the folder are invalid, and\n\
                  nothing was changed.")]
pub struct ArrangeOptions {
    /// Flat folder of images
    dir: PathBuf,
    /// File with the class of each image
    #[arg(long, value_name = "FILE")]
    labels: PathBuf,
    /// Column with the names or paths of the images: its header, or its number from 1 [default: the one that names
    /// them]
    #[arg(long, value_name = "HEADER|N")]
    image_column: Option<String>,
    /// Column with the classes [default: the one called label, class or the like, or the only other one]
    #[arg(long, visible_alias = "label-column", value_name = "HEADER|N")]
    class_column: Option<String>,
    /// Encoding of the labels, such as windows-1252 or shift_jis [default: UTF-8, or UTF-16 with a byte order mark]
    #[arg(long, value_name = "NAME")]
    encoding: Option<String>,
    /// Arrange all images together, even if a column marks some as held out
    #[arg(long)]
    ignore_split: bool,
    /// Skip and count the images that have several classes, instead of refusing the labels
    #[arg(long)]
    skip_multilabel: bool,
    /// Exit with 0 even if some images have no label
    #[arg(long)]
    allow_unlabelled: bool,
    /// Folder for the class folders, which may be DIR itself [default: DIR-arranged]
    #[arg(short = 'o', long, visible_alias = "output", value_name = "DIR")]
    to: Option<PathBuf>,
    /// Hard-link the images, which takes no space, or copy them where the file system cannot (the default)
    #[arg(long, group = "transfer")]
    link: bool,
    /// Copy the images
    #[arg(long, group = "transfer")]
    copy: bool,
    /// Move the images
    #[arg(long = "move", group = "transfer")]
    moved: bool,
}

pub fn check(options: &CheckOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    let n_cores = m2t_system::n_cores() as usize;
    let threads = options.threads.map_or(n_cores, usize::from);
    let search = &options.search;
    search.check_outputs()?;

    // Ignore the cached index: it may not notice files that were overwritten in place.
    let cache = Cache::usual();
    let index = with_archive_bar(|progress| {
        Opener::new(&cache)
            .anew()
            .tested_on(&search.val)
            .without(&options.annotated.annotations)
            .with_progress(progress)
            .open(&data_paths::join(&options.dir))
    });
    let index = index.map_err(UsageError::of)?;
    tell(index.notes());
    let held_out = search.held_out(&index, &options.annotated.annotations, &cache)?;
    let splits = Vec::from_iter([&index].into_iter().chain(&held_out));

    let bar = bar("reading");
    bar.set_length(splits.iter().map(|split| split.n_samples()).sum());
    let images = ImageRules::default()
        .with_range(options.range)
        .with_bands(options.bands);
    let sketching = if search.duplicates {
        Sketching::On
    } else {
        Sketching::Off
    };
    let checked = check::check_by(&index, &images, sketching, threads, &|| bar.inc(1));
    let mut report = checked.map_err(UsageError::of)?;

    let rules = DecodeRules::new(&images, report.ranges);
    let mut duplicates = None;
    if search.duplicates {
        let mut all = std::mem::take(&mut report.sketches);
        for split in &held_out {
            all.extend(sketches(split, rules, threads, &|| bar.inc(1)).map_err(UsageError::of)?);
        }
        bar.set_message("comparing");
        let listing = Listing::new(&splits, &Duplicates::among(&splits, &all, threads));
        search.write_files(&listing, rules)?;
        duplicates = Some(listing);
    }

    let mut of_held_out = Vec::new();
    for split in held_out.iter().filter(|_| !search.duplicates) {
        let checked = check::check_by(split, &images, Sketching::Off, threads, &|| bar.inc(1));
        of_held_out.push(checked.map_err(UsageError::of)?);
    }
    bar.finish_and_clear();

    let of_masks = masks::warning(&index, rules);
    let doubts = Vec::from_iter(
        of_masks
            .into_iter()
            .chain(classes::doubt(&index))
            .map(Note::Warning),
    );
    tell(&doubts);

    // Invalid annotations must not cost the report on the images.
    let checked = check_annotations(options, &images, &cache, threads);
    let annotations = checked.as_ref().ok().and_then(Option::as_ref);
    for (report, split) in [&mut report].into_iter().chain(&mut of_held_out).zip(&splits) {
        let roots = Vec::from_iter(split.parts().iter().chain([*split]).map(Index::root));
        let is_read = |file: &Path| annotations.is_some_and(|found| found.files.contains(file));
        report
            .ignored
            .retain(|file| !roots.iter().any(|root| is_read(&root.join(file))));
    }

    if options.json {
        let line = Checked {
            report: &report,
            duplicates,
            held_out: &of_held_out,
            annotations,
        };
        writeln!(out, "{}", serde_json::to_string(&line)?)?;
    } else {
        summary::write(&report, &index, out)?;
        for (report, split) in of_held_out.iter().zip(&held_out) {
            writeln!(out)?;
            summary::write(report, split, out)?;
        }
        if let Some(annotations) = annotations {
            summary::write_annotations(annotations, out)?;
        }
        if let Err(IndexError::InvalidAnnotations { files, .. }) = &checked {
            summary::write_invalid(files, out)?;
        }
        if let Some(listing) = &duplicates {
            search.print(listing, out)?;
        }
    }
    let annotations = checked.map_err(UsageError::of)?;

    let mut reports = of_held_out.iter().chain([&report]);
    let is_sound = reports.all(|report| report.damaged.is_empty() && report.broken_links.is_empty())
        && annotations.is_none_or(|report| report.invalid.is_empty());
    Ok(ExitCode::from(u8::from(!is_sound)))
}

fn check_annotations(
    options: &CheckOptions,
    images: &ImageRules,
    cache: &Cache,
    threads: usize,
) -> Result<Option<AnnotationReport>, IndexError> {
    let data = data_paths::join(&options.dir);
    let held_out = data_paths::join_any(&options.search.val);
    let given = options.annotated.options();
    let annotations = match Annotations::open(&data, held_out.as_deref(), images, &given, cache) {
        Ok(Some(annotations)) => annotations,
        Err(unread @ IndexError::UnreadAnnotations { .. }) if !given.are_given() => {
            tell(&[Note::Warning(unread.to_string())]);
            return Ok(None);
        }
        other => return other.map(|_| None),
    };

    tell(&annotations.notes);
    annotations.check(threads).map(Some)
}

pub fn arrange(options: ArrangeOptions, out: &mut impl Write) -> anyhow::Result<ExitCode> {
    for folder in [&options.dir].into_iter().chain(&options.to) {
        IndexError::refuse_bucket(folder).map_err(UsageError::of)?;
    }

    let what = Arrange {
        to: options.to.unwrap_or_else(|| arranged(&options.dir)),
        from: options.dir,
        labels: options.labels,
        table: TableOptions {
            image_column: options.image_column,
            class_column: options.class_column,
            encoding: options.encoding,
            ignores_split: options.ignore_split,
            skips_multilabel: options.skip_multilabel,
        },
        transfer: match (options.moved, options.copy) {
            (true, _) => Transfer::Move,
            (_, true) => Transfer::Copy,
            _ => Transfer::Link,
        },
    };

    let done = match with_progress_bar("arranging", |progress| arrange::arrange(&what, progress)) {
        Err(
            refused @ (ArrangeError::NoImage(_) | ArrangeError::ReadLabels { .. } | ArrangeError::Labels(_)),
        ) => return Err(UsageError::of(refused).into()),
        done => done?,
    };

    summary::write_arranged(&done, &what.to, out)?;
    let lacks_labels = !done.unlabelled.is_empty() && !options.allow_unlabelled;
    if lacks_labels {
        writeln!(
            out,
            "if only some images are meant to have labels, add --allow-unlabelled"
        )?;
    }

    let is_complete = !lacks_labels && done.missing.is_empty();
    Ok(ExitCode::from(u8::from(!is_complete)))
}

fn arranged(dir: &std::path::Path) -> PathBuf {
    // `.` and `..` have no file name.
    let resolved = dir.canonicalize().ok().filter(|_| dir.file_name().is_none());
    let named = resolved.as_deref().unwrap_or(dir);
    let mut name = named.file_name().unwrap_or_default().to_owned();
    name.push("-arranged");
    named.with_file_name(name)
}

/// Tells people, on standard error, what was guessed about their data and what is left out.
pub(crate) fn tell(notes: &[Note]) {
    for note in notes {
        let level = if matches!(note, Note::Warning(_)) {
            "warning"
        } else {
            "note"
        };
        m2t_program::log::write_stderr(&format!("{level}: {note}"));
    }
}

/// Shows a progress bar from when `work` begins to read archives until it has read them.
pub(crate) fn with_archive_bar<T>(work: impl FnOnce(Progress<'_>) -> T) -> T {
    let shown = Mutex::new(None);
    work(&|done, total| {
        let mut shown = shown.lock().unwrap_or_else(PoisonError::into_inner);
        let bar = shown.get_or_insert_with(|| {
            styled_bar("reading archives", "{msg} {bar:20} {bytes}/{total_bytes} {eta}")
        });
        bar.set_length(total);
        bar.set_position(done);

        if done >= total {
            // Dropping a bar clears it.
            *shown = None;
        }
    })
}

/// Does `work` under a progress bar on standard error. `work` reports the items done and their total.
fn with_progress_bar<T>(doing: &'static str, work: impl FnOnce(&(dyn Fn(u64, u64) + Sync)) -> T) -> T {
    // It appears with the first item, because archives may be read before that, under a bar of their own.
    let shown = std::sync::OnceLock::new();
    let result = work(&|done, total| {
        let bar = shown.get_or_init(|| bar(doing));
        bar.set_length(total);
        bar.set_position(done);
    });

    if let Some(bar) = shown.get() {
        bar.finish_and_clear();
    }
    result
}

fn bar(doing: &'static str) -> ProgressBar {
    styled_bar(doing, "{msg} {bar:20} {human_pos}/{human_len} {per_sec} {eta}")
}

fn styled_bar(doing: &'static str, template: &str) -> ProgressBar {
    let style = ProgressStyle::with_template(template).expect("the template of the progress bar is valid");
    // Once a second, because a notebook keeps everything that is drawn.
    let target = ProgressDrawTarget::stderr_with_hz(1);
    let bar = ProgressBar::with_draw_target(Some(0), target)
        .with_style(style)
        .with_message(doing);
    bar.enable_steady_tick(Duration::from_secs(1));
    bar
}

/// The one way in which a command that trains opens its images.
///
/// Leaves out the files that have arrived since the `stored` run began. The caller compares the result with its data set.
pub(crate) fn open_images_of(
    stored: &StoredRun,
    opener: Opener<'_>,
    data: &Path,
    recipe: &Recipe,
) -> Result<Index, IndexError> {
    let bound = stored.data.as_ref().map(|info| BoundData {
        info,
        lists: &stored.folder,
    });
    opener.open_for_run(data, recipe, bound)
}

#[cfg(test)]
mod tests;

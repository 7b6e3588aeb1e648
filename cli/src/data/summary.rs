//! Output of `m2t data check` and `m2t data arrange` for people.

use std::io::{self, Write};
use std::path::Path;

use indicatif::{HumanBytes, HumanCount};
use itertools::Itertools;
use m2t_data::Index;
use m2t_data::annotated::{AnnotationReport, Format};
use m2t_data::arrange::Arranged;
use m2t_data::check::{ColorStatistics, DamagedFile, DatasetReport, REPLACED_LIMIT};
use m2t_data::decode::ImageKind;

/// Number of names shown of a long list.
const MAX_NAMES: usize = 5;
/// Smallest standard deviation of a channel that is advised: two and a half levels.
const MIN_STD: f64 = 0.01;

/// Writes the report of a check: every damaged file with its reason, and what a run would do about them.
pub(super) fn write(report: &DatasetReport, index: &Index, out: &mut impl Write) -> io::Result<()> {
    let classes = match report.n_classes {
        0 => "without classes".to_owned(),
        1 => "of 1 class".to_owned(),
        n => format!("of {} classes", HumanCount(n as u64)),
    };
    let n = HumanCount(report.n_samples);
    let bytes = HumanBytes(report.bytes);
    writeln!(out, "{}: {n} images {classes}, {bytes}", index.root().display())?;

    let classes = m2t_data::classes::describe(index).map(|text| ("classes", text));
    for (label, text) in classes.into_iter().chain(rows(report)) {
        writeln!(out, "{label:12} {text}")?;
    }
    writeln!(out, "{}", verdict(report))
}

/// Writes the classes of masks or boxes with their shares of the pixels, and the files that have no partner.
pub(super) fn write_annotations(report: &AnnotationReport, out: &mut impl Write) -> io::Result<()> {
    let shapes = if report.only_boxes { "boxes" } else { "outlines" };
    let kind = match report.format {
        Format::Masks => "masks".to_owned(),
        Format::Coco => format!("COCO {shapes}"),
        Format::Yolo => format!("YOLO {shapes}"),
        Format::Voc => format!("Pascal VOC {shapes}"),
    };
    let [training, held_out] = [report.n_training, report.n_held_out].map(HumanCount);
    writeln!(
        out,
        "\n{kind} for {training} training and {held_out} held-out images"
    )?;

    for class in &report.classes {
        let name = class.name.replace(char::is_control, " ");
        writeln!(out, "{:12} {:6.2} %  {name}", "class", 100.0 * class.share)?;
    }
    if report.ignored_share > 0.0 {
        writeln!(out, "{:12} {:6.2} %", "ignored", 100.0 * report.ignored_share)?;
    }

    for (label, files) in [
        ("no image", &report.without_image),
        ("unlabelled", &report.without_annotation),
    ] {
        if let Some(names) = count_and_names(files) {
            writeln!(out, "{label:12} {names}")?;
        }
    }
    write_invalid(&report.invalid, out)
}

pub(super) fn write_invalid(annotations: &[DamagedFile], out: &mut impl Write) -> io::Result<()> {
    for file in annotations {
        let text = format!("{}: {}", file.path.display(), file.reason);
        writeln!(out, "{:12} {}", "invalid", text.replace(char::is_control, " "))?;
    }
    Ok(())
}

/// Returns each finding with its label.
fn rows(report: &DatasetReport) -> Vec<(&'static str, String)> {
    let n_samples = report.n_samples;
    let mut rows = vec![("N", format!("{n_samples}, fingerprint {}", report.fingerprint))];
    if let Some(pixels) = report.pixels {
        let [min, mid, max] = [pixels.min, pixels.median, pixels.max].map(|(w, h)| format!("{w} × {h}"));
        rows.push(("pixels", format!("smallest {min}, median {mid}, largest {max}")));
    }
    if let Some(colors) = report.colors {
        rows.push(("colours", normalization(colors)));
    }
    let kind = |(kind, n): (&ImageKind, &u64)| format!("{} {}", name(*kind), HumanCount(*n));
    rows.push(("kinds", report.kinds.iter().map(kind).join(", ")));

    let notes = report.findings.notes(report.ranges);
    rows.extend(notes.into_iter().map(|note| ("decoding", note)));
    let warnings = report
        .findings
        .warnings("m2t data check --range here, and images.integer_range or images.float_range in a run");
    rows.extend(warnings.into_iter().map(|warning| ("warning", warning)));

    if let Some(found) = report.imagenet {
        let fate = match found.complete.abs_diff(n_samples) {
            0 => "complete".to_owned(),
            n if n_samples < found.complete => format!("{} images are missing", HumanCount(n)),
            n => format!("{} images too many", HumanCount(n)),
        };
        let part = found.part;
        let complete = HumanCount(found.complete);
        rows.push(("ImageNet", format!("the {part} set of {complete}: {fate}")));
    }

    rows.extend(
        count_and_names(&report.misnamed).map(|names| ("misnamed", names + " (read by their content)")),
    );
    rows.extend(count_and_names(&report.ignored).map(|names| ("ignored", names)));
    rows.extend(count_and_names(&report.ignored_folders).map(|names| ("ignored", names)));
    if report.n_twins > 0 {
        let [all, across] = [report.n_twins, report.n_twins_across].map(HumanCount);
        let text = format!(
            "{all} files equal an earlier one, {across} of them in another class; m2t data check --duplicates lists them"
        );
        rows.push(("duplicates", text));
    }

    for link in &report.broken_links {
        let text = format!("{}: it has no target; training skips it", link.display());
        rows.push(("broken link", text));
    }
    for file in &report.damaged {
        let label = if lacks_bands(file) { "bands" } else { "damaged" };
        rows.push((label, format!("{}: {}", file.path.display(), file.reason)));
    }
    rows
}

/// Whether a file is healthy, but its bands have not been chosen, or chosen wrongly.
fn lacks_bands(file: &DamagedFile) -> bool {
    file.reason.contains("images.bands")
}

/// Returns the options that normalise these colours, unless a channel hardly varies: its noise would be all that is left.
fn normalization(colors: ColorStatistics) -> String {
    let [mean, std] = [colors.mean, colors.std].map(|values| values.into_iter().format(","));
    if colors.std.iter().any(|std| *std < MIN_STD) {
        return format!(
            "mean [{mean:.3}], but a channel hardly varies; keep augment.mean and augment.std as they are"
        );
    }
    format!("--set augment.mean=[{mean:.3}] --set augment.std=[{std:.3}]")
}

fn verdict(report: &DatasetReport) -> String {
    let [n, all] = [report.damaged.len() as u64, report.n_samples].map(HumanCount);
    if report.damaged.is_empty() {
        let n_flat = report.findings.one_color.n;
        return match HumanCount((report.ignored.len() + report.broken_links.len()) as u64) {
            HumanCount(0) if n_flat > 0 => {
                format!("every image decodes, but {n_flat} of {all} are of one colour")
            }
            HumanCount(0) => "every image decodes".to_owned(),
            unused => format!("all {all} images decode, but m2t does not use {unused} other files"),
        };
    }

    if report.damaged.iter().all(lacks_bands) {
        return format!(
            "{n} of {all} images need a choice of bands; check them with m2t data check --bands, such as --bands 1,2,3"
        );
    }

    let share = 100.0 * report.damaged_share();
    let limit = 100.0 * REPLACED_LIMIT;
    let fate = if report.damaged_share() > REPLACED_LIMIT {
        format!(
            "more than the {limit} % at which a run fails; repair or remove them, or raise `run.replaced_limit`"
        )
    } else {
        format!("within the {limit} % that a run tolerates")
    };
    format!(
        "{n} damaged of {all} ({share:.3} %): training replaces each by the next file that decodes; {fate}"
    )
}

pub(super) fn write_arranged(done: &Arranged, to: &Path, out: &mut impl Write) -> io::Result<()> {
    let [classes, new, there] = [done.n_classes as u64, done.n_new, done.n_there].map(HumanCount);
    let counts = format!("{classes} classes, {new} images arranged, {there} already present");
    writeln!(out, "{}: {counts}", to.display())?;

    for note in &done.notes {
        writeln!(out, "note: {note}")?;
    }
    for warning in &done.warnings {
        writeln!(out, "warning: {warning}")?;
    }
    if let Some(names) = count_and_names(&done.unlabelled) {
        writeln!(out, "without a label, not arranged: {names}")?;
    }
    if let Some(names) = count_and_names(&done.missing) {
        writeln!(out, "labelled, but missing: {names}")?;
    }
    Ok(())
}

/// Returns the number of names and the first few of them, if there are any.
fn count_and_names(names: &[impl AsRef<Path>]) -> Option<String> {
    let n = HumanCount(names.len() as u64);
    let more = if names.len() > MAX_NAMES { ", …" } else { "" };
    let listed = names.iter().take(MAX_NAMES).map(|name| name.as_ref().display());
    (!names.is_empty()).then(|| format!("{n}: {}{more}", listed.format(", ")))
}

fn name(kind: ImageKind) -> &'static str {
    match kind {
        ImageKind::Jpeg => "JPEG",
        ImageKind::GreyJpeg => "JPEG in grey",
        ImageKind::CmykJpeg => "JPEG in CMYK",
        ImageKind::Png => "PNG",
        ImageKind::Webp => "WebP",
        ImageKind::Bmp => "BMP",
        ImageKind::Tiff => "TIFF",
        ImageKind::Gif => "GIF",
        ImageKind::Pnm => "PNM",
    }
}

//! What people are told about the classes of a data set.

use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::counted;
use m2t_common::note::Note;
use m2t_labels::part_name::PartName;
use m2t_pictures::formats::{PNG, TIFF, is_among};

use super::super::IndexDraft;
use crate::names::layout::some_of;

/// Among so few classes, any with a part's word in its name may be a part.
const FEW_CLASSES: usize = 4;
/// Number of files whose names are looked at, evenly spread.
const SAMPLED_NAMES: usize = 2000;
/// Names of bands besides the numbered ones.
const BANDS: [&str; 9] = ["b8a", "vv", "vh", "hh", "hv", "red", "green", "blue", "nir"];
const MOST_BANDS: usize = 36;

pub(super) fn describe_classes(draft: &IndexDraft) -> Option<Note> {
    let classes = draft.classes.keys().filter(|name| !name.is_empty());
    match classes.clone().count() {
        0 | 1 => None,
        n => Some(Note::Info(format!("{n} classes: {}", some_of(classes)))),
    }
}

/// Tells of images without a class beside classes, and of classes and files that might be held out.
pub(super) fn doubt_classes(draft: &IndexDraft) -> impl Iterator<Item = Note> + use<> {
    [
        without_class(draft),
        classes_like_parts(draft),
        files_like_parts(draft),
        bands_as_files(draft),
    ]
    .into_iter()
    .flatten()
}

fn without_class(draft: &IndexDraft) -> Option<Note> {
    let files = draft.classes.get("")?;
    if draft.classes.len() <= 2 {
        return None;
    }

    let images = counted(files.len() as u64, "image");
    let first = files[0].below.display();
    let consequence = "pretraining uses all images, but what needs classes leaves these out";
    Some(Note::Info(format!(
        "there is no class for {images}, such as {first}; {consequence}"
    )))
}

fn classes_like_parts(draft: &IndexDraft) -> Option<Note> {
    let is_few = draft.classes.len() <= FEW_CLASSES;
    let is_like_part = |name: &&String| {
        PartName::parse(name).is_some_and(|name| is_few || (name.is_plain() && name.is_held_out()))
    };
    let names = draft.classes.keys().filter(is_like_part).join(", ");
    if names.is_empty() {
        return None;
    }

    let advice = "if that is wrong, name the training images with --data";
    Some(Note::Warning(format!(
        "these are taken for classes, not for held-out or other parts of a data set: {names}; {advice}"
    )))
}

/// Some data sets tell their parts apart only by the names of files, as in `train_1.jpg` and `test_1.jpg`.
fn files_like_parts(draft: &IndexDraft) -> Option<Note> {
    let n_files: usize = draft.classes.values().map(Vec::len).sum();
    let sampled = draft
        .classes
        .values()
        .flatten()
        .step_by(n_files / SAMPLED_NAMES + 1);

    let named = sampled.filter_map(|file| Some((PartName::parse(&file.below)?, &file.below)));
    let (held_out, training): (Vec<_>, Vec<_>) = named.partition(|(name, _)| name.is_held_out());
    let has_partner = |name: &PartName| training.iter().any(|(train, _)| train.data_set == name.data_set);
    let (_, first) = held_out.iter().find(|(name, _)| has_partner(name))?;

    let advice = "to keep them out of training, move them to a folder val";
    Some(Note::Warning(format!(
        "images such as {} may be held out by their names, but are used; {advice}",
        first.display()
    )))
}

/// Satellite data sets keep a file per band, such as `B04.tif` or `scene_VV.tif`.
fn bands_as_files(draft: &IndexDraft) -> Option<Note> {
    let all = draft
        .classes
        .iter()
        .flat_map(|(class, files)| files.iter().map(move |file| Path::new(class).join(&file.below)));
    let paths = all.take(SAMPLED_NAMES).collect_vec();
    let mut scenes = paths
        .iter()
        .filter_map(|path| Some((scene_of(path)?, path)))
        .into_group_map();
    scenes.retain(|_, bands| (2..=MOST_BANDS).contains(&bands.len()));
    if 2 * scenes.values().map(Vec::len).sum::<usize>() <= paths.len() {
        return None;
    }

    let first = scenes.values().min()?;
    Some(Note::Warning(format!(
        "files such as {} and {} look like bands of one scene, but each counts as an image; stack three of them, as with gdal_merge -separate -o \
         scene.tif B04.tif B03.tif B02.tif, and give --set 'images.bands=[1,2,3]'",
        first[0].display(),
        first[1].display()
    )))
}

/// Returns the path without the word that names a band, if it has one.
fn scene_of(path: &Path) -> Option<PathBuf> {
    let is_band = |word: &&str| {
        let number = ["band", "b", "ch"]
            .iter()
            .find_map(|prefix| word.strip_prefix(prefix));
        BANDS.contains(word) || number.is_some_and(|number| number.len() <= 2 && number.parse::<u8>().is_ok())
    };

    let extension = path.extension()?;
    let stem = path.file_stem()?.to_str()?.to_lowercase();
    let (bands, others): (Vec<_>, Vec<_>) = stem.split(['_', '-', '.', ' ']).partition(is_band);
    // Many ordinary PNGs are called b1.png or red.png.
    let may_be_band = is_among(extension, TIFF) || (is_among(extension, PNG) && !others.is_empty());
    (may_be_band && !bands.is_empty()).then(|| path.with_file_name(format!("{}_", others.join("_"))))
}

/// The beginning of the note on late files. Cached indices know of them only by this note.
pub(crate) const LATE_NOTE: &str = "the run keeps its list of images, and ignores ";

/// Counts the files that arrived after a run began.
pub(crate) fn describe_late(paths: &[PathBuf]) -> Option<Note> {
    let first = paths.iter().min()?.display();
    let files = counted(paths.len() as u64, "new file");
    Some(Note::Warning(format!(
        "{LATE_NOTE}{files}, such as {first}; to use new images, start another run, which --init RUN#continue bases on this one"
    )))
}

//! Says what the classes of a data set are, and doubts those that look like something else.
//!
//! Every folder in the data folder counts as a class, so an accuracy may be that of telling years or cameras apart.
//! The doubts come from the index alone, and so apply to packs and to cached indices too.

mod folder_names;

use std::collections::{BTreeMap, BTreeSet};

use m2t_common::note::Note;
use m2t_labels::part_name::{Part, PartName};

use crate::index::{Index, IndexOrigin};
use crate::names::layout::some_of;
use folder_names::{is_like_class, kind_of_folders};

const CONSEQUENCE: &str = "an accuracy then only says how well these folders are told apart; for one that means more, \
                           put the images into a folder per class";

/// What a class folder holds.
#[derive(Default)]
struct Folder<'a> {
    n_images: u64,
    /// Images in inner folders whose names a class might have.
    n_nested: u64,
    /// These names.
    inner: BTreeSet<&'a str>,
    /// Images whose name is a number that continues the folder's, as img2dataset writes them.
    n_continuing: u64,
}

type Folders<'a> = BTreeMap<&'a str, Folder<'a>>;

/// Returns the number of classes, their origin and their first names, if the images have labels.
pub fn describe(index: &Index) -> Option<String> {
    if !index.has_labels() {
        return None;
    }

    let root = index.root().display();
    let origin = match (index.labels_note(), index.origin()) {
        (Some(note), _) => format!("from labels ({note})"),
        (None, IndexOrigin::Packed) => format!("as packed in {root}"),
        (None, _) if index.about.locations.len() > 1 => "the folders in all paths of the data".to_owned(),
        (None, _) => format!("the folders in {root}"),
    };
    let names = some_of(index.classes().filter(|name| !name.is_empty()));
    Some(Note::Info(format!("{}, {origin}: {names}", index.n_class_folders())).to_string())
}

/// Returns a warning if the class folders look like something else.
pub fn doubt(index: &Index) -> Option<String> {
    if !index.has_labels() || index.labels_note().is_some() {
        return None;
    }

    let folders = folders(index);
    let doubt = nested(&folders).or_else(|| {
        let sign = named_otherwise(&folders).or_else(|| too_small(index, &folders))?;
        Some(format!(
            "the classes are the folders {}, but {sign}; {CONSEQUENCE}",
            some_of(folders.keys())
        ))
    });
    doubt.map(|doubt| Note::Warning(doubt).to_string())
}

fn folders(index: &Index) -> Folders<'_> {
    let mut folders = Folders::new();
    for entry in index.entries().filter(|entry| !entry.class_name.is_empty()) {
        let folder = folders.entry(entry.class_name).or_default();
        folder.n_images += 1;

        let below = entry.below.to_str().unwrap_or_default();
        if let Some((inner, _)) = below.split_once('/').filter(|(inner, _)| is_like_class(inner)) {
            folder.n_nested += 1;
            folder.inner.insert(inner);
        }

        let (stem, _) = below.rsplit_once('.').unwrap_or_default();
        folder.n_continuing += u64::from(stem.starts_with(entry.class_name) && is_number(stem));
    }
    folders
}

/// Finds classes below a folder per letter, per family or per source.
fn nested(folders: &Folders<'_>) -> Option<String> {
    let n_images: u64 = folders.values().map(|folder| folder.n_images).sum();
    let n_nested: u64 = folders.values().map(|folder| folder.n_nested).sum();
    let (name, folder) = folders.iter().max_by_key(|(_, folder)| folder.inner.len())?;
    if 2 * n_nested <= n_images || folder.inner.len() <= 1 {
        return None;
    }

    Some(format!(
        "only the outermost folders are classes, so the subfolders {} count as the one class {name}; if the \
         subfolders are the classes, move them up a level, also among the held-out images",
        some_of(folder.inner.iter())
    ))
}

fn named_otherwise(folders: &Folders<'_>) -> Option<String> {
    let names: Vec<&str> = folders.keys().copied().collect();
    let kind = kind_of_folders(&names).or(are_shards(folders).then_some("numbered shards"))?;
    Some(format!("these look like {kind}"))
}

/// Classes may be padded numbers too. Shards are filled to one size, or continue their number in their files.
fn are_shards(folders: &Folders<'_>) -> bool {
    let are_padded = folders.keys().all(|name| name.len() > 2 && is_number(name))
        && folders.keys().any(|name| name.starts_with('0'));
    let size = folders.values().map(|folder| folder.n_images).max();
    let are_full = folders
        .values()
        .rev()
        .skip(1)
        .all(|folder| Some(folder.n_images) == size);
    let are_continued = folders
        .values()
        .all(|folder| folder.n_continuing == folder.n_images);
    are_padded && (are_full || are_continued)
}

/// Held-out images may well be one of each class.
fn too_small(index: &Index, folders: &Folders<'_>) -> Option<String> {
    let part = index.root().file_name().and_then(PartName::parse);
    if part.is_some_and(|name| name.is_held_out()) {
        return None;
    }

    let n_single = folders.values().filter(|folder| folder.n_images == 1).count();
    if n_single > 3 && 2 * n_single > folders.len() {
        return Some(format!("{n_single} of them hold a single image"));
    }

    let is_unlabelled = |folder| PartName::parse(folder).is_some_and(|name| name.part == Part::Unlabelled);
    let beside = index.entries().take_while(|entry| entry.class_name.is_empty());
    let n_beside = beside
        .filter(|entry| !entry.below.iter().next().is_some_and(is_unlabelled))
        .count() as u64;
    (2 * n_beside >= index.n_samples())
        .then(|| format!("{n_beside} of {} images lie beside them", index.n_samples()))
}

fn is_number(text: &str) -> bool {
    text.bytes().all(|byte| byte.is_ascii_digit())
}

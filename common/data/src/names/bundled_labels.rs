//! Labels that data sets bring along: WebDataset's `KEY.cls`, and the tables of ImageNet and Tiny-ImageNet.
//!
//! Other tables are not read, because their columns would have to be guessed; `m2t data arrange` applies them.

mod mat;

use std::collections::{BTreeSet, HashMap};
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::counted;
use m2t_common::note::Note;
use m2t_labels::{LabelFile, TableOptions, parse};
use m2t_system::parallel;

use super::layout::Selection;
use super::tree::{CLASS_NAMES, DEVKIT, Entry, GROUND_TRUTH, KAGGLE_TABLE, Kind, META, TINY_TABLE, Tree};
use crate::base::FileKind;
use crate::base::error::IndexError;
use crate::base::limits::MAX_TABLE;
use crate::storage::archive::convert::unpack_small_tar;
use crate::storage::archive::members::class_name;
use mat::Field;

/// The beginning of each note that says which labels gave the classes. Cached indices know it only by these notes.
pub(crate) const LABELS_NOTE: &str = "the classes ";

/// Bytes of a `.cls` file; a larger one holds something else.
const MAX_LABEL: u64 = 64;
/// Tables are looked for in so many folders from the images' upwards. Kaggle has its table in the fifth.
const SEARCHED_LEVELS: usize = 5;
const LEVELS_OF_NAMES: usize = 2;
/// The last word of a title above the names of classes.
const TITLES: [&str; 10] = [
    "label",
    "name",
    "names",
    "class",
    "classes",
    "classname",
    "classnames",
    "labels",
    "category",
    "categories",
];
const IMAGENET_PREFIX: &str = "ILSVRC2012_val_";
const TINY_PREFIX: &str = "val_";

/// The class of each image, by its name without the extension.
struct Table {
    path: PathBuf,
    classes: HashMap<String, String>,
}

/// Gives the selected images the classes that their labels name.
pub(crate) fn apply(tree: &mut Tree, selection: &Selection) -> Result<(), IndexError> {
    let is_selected =
        |i: &usize| tree.entries[*i].kind == Kind::Image && selection.contains(&tree.entries[*i].path);
    let images = (0..tree.entries.len()).filter(is_selected).collect_vec();
    let classes = images
        .iter()
        .filter_map(|i| selection.classify(&tree.entries[*i].path));
    let is_flat = classes.map(|(class, _)| class).all_equal();

    let labels = labels_beside(tree, &images)?;
    if !labels.is_empty() && (is_flat || 2 * labels.len() >= images.len()) {
        let n_labelled = counted(labels.len() as u64, "image");
        tree.notes.push(Note::Info(format!(
            "{LABELS_NOTE}of {n_labelled} are the numbers in their .cls files"
        )));
        tree.legend = class_names(tree, &labels)?;
        for (image, class) in labels {
            tree.entries[image].kind = tree.labelled(&class.to_string());
        }
    } else if is_flat && let Some(table) = find_table(tree, &images)? {
        tree.notes.push(Note::Info(format!(
            "{LABELS_NOTE}are those in {}",
            table.path.display()
        )));
        for image in images {
            if let Some(class) = table.classes.get(stem(&tree.entries[image].path)) {
                tree.entries[image].kind = tree.labelled(class);
            }
        }
    }
    Ok(())
}

/// Returns the images that have a `.cls` file with a number, and that number. -1 means no class.
fn labels_beside(tree: &Tree, images: &[usize]) -> Result<Vec<(usize, u64)>, IndexError> {
    let labels = tree.entries.iter().filter(|entry| entry.kind == Kind::Label);
    let labels: HashMap<_, &Entry> = labels
        .map(|entry| ((entry.place.holder, entry.path.as_os_str()), entry))
        .collect();
    if labels.is_empty() {
        return Ok(Vec::new());
    }

    let read = parallel::io(images.iter(), |number| {
        let image = &tree.entries[*number];
        // WebDataset's key ends at the first dot; the keys of other writers contain dots.
        let short_key = image.folder().join(image.path.file_prefix().unwrap_or_default());
        let paths = [image.path.with_extension("cls"), short_key.with_extension("cls")];
        let Some(label) = paths
            .iter()
            .find_map(|path| labels.get(&(image.place.holder, path.as_os_str())))
        else {
            return Ok(None);
        };

        let text = match tree.read_small(label, MAX_LABEL) {
            Err(IndexError::Labels { .. }) => return Ok(None),
            text => text?,
        };
        let class = String::from_utf8_lossy(&text).trim().parse().ok();
        Ok::<_, IndexError>(class.map(|class| (*number, class)))
    })?;
    Ok(read.into_iter().flatten().collect())
}

/// Returns the name of each of the numbers in `labels`; none without a file of names beside the shards or above their folder.
fn class_names(tree: &mut Tree, labels: &[(usize, u64)]) -> Result<Vec<String>, IndexError> {
    let Some(entry) = find_file(tree, labels[0].0, &[CLASS_NAMES.into()], LEVELS_OF_NAMES)? else {
        return Ok(Vec::new());
    };

    let path = tree.describe(&entry);
    let bytes = tree.read_small(&entry, MAX_TABLE)?;
    let names = m2t_labels::lines(&path.display().to_string(), &bytes).map_err(IndexError::Table)?;
    if let Some((_, label)) = labels.iter().find(|(_, label)| *label >= names.len() as u64) {
        let problem = format!("they have no name for the label {label}");
        return Err(IndexError::Labels { path, problem });
    }

    let used = labels.iter().map(|(_, label)| *label).minmax().into_option();
    if let Some((0, last)) = used
        && last + 1 < names.len() as u64
        && is_title(&names[0])
        && tree.known.is_none()
    {
        return Err(IndexError::Table(format!(
            "{} begins with the title {:?}, which would shift every class; remove that line",
            path.display(),
            names[0]
        )));
    }
    Ok(names)
}

fn is_title(line: &str) -> bool {
    let words = line.split(|letter: char| !letter.is_alphabetic());
    let last = words.rev().find(|word| !word.is_empty()).unwrap_or_default();
    line.starts_with('#')
        || line.ends_with(':')
        || TITLES.iter().any(|title| last.eq_ignore_ascii_case(title))
}

fn find_table(tree: &mut Tree, images: &[usize]) -> Result<Option<Table>, IndexError> {
    let are_called = |prefix| {
        !images.is_empty()
            && images
                .iter()
                .all(|i| stem(&tree.entries[*i].path).starts_with(prefix))
    };
    if are_called(TINY_PREFIX) {
        let table = find_file(tree, images[0], &[TINY_TABLE.into()], SEARCHED_LEVELS)?;
        return table.map(|entry| read_table(tree, &entry, images)).transpose();
    }
    if !are_called(IMAGENET_PREFIX) {
        return Ok(None);
    }

    let mut find = |names: &[PathBuf]| find_file(tree, images[0], names, SEARCHED_LEVELS);
    let archive = find(&["tar.gz", "tar", "tgz"].map(|ending| Path::new(DEVKIT).with_extension(ending)))?;
    let files = find(&unpacked_paths(GROUND_TRUTH))?.zip(find(&unpacked_paths(META))?);
    let kaggle = find(&[KAGGLE_TABLE.into()])?;

    let read = |entry| tree.read_small(entry, MAX_TABLE);
    // The arms are in the order of preference.
    let (entry, classes) = match (&files, &archive, &kaggle) {
        (Some((truth, meta)), _, _) => (truth, devkit_classes(&read(truth)?, &read(meta)?)),
        (_, Some(archive), _) => (archive, classes_in_archive(&read(archive)?)),
        (_, _, Some(kaggle)) => return read_table(tree, kaggle, images).map(Some),
        _ => {
            let advice = format!("for their classes, put {DEVKIT}.tar.gz or {KAGGLE_TABLE} beside them");
            tree.notes.push(Note::Warning(format!(
                "these are ImageNet's validation images; {advice}"
            )));
            return Ok(None);
        }
    };

    let path = tree.describe(entry);
    let classes = match classes {
        Ok(classes) => classes,
        Err(problem) => return Err(IndexError::Labels { path, problem }),
    };
    let names = (1..).map(|number| format!("{IMAGENET_PREFIX}{number:08}"));
    let classes = names.zip(classes).collect();
    Ok(Some(Table { path, classes }))
}

/// Returns where a file of the development kit may lie after unpacking.
fn unpacked_paths(name: &str) -> [PathBuf; 3] {
    [
        Path::new(DEVKIT).join("data").join(name),
        Path::new("data").join(name),
        name.into(),
    ]
}

/// Finds the file with one of `names` that is nearest to an image: in the listing, or else in `n_levels` folders on the disk.
fn find_file(
    tree: &mut Tree,
    image: usize,
    names: &[PathBuf],
    n_levels: usize,
) -> Result<Option<Entry>, IndexError> {
    let folder = tree.entries[image].folder();
    let tables = tree.entries.iter().filter(|entry| entry.kind == Kind::Table);
    let listed = tables.filter(|entry| names.iter().any(|name| entry.path.ends_with(name)));
    let n_shared = |entry: &&Entry| entry.path.iter().zip(folder).take_while(|(a, b)| a == b).count();
    if let Some(entry) = listed.max_by_key(n_shared).cloned() {
        tree.stamp(&entry.path);
        return Ok(Some(entry));
    }

    let folders = folders_upwards(tree, n_levels);
    let paths = folders
        .iter()
        .flat_map(|folder| names.iter().map(move |name| folder.join(name)));
    let mut searched = BTreeSet::new();
    for path in paths {
        if tree.volume.kind_nearby(&tree.folder.join(&path))? == Some(FileKind::File) {
            tree.stamp(&path);
            return Ok(Some(Entry::on_disk(path, Kind::Table)));
        }
        searched.insert(path);
    }

    // A cached index holds as long as none of them appears.
    searched.iter().for_each(|path| tree.stamp(path));
    Ok(None)
}

/// Returns the tree's folder and those above it, as paths that may be joined to it.
fn folders_upwards(tree: &Tree, n_levels: usize) -> Vec<PathBuf> {
    if tree.volume.remote(&tree.folder).is_some() {
        return (0..n_levels).map(|level| "../".repeat(level).into()).collect();
    }

    let top = std::path::absolute(tree.folder.join(".")).ok();
    let folders = top.iter().flat_map(|top| top.ancestors());
    folders.take(n_levels).map(Path::to_owned).collect()
}

/// Reads a table as `m2t data arrange` does.
fn read_table(tree: &Tree, entry: &Entry, images: &[usize]) -> Result<Table, IndexError> {
    let path = tree.describe(entry);
    let file = LabelFile {
        name: &entry.name().to_string_lossy(),
        bytes: &tree.read_small(entry, MAX_TABLE)?,
        options: &TableOptions::default(),
    };
    let name = |image: &usize| tree.entries[*image].name().to_string_lossy().into_owned();
    let names = images.iter().map(name).collect_vec();

    match parse(file, "", &names.iter().collect()) {
        Ok(labels) => {
            let by_stem = |(image, class): (String, String)| (stem(image.as_ref()).to_owned(), class);
            let classes = labels.classes.into_iter().map(by_stem).collect();
            Ok(Table { path, classes })
        }
        Err(problem) => Err(IndexError::Labels { path, problem }),
    }
}

fn stem(path: &Path) -> &str {
    path.file_stem()
        .and_then(|stem| stem.to_str())
        .unwrap_or_default()
}

// The labels of ImageNet's validation images, from its development kit.
//
// Line N of the ground truth has the number of the class of image N. `meta.mat` gives each number its `WordNet` id,
// which is the name of the class among the training images. The numbers are not in the order of those names.

/// Returns the class of each image, in the order of their numbers. The error is a clause.
pub(crate) fn devkit_classes(ground_truth: &[u8], meta: &[u8]) -> Result<Vec<String>, String> {
    let synsets = mat::records(meta, "synsets", ["ILSVRC2012_ID", "WNID"]);
    let mut names = HashMap::new();
    for record in synsets.map_err(|problem| format!("{META} {problem}"))? {
        let [Field::Number(number), Field::Text(name)] = record else {
            return Err(format!("{META} has a class without a number or a name"));
        };
        names.insert(number, class_name(&name));
    }

    let class = |(line, text): (u64, &str)| {
        let name = text.trim().parse().ok().and_then(|number| names.get(&number));
        name.cloned()
            .ok_or_else(|| format!("line {line} of {GROUND_TRUTH} is no number of a class in {META}"))
    };
    let text = String::from_utf8_lossy(ground_truth);
    (1..).zip(text.trim_end().lines()).map(class).collect()
}

/// Like [`devkit_classes`], for the kit as it is downloaded.
fn classes_in_archive(archive: &[u8]) -> Result<Vec<String>, String> {
    let files = unpack_small_tar(archive)?;
    let file = |name: &str| {
        let found = files.iter().find(|(path, _)| path.ends_with(name));
        found
            .map(|(_, content)| content)
            .ok_or_else(|| format!("it holds no {name}"))
    };
    devkit_classes(file(GROUND_TRUTH)?, file(META)?)
}

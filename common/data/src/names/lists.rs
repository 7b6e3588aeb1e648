//! Images on a disk that are named one by one: on a command line, or in a list.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_labels as labels;
use m2t_labels::class_list::is_wordnet_id;
use m2t_labels::part_name::{Part, PartName, held_out_among};
use m2t_pictures::formats::is_image;

use crate::base::error::IndexError;
use crate::base::limits::{MAX_LINE, read_table};
use crate::storage::archive::members::class_name;

/// Endings of a file that has the path of an image on each line, and perhaps its class.
const LISTS: [&str; 3] = ["txt", "lst", "list"];
/// What may stand between the path of an image and its class.
pub(crate) const SEPARATORS: [char; 4] = ['\t', ' ', ',', ';'];

/// Bytes of a line that a message quotes.
const MAX_QUOTED: usize = 200;
const NO_FILE: &str = "which is no file of an image; write the path of one on each line";
const MORE_COLUMNS: &str =
    "which has more than an image and its class; leave out the other columns, or put the class in quotes";

/// The images of a list.
#[derive(Default)]
pub(crate) struct List {
    /// Each with its class, if its line has one.
    pub(crate) images: Vec<(PathBuf, Option<String>)>,
    /// The lines that name no image, each with the reason.
    pub(crate) faults: Vec<(String, &'static str)>,
    /// The first label that begins with each word that is a class on its own.
    labels_by_word: HashMap<String, String>,
}

/// A list whose lines are no files, and so select images or classes of a data set by their names.
#[derive(Debug)]
pub(crate) struct Subset {
    pub(crate) list: PathBuf,
    pub(crate) names: Vec<PathBuf>,
    pub(crate) is_of_classes: bool,
}

impl Subset {
    /// Returns `None` unless each line is only the name of an image, or each that of a class, and none is a file.
    pub(crate) fn of(list: &List, file: &Path) -> Option<Self> {
        let names = Vec::from_iter(
            list.faults
                .iter()
                .map(|(line, _)| PathBuf::from(line.replace('\\', "/"))),
        );
        let is_of_images = names.iter().all(|name| is_image(name) && name.is_relative());
        let is_class = |(line, fault): &(String, &str)| *fault == NO_FILE && may_be_class(line);
        let is_of_classes = list.faults.iter().all(is_class);
        let are_names = list.images.is_empty() && !names.is_empty() && (is_of_images || is_of_classes);
        are_names.then(|| Self {
            list: file.to_owned(),
            names,
            is_of_classes,
        })
    }

    /// Names the list's own fault if there is nothing to select from.
    pub(crate) fn without_images(&self, error: IndexError) -> IndexError {
        match error {
            IndexError::NoImage { .. } | IndexError::Ambiguous { .. } => IndexError::Table(format!(
                "the list {} names {:?}, which is no file of an image; write the path of one on each line, or give the \
                 data set with another --data",
                self.list.display(),
                self.names[0]
            )),
            other => other,
        }
    }
}

impl List {
    pub(crate) fn read(file: &Path) -> Result<Self, IndexError> {
        let bytes = read_table(file)?;
        let roots = roots_of(file);
        let mut list = Self::default();
        for line in labels::lines(&file.display().to_string(), &bytes).map_err(IndexError::Table)? {
            list.add(&line, file, &roots);
        }
        Ok(list)
    }

    /// Refuses a list that is empty, or has a line that names no image.
    pub(crate) fn check(&self, file: &Path) -> Result<(), IndexError> {
        let problem = match self.faults.first() {
            Some((line, fault)) => format!("names {:?}, {fault}", shortened(line)),
            None if self.images.is_empty() => "is empty; write the path of an image on each line".to_owned(),
            None => return Ok(()),
        };
        Err(IndexError::Table(format!(
            "the list {} {problem}",
            file.display()
        )))
    }

    /// A path may contain separators too, so the whole line is tried first.
    fn add(&mut self, line: &str, within: &Path, roots: &[PathBuf]) {
        if line.len() > MAX_LINE {
            let fault = "which is longer than the limit for a line; write the path of one image on each line";
            return self.faults.push((shortened(line), fault));
        }

        let split = line.match_indices(SEPARATORS).map(|(at, _)| line.split_at(at));
        let mut readings = std::iter::once((line, "")).chain(split);
        let found = readings.find_map(|(path, rest)| Some((images_meant(path, within, roots)?, rest)));

        let Some((files, rest)) = found else {
            return self.refuse(line, NO_FILE);
        };
        if files.len() > 1 {
            self.refuse(line, "which is both here and beside it; write whole paths");
        }
        if self.has_more_columns(&files[0], rest) {
            self.refuse(line, MORE_COLUMNS);
        }

        let label = unquoted(rest.trim_start_matches(SEPARATORS));
        let is_missing = ["", "-1"].contains(&label) || labels::means_unlabelled(label);
        let class = (!is_missing).then(|| class_name(label));
        self.images
            .extend(files.into_iter().map(|file| (file, class.clone())));
    }

    fn refuse(&mut self, line: &str, fault: &'static str) {
        self.faults.push((unquoted(line).to_owned(), fault));
    }

    /// `rest` follows the path of `image`, and begins with the separator.
    fn has_more_columns(&mut self, image: &Path, rest: &str) -> bool {
        let written = rest.trim_start_matches(SEPARATORS);
        let label = unquoted(written);
        if written.starts_with('"') && written.ends_with('"') && !label.contains('"') {
            return is_image(label.as_ref());
        }

        let is_number = |word: &&str| word.parse::<f64>().is_ok();
        let gap = &rest[..rest.len() - written.len()];
        let separates = |sign: char| sign == '\t' || (sign != ' ' && gap.contains(sign));
        // A name such as `BMW 3 Series 2012` has words between its numbers.
        let words = label.split(SEPARATORS).filter(|word| !word.is_empty());
        if words
            .tuple_windows()
            .any(|(one, next)| is_number(&one) && is_number(&next))
            || is_image(label.as_ref())
            || label.trim_end_matches(SEPARATORS).contains(separates)
        {
            return true;
        }

        // Names of classes have spaces too. A further column shows by dividing what a number or a folder calls one class.
        let Some((word, _)) = label.split_once(' ').filter(|_| gap.trim_matches(' ').is_empty()) else {
            return false;
        };
        let is_folder = image.parent().is_some_and(|folder| folder.ends_with(word));
        if !(is_number(&word) || is_wordnet_id(word) || is_folder) {
            return false;
        }
        let first = self.labels_by_word.entry(word.to_owned());
        first.or_insert_with(|| label.to_owned()) != label
    }
}

/// Whether `path` is called like a list, and is no folder.
pub(crate) fn is_list(path: &Path) -> bool {
    let is_of_list = |ending: &OsStr| LISTS.iter().any(|list| ending.eq_ignore_ascii_case(list));
    path.extension().is_some_and(is_of_list) && !path.is_dir()
}

/// Whether `path` is a list whose name is that of a held-out split, such as `val.txt`.
pub(crate) fn is_held_out(path: &Path) -> bool {
    is_list(path) && matches!(part_of(path), Some(Part::HeldOut(_)))
}

/// Whether `path` is a list that names classes instead of images.
pub(crate) fn is_of_classes(path: &Path) -> bool {
    let bytes = is_list(path).then(|| read_table(path).ok()).flatten();
    let lines = bytes.and_then(|bytes| labels::lines("", &bytes).ok());
    lines.is_some_and(|lines| !lines.is_empty() && lines.iter().all(|line| may_be_class(line)))
}

fn may_be_class(line: &str) -> bool {
    let mut words = line.split(SEPARATORS);
    !line.contains(['/', '\\']) && !words.any(|word| is_image(unquoted(word).as_ref()))
}

/// Returns the split that the name of a list states.
pub(crate) fn part_of(list: &Path) -> Option<Part> {
    Some(PartName::parse(list.file_stem()?)?.part)
}

/// Returns the list with the held-out images that belong to `list`, such as `val.txt` beside `train.txt`.
pub(crate) fn held_out_beside(list: &Path) -> Option<PathBuf> {
    let own = list
        .file_stem()
        .filter(|_| part_of(list) == Some(Part::Training))?;
    let beside =
        m2t_system::paths_in(m2t_system::folder_of(list)).filter(|path| path.extension() == list.extension());
    let names = beside.filter_map(|path| Some(path.file_stem()?.to_owned()));
    let mut name = held_out_among(names, own)?;
    name.push(".");
    name.push(list.extension()?);
    Some(list.with_file_name(name))
}

/// Returns `None` unless `path` is called like an image or a list, and is no folder.
pub(crate) fn files_of(path: &Path) -> Result<Option<Vec<PathBuf>>, IndexError> {
    if !is_list(path) {
        let is_file = is_image(path) && !path.is_dir();
        return Ok(is_file.then(|| vec![path.to_owned()]));
    }

    let list = List::read(path)?;
    list.check(path)?;
    Ok(Some(list.images.into_iter().map(|(file, _)| file).collect()))
}

/// Returns one path for all ways to reach the folder of `place`. Members of archives and buckets keep their spelling.
pub(crate) fn identity(place: &Path) -> PathBuf {
    let folder = m2t_system::folder_of(place);
    let resolved = folder.canonicalize().or_else(|_| std::path::absolute(folder));
    resolved
        .unwrap_or_default()
        .join(place.file_name().unwrap_or_default())
}

/// Returns an absolute path. Links stay unresolved where that is possible, because their names may be the classes.
pub(crate) fn whole(file: &Path) -> PathBuf {
    let absolute = std::path::absolute(file).ok();
    let plain = absolute.filter(|path| path.iter().all(|name| name != ".."));
    plain.unwrap_or_else(|| identity(file))
}

/// Returns the files that `written` may mean in the list or table `within`: from the current folder, or from its own.
pub(crate) fn files_meant(written: &str, within: &Path) -> Vec<PathBuf> {
    let beside = within.parent().unwrap_or(Path::new("")).join(written);
    let mut files = Vec::from_iter([Path::new(written), &beside].into_iter().filter_map(as_stored));
    files.retain(|file| file.is_file());
    files.dedup_by_key(|file| identity(file));
    files
}

/// Returns the path as the disk spells its accents, if it exists.
fn as_stored(path: &Path) -> Option<PathBuf> {
    if path.exists() {
        return Some(path.to_owned());
    }
    if path.as_os_str().is_ascii() {
        return None;
    }

    let mut stored = PathBuf::new();
    for name in path {
        let others = labels::spellings(&name.to_string_lossy()).map(|name| stored.join(name));
        stored = std::iter::once(stored.join(name))
            .chain(others)
            .find(|path| path.exists())?;
    }
    Some(stored)
}

/// Returns further folders at which the paths of `list` may start, the most likely first. Caffe's `train.txt` has them
/// below `train`, and OpenMMLab keeps that list in `meta`, beside `train`.
fn roots_of(list: &Path) -> Vec<PathBuf> {
    let list = whole(list);
    let folders = Vec::from_iter(list.ancestors().skip(1).take(2));

    let mut roots = Vec::new();
    if let Some(part) = part_of(&list) {
        for folder in &folders {
            let mut splits = Vec::from_iter(m2t_system::paths_in(folder));
            splits.retain(|split| part_of(split) == Some(part) && split.is_dir());
            // Of `train2014` and `train2017`, only the list's own name can choose.
            if splits.len() > 1 {
                splits.retain(|split| split.file_name() == list.file_stem());
            }
            roots.extend(splits);
        }
    }

    roots.extend(folders.get(1).map(PathBuf::from));
    roots
}

/// Returns `None` unless `written` names at least one image. The `roots` count only if [`files_meant`] finds none.
fn images_meant(written: &str, within: &Path, roots: &[PathBuf]) -> Option<Vec<PathBuf>> {
    let plain = unquoted(written).replace('\\', "/");
    if !is_image(plain.as_ref()) {
        return None;
    }

    let mut meant = files_meant(written, within);
    if meant.is_empty() {
        meant = files_meant(&plain, within);
    }
    if meant.is_empty() {
        let mut below_roots = roots.iter().filter_map(|root| as_stored(&root.join(&plain)));
        meant.extend(below_roots.find(|file| file.is_file()));
    }
    Some(meant).filter(|meant| !meant.is_empty())
}

fn shortened(line: &str) -> String {
    let (start, rest) = line.split_at(line.floor_char_boundary(MAX_QUOTED));
    format!("{start}{}", if rest.is_empty() { "" } else { "…" })
}

fn unquoted(text: &str) -> &str {
    text.trim().trim_matches('"')
}

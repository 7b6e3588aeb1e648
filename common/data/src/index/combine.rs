//! The rule by which the paths of `--data` and `--val` combine. `docs/data.md` states it for users.
//!
//! 1. Without `--val`, a list such as `val.txt` is held out, and its images do not train. With `--val`, it is a path like any other.
//! 2. Each path adds its images, and a file counts once.
//! 3. A list whose images all lie in other paths, or in a longer list, selects them: the rest of those paths is left out. The images
//!    keep their classes, unless the list states others.
//! 4. Lists of names, and then lists of classes, select among all that remains ([`super::subset`]).
//!
//! The paths of a test set combine by the last three steps. [`super::matching`] then gives it the classes of the training images.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::Itertools;
use m2t_common::counted;
use m2t_common::note::Note;
use m2t_common::recipe::sampler::Sample;

use super::{Index, merge};
use crate::base::error::IndexError;
use crate::names::lists;

/// Equal for all ways to reach a file through folders and links to folders.
type FileId = u128;

#[derive(Clone, Copy, Default)]
pub(super) struct Rule<'a> {
    /// The paths of `--val`.
    pub(super) val: &'a [PathBuf],
    /// Whether a list such as `val.txt` counts like the other paths, even without `--val`.
    pub(super) takes_all_lists: bool,
    /// Whether paths only add images, whatever `--val` is. A stored run may have begun so.
    pub(super) only_adds: bool,
}

impl Rule<'_> {
    /// Removes the held-out lists from `paths`, unless nothing else is there to train on. Returns them in the order in which a run
    /// prefers them.
    pub(super) fn take_held_out_lists(self, paths: &mut Vec<PathBuf>) -> Vec<PathBuf> {
        let is_held_out = |path: &PathBuf| self.holds_out(path) && !lists::is_of_classes(path);
        let adds_images = |path: &PathBuf| !self.holds_out(path) && !lists::is_of_classes(path);
        if !paths.iter().any(|path| self.holds_out(path)) || !paths.iter().any(adds_images) {
            return Vec::new();
        }

        let mut held_out = Vec::from_iter(paths.extract_if(.., |path| is_held_out(path)));
        held_out.sort_by_key(|list| lists::part_of(list));
        held_out
    }

    /// Returns the images of all `parts`, each of which is that of one path.
    pub(super) fn combine(self, parts: &[Index]) -> Index {
        if let [only] = parts {
            return only.clone();
        }

        let files = parts.iter().map(|part| self.files_of(part)).collect_vec();
        if !self.only_adds {
            let narrowed = narrowed(parts, &files);
            if narrowed.contains(&true) {
                return select(parts, &files, &narrowed);
            }
        }

        let mut seen = HashSet::new();
        merge::all(parts, |part, sample| seen.insert(files[part][sample.0 as usize]))
    }

    /// Returns `train` without the images of a `held_out` list.
    pub(super) fn leave_out(self, train: Index, held_out: &Index) -> Result<Index, IndexError> {
        let tested = HashSet::<FileId>::from_iter(self.files_of(held_out));
        let files = self.files_of(&train);
        let others = files.iter().positions(|file| !tested.contains(file));
        let others = others.map(|place| Sample(place as u64)).collect_vec();
        if others.len() == files.len() {
            return Ok(train);
        }

        let list = held_out.roots();
        let list = list.display();
        if others.is_empty() {
            return Err(IndexError::Table(format!(
                "{list} holds out all images, so none is left to train on; name other training images"
            )));
        }
        let images = counted((files.len() - others.len()) as u64, "image");
        let note = Note::Info(format!("leaving out {images} that {list} holds out"));
        Ok(train.only_with_all_labels(&others, note))
    }

    fn holds_out(self, list: &Path) -> bool {
        if self.takes_all_lists || !lists::is_held_out(list) || !list.is_file() {
            return false;
        }

        // `run.evaluate_on` may be relative to the list's folder.
        let is_named = |val: &PathBuf| {
            lists::identity(val) == lists::identity(list) || (!val.exists() && list.ends_with(val))
        };
        self.only_adds || self.val.is_empty() || self.val.iter().any(is_named)
    }

    /// Returns the file of each sample. The disk is asked once per folder.
    fn files_of(self, index: &Index) -> Vec<FileId> {
        let location = &index.about.locations[0];
        let top = location.volume.canonical(&location.folder).unwrap_or_default();
        let resolve = |folder: &Path| {
            let whole = top.join(folder.strip_prefix(&location.folder).unwrap_or(folder));
            let resolved = (!self.only_adds).then(|| whole.canonicalize().ok()).flatten();
            // Joining nothing gives each folder one final slash.
            resolved.unwrap_or(whole).join("").into_os_string()
        };

        let mut folders = HashMap::<OsString, OsString>::new();
        let mut files = Vec::with_capacity(index.n_samples() as usize);
        for sample in (0..index.n_samples()).map(Sample) {
            let path = index.locate(sample);
            let folder = path.parent().unwrap_or("".as_ref());
            let resolved = folders.entry(folder.into()).or_insert_with(|| resolve(folder));
            let name = path.file_name().unwrap_or_default();
            let hash = blake3::hash(&[resolved.as_bytes(), name.as_bytes()].concat());
            files.push(FileId::from_le_bytes(std::array::from_fn(|i| hash.as_bytes()[i])));
        }
        files
    }
}

/// Returns for each part whether a list selects from it.
fn narrowed(parts: &[Index], files: &[Vec<FileId>]) -> Vec<bool> {
    let (lists, folders): (Vec<usize>, Vec<usize>) =
        (0..parts.len()).partition(|part| is_list(&parts[*part]));
    let as_set = |list: &usize| HashSet::<&FileId>::from_iter(&files[*list]);
    let listed = lists.iter().map(as_set).collect_vec();

    let mut narrowed = vec![false; parts.len()];
    for own in &listed {
        for (list, other) in lists.iter().zip(&listed) {
            narrowed[*list] |= own.len() < other.len() && own.is_subset(other);
        }

        let mut outside = own.clone();
        for file in folders.iter().flat_map(|folder| &files[*folder]) {
            outside.remove(file);
        }
        if outside.is_empty() {
            for folder in &folders {
                narrowed[*folder] |= files[*folder].iter().any(|file| own.contains(file));
            }
        }
    }
    narrowed
}

/// Returns the images of the parts that are not `narrowed`, each with the class from the part that knows it best.
fn select(parts: &[Index], files: &[Vec<FileId>], narrowed: &[bool]) -> Index {
    let kept = narrowed.iter().positions(|is_narrowed| !is_narrowed);
    let mut wanted = HashSet::<&FileId>::from_iter(kept.flat_map(|part| &files[part]));
    let others = narrowed.iter().positions(|is_narrowed| *is_narrowed);
    let note = Note::Info(format!(
        "a list selects from {}, which leaves {}",
        others
            .map(|part| parts[part].roots().display().to_string())
            .join(" and "),
        counted(wanted.len() as u64, "image")
    ));

    // A list without classes has only the folders below the common folder of its images.
    let precedence = |part: &usize| match &parts[*part] {
        list if !list.about.locations[0].labels.is_empty() => (0, list.n_samples()),
        list if is_list(list) => (2, u64::MAX - list.n_samples()),
        _ => (1, 0),
    };
    let mut selected = Vec::new();
    for part in (0..parts.len()).sorted_by_key(precedence) {
        let mut samples = Vec::new();
        for (sample, file) in (0..).map(Sample).zip(&files[part]) {
            if wanted.remove(file) {
                samples.push(sample);
            }
        }

        if samples.len() == files[part].len() {
            selected.push(parts[part].clone());
        } else if !samples.is_empty() {
            selected.push(parts[part].only_with_all_labels(&samples, note.clone()));
        }
    }
    let mut index = match &selected[..] {
        [only] => only.clone(),
        several => merge::all(several, |_, _| true),
    };

    // A run's inventory and the search for held-out images need all paths, in their order.
    let mut about = merge::about_all(parts);
    about.root = index.root().to_owned();
    about.notes.push(note);
    for (location, is_narrowed) in about.locations.iter_mut().zip(narrowed) {
        location.is_narrowed = *is_narrowed;
    }
    index.about = Arc::new(about);
    index
}

fn is_list(part: &Index) -> bool {
    part.about.locations[0].list.is_some()
}

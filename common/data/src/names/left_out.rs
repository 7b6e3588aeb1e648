//! What a data folder holds besides its samples, and how to tell people about it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::{Path, PathBuf};

use m2t_common::counted;
use m2t_common::note::Note;
use m2t_pictures::formats::{ForeignFormat, NameKind, name_kind};

use super::archive_name::{ArchiveName, MAX_PREVIEWS};
use super::layout::{Purpose, Selection};
use super::tree::{Kind, Tree};
use crate::storage::place::Framing;

/// Files with which data sets such as CUB and Food-101 mark their held-out images.
const LISTS_OF_PARTS: [&str; 4] = [
    "test.txt",
    "val.txt",
    "train_test_split.txt",
    "list_eval_partition.txt",
];

/// So many broken links are an accident in a data set of any size.
const STRAY_LINKS: usize = 2;

/// Words in the names of links that tools and people leave beside their data.
const WORKING_WORDS: [&str; 20] = [
    "best",
    "cache",
    "checkpoint",
    "checkpoints",
    "ckpt",
    "current",
    "env",
    "last",
    "latest",
    "log",
    "logs",
    "mlruns",
    "output",
    "outputs",
    "results",
    "runs",
    "tensorboard",
    "tmp",
    "venv",
    "wandb",
];

/// Kinds of entries that a note names; it only counts the others.
const MAX_KINDS: usize = 8;

/// Entries that are not samples. The paths are relative to the data folder.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LeftOut {
    /// Hidden folders, and those that operating systems create.
    pub folders: BTreeSet<PathBuf>,
    /// Files that are not images of a known format.
    pub files: BTreeSet<PathBuf>,
    /// Symbolic links without a target, and those that lead in a circle.
    pub links: BTreeSet<PathBuf>,
    /// Packs among other data.
    pub packs: BTreeSet<PathBuf>,
    /// A file that may name held-out images among the samples.
    list_of_parts: Option<PathBuf>,
}

impl LeftOut {
    pub(crate) fn of(tree: &Tree, selection: &Selection) -> Self {
        let mut left_out = Self::default();
        for entry in &tree.entries {
            let is_selected = || selection.contains(&entry.path);
            let paths = match entry.kind {
                Kind::SkippedFolder if is_selected() => &mut left_out.folders,
                Kind::BrokenLink if is_selected() => &mut left_out.links,
                Kind::Pack if is_selected() => &mut left_out.packs,
                Kind::Label | Kind::Table if tree.classes.is_empty() && is_selected() => &mut left_out.files,
                // The layout does not see foreign images, so it may have selected the wrong folder.
                Kind::Other if is_selected() || foreign(&entry.path).is_some() => &mut left_out.files,
                _ => continue,
            };
            let path = entry.path.strip_prefix(&selection.folder).unwrap_or(&entry.path);
            paths.insert(path.to_owned());
        }

        let is_list = |path: &&PathBuf| LISTS_OF_PARTS.iter().any(|name| path.ends_with(name));
        if selection.held_out.is_none() && selection.purpose != Purpose::All {
            left_out.list_of_parts = left_out.files.iter().find(is_list).cloned();
        }
        left_out
    }

    pub(crate) fn append(&mut self, more: Self) {
        self.folders.extend(more.folders);
        self.files.extend(more.files);
        self.links.extend(more.links);
        self.packs.extend(more.packs);
    }

    /// Returns a broken link in `root` if a real part of the data is gone: an archive that would be read, several classes, or more
    /// than 1 % beside the images of `tree`.
    pub(crate) fn lost_link(&self, root: &Path, tree: &Tree) -> Option<&PathBuf> {
        let n_images = tree.entries.len();
        let mut loose = tree
            .entries
            .iter()
            .filter(|image| image.place.framing == Framing::File);
        let reads_archives = loose.nth(MAX_PREVIEWS).is_none();

        let is_archive =
            |link: &&PathBuf| reads_archives && link.file_name().and_then(ArchiveName::parse).is_some();
        let is_class = |link: &&PathBuf| may_be_class(root, link);
        let is_image = |link: &&PathBuf| name_kind(link) == NameKind::Image;

        let links = || self.links.iter();
        links()
            .find(is_archive)
            .or_else(|| links().filter(is_class).nth(STRAY_LINKS))
            .or_else(|| links().filter(is_image).nth(STRAY_LINKS.max(n_images / 100)))
    }

    /// Describes each kind of entry in a sentence, with numbers and names.
    pub(crate) fn notes(&self) -> Vec<Note> {
        let mut notes = Vec::new();
        if let Some(names) = tally(self.folders.iter().filter_map(|path| path.file_name())) {
            notes.push(Note::Info(format!(
                "ignoring hidden folders and those of operating systems: {names}"
            )));
        }

        let extension = |path: &PathBuf| path.extension().unwrap_or_default().to_ascii_lowercase();
        if let Some(kinds) = tally(self.files.iter().map(extension)) {
            notes.push(Note::Info(format!(
                "ignoring files that are not read as images, by extension: {kinds}"
            )));
        }

        let mut formats: BTreeMap<ForeignFormat, u64> = BTreeMap::new();
        for format in self.files.iter().filter_map(|path| foreign(path)) {
            *formats.entry(format).or_default() += 1;
        }
        for (format, n) in formats {
            notes.push(Note::Warning(format!(
                "leaving out {}: {format}",
                counted(n, "image")
            )));
        }

        if let Some(first) = self.links.first() {
            let links = counted(self.links.len() as u64, "symbolic link");
            let advice = "m2t data check lists them all";
            notes.push(Note::Warning(format!(
                "skipping {links} without a target, such as {}; {advice}",
                first.display()
            )));
        }

        if let Some(first) = self.packs.first() {
            let packs = counted(self.packs.len() as u64, "pack");
            let advice = "to use one, name it with another --data";
            notes.push(Note::Warning(format!(
                "leaving out {packs}, such as {}; {advice}",
                first.display()
            )));
        }

        if let Some(list) = &self.list_of_parts {
            let advice = "to keep them out of training, move them to a folder val";
            // Pascal VOC's lists split the annotations.
            let fate = match list.iter().any(|name| name == "ImageSets") {
                true => "pretraining uses them",
                false => "is not read",
            };
            notes.push(Note::Warning(format!(
                "{} may name held-out images, but {fate}; {advice}",
                list.display()
            )));
        }

        notes
    }
}

/// A link to a file, one that leads in a circle, and one such as `wandb-latest` stand for no class.
fn may_be_class(root: &Path, link: &Path) -> bool {
    let name = link.to_string_lossy().to_lowercase();
    let mut words = name.split(|letter: char| !letter.is_alphabetic());
    let path = root.join(link);
    let is_of_file = |path: &Path| path.extension().is_some();

    link.iter().count() == 1
        && !is_of_file(link)
        && !words.any(|word| WORKING_WORDS.contains(&word))
        && !path.read_link().is_ok_and(|target| is_of_file(&target))
        && !path.exists()
}

fn foreign(path: &Path) -> Option<ForeignFormat> {
    match name_kind(path) {
        NameKind::Foreign(format) => Some(format),
        NameKind::Image | NameKind::Other => None,
    }
}

/// Counts equal names, the most frequent first: "tif (3), txt (1)".
fn tally(names: impl Iterator<Item = impl AsRef<OsStr>>) -> Option<String> {
    let mut counts: BTreeMap<String, usize> = BTreeMap::new();
    for name in names {
        let name = name.as_ref().to_string_lossy();
        let name = if name.is_empty() { "none".into() } else { name };
        *counts.entry(name.into_owned()).or_default() += 1;
    }

    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by_key(|(_, n)| std::cmp::Reverse(*n));
    if counts.len() > MAX_KINDS {
        let rest = counts.drain(MAX_KINDS..).map(|(_, n)| n).sum();
        counts.push(("others".to_owned(), rest));
    }

    let each = counts.iter().map(|(name, n)| format!("{name} ({n})"));
    each.reduce(|list, next| format!("{list}, {next}"))
}

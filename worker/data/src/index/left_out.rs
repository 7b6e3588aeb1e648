//! What a data folder holds besides its samples, and how to tell people about it.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::path::PathBuf;

use m2t_common::counted;

/// Folders that operating systems and network storage create.
const OF_SYSTEMS: [&str; 13] = [
    "@eaDir",
    "@Recently-Snapshot",
    "@Recycle",
    "@tmp",
    "#recycle",
    "#snapshot",
    "$RECYCLE.BIN",
    "__MACOSX",
    "FOUND.000",
    "lost+found",
    "Network Trash Folder",
    "System Volume Information",
    "Temporary Items",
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
    /// Images beside the class folders.
    pub beside: BTreeSet<PathBuf>,
    /// Symbolic links without a target, and those that lead in a circle.
    pub links: BTreeSet<PathBuf>,
}

pub(super) fn is_of_system(name: &OsStr) -> bool {
    OF_SYSTEMS.iter().any(|known| name.eq_ignore_ascii_case(known))
}

impl LeftOut {
    pub(super) fn append(&mut self, more: Self) {
        self.folders.extend(more.folders);
        self.files.extend(more.files);
        self.beside.extend(more.beside);
        self.links.extend(more.links);
    }

    /// Describes each kind of entry in a sentence, with numbers and names.
    pub(super) fn notes(&self) -> Vec<String> {
        let extension = |path: &PathBuf| path.extension().unwrap_or_default().to_ascii_lowercase();
        let folders = tally(self.folders.iter().filter_map(|path| path.file_name()))
            .map(|names| format!("ignoring hidden folders and those of operating systems: {names}"));
        let files = tally(self.files.iter().map(extension)).map(|kinds| {
            format!("ignoring files that are not JPEG, PNG, WebP or BMP, by extension: {kinds}")
        });
        let beside = self.beside.first().map(|first| {
            let (images, first) = (counted(self.beside.len() as u64, "image"), first.display());
            let advice = "move them into a class folder to use them";
            format!("ignoring {images} beside the class folders, such as {first}; {advice}")
        });
        let links = self.links.first().map(|first| {
            let (links, first) = (counted(self.links.len() as u64, "symbolic link"), first.display());
            format!("skipping {links} without a target, such as {first}; m2t data check lists them all")
        });
        [folders, files, beside, links].into_iter().flatten().collect()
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

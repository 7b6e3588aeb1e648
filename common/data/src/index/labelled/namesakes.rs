//! Checks that a table labels the command's images, and not other images with the same names.
//!
//! `train/` and `test/` often both start at `1.jpg`, so a table of file names matches either folder.

use std::fs;
use std::path::{Path, PathBuf};

use itertools::Itertools;
use m2t_common::recipe::sampler::Sample;
use m2t_labels as labels;

use crate::base::error::IndexError;
use crate::index::given::{GivenImages, files_meant, identity};

/// Number of labelled images that are looked for in other folders.
const N_PROBED: usize = 16;
/// Levels that are searched above the images, and below the table.
const N_LEVELS: usize = 3;
/// Bounds the entries that are read of one folder, and the folders of one level.
const MAX_ENTRIES: usize = 2000;

/// A row of the table that matches an image of the pool.
pub(super) struct Matched<'a> {
    /// The name or path in the row.
    pub(super) written: &'a str,
    pub(super) sample: Sample,
}

pub(super) fn check(table: &Path, rows: &[Matched<'_>], pool: &GivenImages) -> Result<(), IndexError> {
    let probed = rows.iter().step_by(rows.len().div_ceil(N_PROBED).max(1));
    let probed = probed
        .filter(|row| !row.is_path_of_image(table, pool))
        .collect_vec();
    let Some(first) = probed.first() else {
        return Ok(());
    };

    let place = pool.index.locate(first.sample);
    let root = pool.only.as_deref().unwrap_or(m2t_system::folder_of(&place));
    let root = root.canonicalize().unwrap_or_else(|_| root.to_owned());
    let resolved = identity(table);
    let refuse = |other: String| {
        IndexError::Table(format!(
            "{:?} in {} may mean {} or {other}; name the folder of its images with --pool",
            first.written,
            table.display(),
            place.display()
        ))
    };

    for folder in folders_near(&root, &resolved) {
        if is_named_after(&resolved, &root) && !is_named_after(&resolved, &folder) {
            continue;
        }
        // A few of the labelled images may have been deleted.
        let mut lacking = probed.iter().filter(|row| !row.has_namesake(&folder, pool));
        if lacking.nth(probed.len() / 4).is_none() {
            return Err(refuse(format!("another image in {}", folder.display())));
        }
    }

    // The other folder may be far away, or in an archive.
    match labels::other_split(table, first.written, &root) {
        Some(split) => Err(refuse(format!("an image of the split {split:?}"))),
        None => Ok(()),
    }
}

/// Whether two files differ. Uncompressed images of one resolution have one size, so the content decides.
pub(super) fn differ(one: &Path, other: &Path) -> bool {
    if identity(one) == identity(other) {
        return false;
    }
    matches!((fs::read(one), fs::read(other)), (Ok(one), Ok(other)) if one != other)
}

impl Matched<'_> {
    /// A bare file name counts only beside the table, because the current folder may be either split.
    fn is_path_of_image(&self, table: &Path, pool: &GivenImages) -> bool {
        let image = identity(&pool.index.locate(self.sample));
        if !self.written.contains('/') {
            return image.parent() == identity(table).parent();
        }
        files_meant(self.written, table)
            .iter()
            .any(|file| identity(file) == image)
    }

    /// Whether `folder` has a different image that fits the row at least as well.
    fn has_namesake(&self, folder: &Path, pool: &GivenImages) -> bool {
        let place = pool.index.locate(self.sample);
        let name = pool.name(self.sample);
        let names = [
            Some(name.as_os_str()),
            place.file_name(),
            Path::new(self.written).file_name(),
        ];

        for file in names.into_iter().flatten().unique().map(|name| folder.join(name)) {
            if !file.is_file() || self.n_shared_folders(&file) < self.n_shared_folders(&identity(&place)) {
                continue;
            }
            let mut own = Vec::new();
            if pool.index.read_file(self.sample, &mut own).is_ok()
                && fs::read(&file).is_ok_and(|other| other != own)
            {
                return true;
            }
        }
        false
    }

    fn n_shared_folders(&self, file: &Path) -> usize {
        let pairs = self.written.rsplit('/').zip(file.iter().rev()).skip(1);
        pairs.take_while(|(written, own)| own == written).count()
    }
}

/// Returns the folders outside `root` that the table may describe: those below its own, and those parallel to `root`, as
/// `train/images` is to `test/images`.
fn folders_near(root: &Path, table: &Path) -> Vec<PathBuf> {
    let mut folders = Vec::new();
    for (level, parent) in root.ancestors().tuple_windows().take(N_LEVELS) {
        if table.starts_with(level) {
            break;
        }
        let below = root.strip_prefix(level).expect("it is an ancestor");
        for sibling in subfolders(parent) {
            folders.push(sibling.iter().chain(below).collect());
            // Unpacking test.zip into a folder of its own gives test/test.
            folders.extend(sibling.file_name().map(|name| sibling.join(name)));
        }
    }

    let mut level = vec![m2t_system::folder_of(table).to_owned()];
    folders.extend(level.clone());
    // A pipe has no folder.
    for _ in (0..N_LEVELS).filter(|_| table.is_file()) {
        level.retain(|folder| !folder.starts_with(root));
        level = level
            .iter()
            .flat_map(|folder| subfolders(folder))
            .take(MAX_ENTRIES)
            .collect();
        folders.extend(level.clone());
    }

    folders.retain(|folder| !folder.starts_with(root) && folder.is_dir());
    folders.into_iter().unique().collect()
}

fn subfolders(folder: &Path) -> Vec<PathBuf> {
    let mut folders = Vec::new();
    for entry in fs::read_dir(folder)
        .into_iter()
        .flatten()
        .flatten()
        .take(MAX_ENTRIES)
    {
        let is_hidden = entry.file_name().as_encoded_bytes().starts_with(b".");
        if !is_hidden && entry.file_type().is_ok_and(|kind| !kind.is_file()) {
            folders.push(entry.path());
        }
    }
    folders.sort();
    folders
}

/// `day1.csv` is named after `day1`, and `Training_set.csv` after `train` and `train/images`.
fn is_named_after(table: &Path, folder: &Path) -> bool {
    let stem = table.file_stem().unwrap_or_default();
    let split = labels::split_in(&stem.to_string_lossy());
    let own = folder
        .ancestors()
        .take(2)
        .filter(|level| !table.starts_with(level));
    own.filter_map(Path::file_name).any(|name| {
        name.eq_ignore_ascii_case(stem)
            || (split.is_some() && split == labels::split_in(&name.to_string_lossy()))
    })
}

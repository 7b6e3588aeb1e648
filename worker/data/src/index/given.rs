//! The images that people name on a command line: folders, packs, archives, single files, and lists of files.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use m2t_common::recipe::RulesVersion;
use m2t_common::recipe::sampler::Sample;

use super::merge::{Member, regroup};
use super::scan::{Row, Rows};
use super::source::FolderSource;
use super::{About, Index, IndexOrigin, Opener};
use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::base::file_names::is_image;
use crate::names::labels;
use crate::names::layout::{LayoutRules, Purpose};
use crate::storage::place::Place;

/// Endings of a file that has the path of an image on each line.
const LISTS: [&str; 3] = ["txt", "lst", "list"];

/// Every image at some paths, whatever its part and class.
#[derive(Clone, Debug)]
pub struct GivenImages {
    pub index: Index,
    /// The folder, pack or archive, if it is the only path.
    pub(super) only: Option<PathBuf>,
}

impl GivenImages {
    pub fn open(paths: &[PathBuf], cache: &Cache) -> Result<Self, IndexError> {
        let mut parts = Vec::new();
        let mut files = Vec::new();
        for path in paths {
            let is_list = path
                .extension()
                .is_some_and(|ending| LISTS.iter().any(|list| ending.eq_ignore_ascii_case(list)));
            if is_list && !path.is_dir() {
                files.extend(listed(path)?);
            } else if is_image(path, RulesVersion::NEWEST) && !path.is_dir() {
                files.push(path.clone());
            } else {
                parts.push(Opener::new(cache).all_parts().open(path)?);
            }
        }

        if let [only] = paths
            && files.is_empty()
        {
            return Ok(Self {
                index: parts.remove(0),
                only: Some(only.clone()),
            });
        }
        if !files.is_empty() {
            parts.push(of_files(&files)?);
        }

        // Only whole paths tell the files of several folders apart.
        let mut seen = HashSet::new();
        let mut members = Vec::new();
        for (part, index) in parts.iter().enumerate() {
            for sample in (0..index.n_samples()).map(Sample) {
                let below = index.locate(sample);
                if seen.insert(identity(&below)) {
                    members.push(Member {
                        part,
                        sample,
                        class: "",
                        below,
                    });
                }
            }
        }
        Ok(Self {
            index: regroup(&parts, members),
            only: None,
        })
    }

    /// Returns the path below the only folder or archive, or else the whole path.
    pub fn name(&self, sample: Sample) -> PathBuf {
        let indexed = self.index.entry(sample).path();
        let Some(only) = &self.only else {
            return indexed;
        };

        // The class of a sample need not be a folder, and its images may lie further down.
        let place = self.index.locate(sample);
        match place.strip_prefix(only) {
            Ok(below) if below != indexed && place.is_file() => below.to_owned(),
            _ => indexed,
        }
    }

    /// Returns the sample at each of the `places`, however they are spelled.
    pub fn samples_at(&self, places: &[PathBuf]) -> Vec<Option<Sample>> {
        let found = self.find(places);
        places
            .iter()
            .map(|place| found.get(&identity(place)).copied())
            .collect()
    }

    /// Finds those of the images at `places` that are among these, by their [`identity`].
    pub(super) fn find(&self, places: &[PathBuf]) -> HashMap<PathBuf, Sample> {
        // Resolving a path asks the disk, so only images with one of the names are looked at.
        let names: HashSet<OsString> = places
            .iter()
            .filter_map(|place| Some(place.file_name()?.to_owned()))
            .collect();
        let mut found = HashMap::new();
        for sample in (0..self.index.n_samples()).map(Sample) {
            let place = self.index.locate(sample);
            if place.file_name().is_some_and(|name| names.contains(name)) {
                found.insert(identity(&place), sample);
            }
        }
        found
    }
}

/// Returns one path for all ways to reach the folder of `place`. Members of archives and buckets keep their spelling.
pub(super) fn identity(place: &Path) -> PathBuf {
    let folder = m2t_system::folder_of(place);
    let resolved = folder.canonicalize().or_else(|_| std::path::absolute(folder));
    resolved
        .unwrap_or_default()
        .join(place.file_name().unwrap_or_default())
}

/// Returns the files that `written` may mean in the list or table `within`: from the current folder, or from its own.
pub(super) fn files_meant(written: &str, within: &Path) -> Vec<PathBuf> {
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

/// Returns an index without classes, whose samples are called by these paths.
pub(super) fn of_files(files: &[PathBuf]) -> Result<Index, IndexError> {
    let mut rows = Rows::default();
    let mut seen = HashSet::new();
    for file in files.iter().filter(|file| seen.insert(*file)) {
        let row = Row {
            class: rows.class(""),
            below: file.into(),
            size: file.metadata().map_err(IndexError::unreadable(file))?.len(),
            place: Place::default(),
        };
        rows.rows.push(row);
    }

    let mut draft = rows.into_draft();
    draft.places.clear();
    let columns = Arc::new(draft.finish());
    let source = FolderSource {
        root: PathBuf::new(),
        columns: Arc::clone(&columns),
    };
    let about = About {
        paths: Vec::new(),
        lists: None,
        root: ".".into(),
        origin: IndexOrigin::Walked { not_kept: None },
        locations: Vec::new(),
        cache: Cache::none(),
        rules: LayoutRules::Current,
        purpose: Purpose::All,
        held_out: None,
        notes: Vec::new(),
    };
    Ok(Index::new(columns, Arc::new(source), about))
}

fn listed(list: &Path) -> Result<Vec<PathBuf>, IndexError> {
    let name = list.display().to_string();
    let bytes = std::fs::read(list).map_err(IndexError::unreadable(list))?;
    let refuse = |problem: String| IndexError::Table(format!("the list {name} {problem}"));

    let mut files = Vec::new();
    for line in labels::lines(&name, &bytes).map_err(IndexError::Table)? {
        let plain = line.trim().trim_matches('"');
        let mut meant = files_meant(&line, list);
        if meant.is_empty() {
            meant = files_meant(&plain.replace('\\', "/"), list);
        }

        match &meant[..] {
            [file] if is_image(file, RulesVersion::NEWEST) => files.push(file.clone()),
            [_, _] => {
                return Err(refuse(format!(
                    "names {plain:?}, which is both here and beside it; write whole paths"
                )));
            }
            _ => {
                return Err(refuse(format!(
                    "names {plain:?}, which is no file of an image; write the path of one on each line"
                )));
            }
        }
    }

    match files.is_empty() {
        true => Err(refuse(
            "is empty; write the path of an image on each line".to_owned(),
        )),
        false => Ok(files),
    }
}

//! Images on a disk that are named one by one: on a command line, or in a list.

use std::path::{Path, PathBuf};

use m2t_common::recipe::RulesVersion;

use super::labels;
use crate::base::error::IndexError;
use crate::base::file_names::is_image;

/// Endings of a file that has the path of an image on each line.
const LISTS: [&str; 3] = ["txt", "lst", "list"];

/// Returns `None` unless `path` is called like an image or a list, and is no folder.
pub(crate) fn files_of(path: &Path) -> Result<Option<Vec<PathBuf>>, IndexError> {
    let is_list = path
        .extension()
        .is_some_and(|ending| LISTS.iter().any(|list| ending.eq_ignore_ascii_case(list)));
    if path.is_dir() {
        Ok(None)
    } else if is_list {
        listed(path).map(Some)
    } else {
        Ok(is_image(path, RulesVersion::NEWEST).then(|| vec![path.to_owned()]))
    }
}

/// Returns one path for all ways to reach the folder of `place`. Members of archives and buckets keep their spelling.
pub(crate) fn identity(place: &Path) -> PathBuf {
    let folder = m2t_system::folder_of(place);
    let resolved = folder.canonicalize().or_else(|_| std::path::absolute(folder));
    resolved
        .unwrap_or_default()
        .join(place.file_name().unwrap_or_default())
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

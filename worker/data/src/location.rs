//! What a path after `--data` stands for.
//!
//! ```text
//! photographs                     a folder, or a pack
//! set.zip                         an archive
//! set.zip/images/train            a folder in an archive
//! shards/train                    the archives shards/train.tar or shards/train-0000.tar, shards/train-0001.tar, …
//! shards/train-{0000..0145}.tar   a pattern
//! /a + /b                         several of these; see `m2t_system::data_paths`
//! ```
//! A path that exists always stands for itself.

mod braces;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use itertools::Itertools;

use crate::index::IndexError;
use crate::layout::{ArchiveName, PartName};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Location {
    /// The folder on the disk, as it was given.
    pub(crate) folder: PathBuf,
    /// The archives in the folder that are meant; none if the whole folder is.
    pub(crate) archives: Vec<OsString>,
    /// The path under which people know the top of the listing.
    pub(crate) top: PathBuf,
    /// The folder below the top that is meant.
    pub(crate) inner: PathBuf,
}

impl Location {
    /// Returns at least one location.
    pub(crate) fn resolve(data: &Path) -> Result<Vec<Self>, IndexError> {
        if data.exists() {
            return Ok(vec![Self::of(data)?]);
        }
        let mut locations = Vec::new();
        for path in m2t_system::data_paths::split(data) {
            locations.extend(Self::of_pattern(&path)?);
        }
        Ok(locations)
    }

    /// The path that was given.
    pub(crate) fn path(&self) -> PathBuf {
        below(&self.top, &self.inner)
    }

    /// The name of what was given. That of archives is the folder that they stand for.
    pub(crate) fn name(&self) -> OsString {
        let archive = self.archives.first().and_then(|name| ArchiveName::parse(name));
        match archive {
            Some(archive) if self.is_archive() && self.inner == *"" => archive.folder.into(),
            _ => self.path().file_name().unwrap_or_default().to_owned(),
        }
    }

    /// Whether the user has chosen a part, such as `train`.
    pub(crate) fn is_part(&self) -> bool {
        PartName::parse(self.name()).is_some_and(|name| name.is_plain())
    }

    pub(crate) fn is_held_out(&self) -> bool {
        PartName::parse(self.name()).is_some_and(|name| name.is_held_out())
    }

    /// Whether the top of the listing is the content of the archives, not the folder that holds them.
    pub(crate) fn is_archive(&self) -> bool {
        self.top != self.folder
    }

    fn of_pattern(pattern: &Path) -> Result<Vec<Self>, IndexError> {
        if pattern.exists() {
            return Ok(vec![Self::of(pattern)?]);
        }
        let paths = braces::expand(pattern).map_err(|problem| IndexError::Pattern {
            pattern: pattern.to_owned(),
            problem,
        })?;
        let each: Vec<Self> = paths.iter().map(|path| Self::of(path)).try_collect()?;
        let is_shard = |one: &Self| one.folder == each[0].folder && one.top.is_file() && one.inner == *"";
        if each.len() == 1 || !each.iter().all(is_shard) {
            return Ok(each);
        }
        let folder = each[0].folder.clone();
        let archives: Vec<OsString> = each
            .into_iter()
            .flat_map(|one| one.archives)
            .sorted()
            .dedup()
            .collect();
        let mut names = archives.iter().filter_map(|name| ArchiveName::parse(name));
        let top = match names.by_ref().map(|name| name.folder).all_equal() {
            true => pattern.to_owned(),
            false => folder.clone(),
        };
        Ok(vec![Self {
            folder,
            archives,
            top,
            inner: PathBuf::new(),
        }])
    }

    fn of(path: &Path) -> Result<Self, IndexError> {
        let missing = || IndexError::Missing(path.to_owned());
        if path.is_dir() {
            return Ok(Self {
                folder: path.to_owned(),
                archives: Vec::new(),
                top: path.to_owned(),
                inner: PathBuf::new(),
            });
        }
        let is_in_folder = |top: &&Path| top.parent().is_some_and(|folder| folder.join(".").is_dir());
        let top = path.ancestors().find(is_in_folder).ok_or_else(missing)?;
        let folder = top.parent().ok_or_else(missing)?;
        let name = top.file_name().ok_or_else(missing)?;
        let archives = if !top.is_file() {
            archives_called(folder, name.as_ref())
        } else if ArchiveName::parse(name).is_some() {
            vec![name.to_owned()]
        } else {
            return Err(IndexError::NoArchive(top.to_owned()));
        };
        if archives.is_empty() {
            return Err(missing());
        }
        Ok(Self {
            folder: folder.to_owned(),
            archives,
            top: top.to_owned(),
            inner: path.strip_prefix(top).map_err(|_| missing())?.to_owned(),
        })
    }
}

/// Like `join`, but adds no slash for an empty `rest`.
pub(crate) fn below(folder: &Path, rest: &Path) -> PathBuf {
    if rest == "" {
        folder.to_owned()
    } else {
        folder.join(rest)
    }
}

/// Returns the archives in `folder` that stand for a folder called `name`, sorted.
fn archives_called(folder: &Path, name: &Path) -> Vec<OsString> {
    let entries = fs::read_dir(folder.join(".")).into_iter().flatten().flatten();
    let is_called =
        |file: &OsString| ArchiveName::parse(file).is_some_and(|archive| name == Path::new(&archive.folder));
    let names = entries.map(|entry| entry.file_name());
    names.filter(is_called).sorted().collect()
}

//! What a path after `--data` stands for.
//!
//! ```text
//! photographs                     a folder, or a pack
//! set.zip                         an archive
//! set.zip/images/train            a folder in an archive
//! shards/train                    the archives shards/train.tar or shards/train-0000.tar, shards/train-0001.tar, …
//! shards/train-{0000..0145}.tar   a pattern
//! list.txt, 1.jpg                 images, as if they were alone in the deepest folder that has them all
//! s3://bucket/shards/train        any of these in a bucket
//! /a + /b                         several of these; see `m2t_bucket::data_paths`
//! ```
//! A path that exists always stands for itself.

mod braces;

use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::Itertools;
use m2t_bucket::BucketUrl;

use super::archive_name::ArchiveName;
use super::lists;
use super::part_name::PartName;
use super::path_set::PathSet;
use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::base::file_names::ARROW;
use crate::base::metadata::FileKind;
use crate::storage::volume::Volume;

#[derive(Clone, Debug)]
pub(crate) struct Location {
    pub(crate) volume: Volume,
    /// The folder on the volume, as it was given.
    pub(crate) folder: PathBuf,
    /// The archives in the folder that are meant; none if the whole folder is.
    pub(crate) archives: Vec<OsString>,
    /// The images below the folder that are meant, sorted; none unless they were named one by one.
    pub(crate) files: Arc<[PathBuf]>,
    /// The list that names them.
    pub(crate) list: Option<PathBuf>,
    /// The path under which people know the top of the listing.
    pub(crate) top: PathBuf,
    /// The folder below the top that is meant.
    pub(crate) inner: PathBuf,
    /// If present, any other file or folder arrived after the run began, and is left out.
    pub(crate) known: Option<PathSet>,
}

impl Location {
    /// Returns at least one location.
    pub(crate) fn resolve(data: &Path, cache: &Cache) -> Result<Vec<Self>, IndexError> {
        let is_whole = !BucketUrl::is_meant(data) && data.exists();
        let paths = if is_whole {
            vec![data.to_owned()]
        } else {
            m2t_bucket::data_paths::split(data)
        };

        let mut locations = Vec::new();
        let mut files = Vec::new();
        for path in paths {
            if !BucketUrl::is_meant(&path)
                && path.is_file()
                && let Some(named) = lists::files_of(&path)?
            {
                if named == std::slice::from_ref(&path) {
                    files.push(path);
                } else {
                    locations.extend(Self::of_files(&named, Some(path)));
                }
            } else {
                locations.extend(Self::of_pattern(&Volume::of(&path, cache)?, &path)?);
            }
        }
        locations.extend(Self::of_files(&files, None));
        Ok(locations)
    }

    /// Whether `data` names anything, which need not be usable. It is an error if a bucket cannot tell.
    pub(crate) fn exists(data: &Path, cache: &Cache) -> Result<bool, IndexError> {
        match Self::resolve(data, cache) {
            Err(IndexError::Missing(path) | IndexError::NoObject(path)) => Ok(path != data),
            Err(error @ (IndexError::Bucket(_) | IndexError::Store(_))) => Err(error),
            _ => Ok(true),
        }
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

    fn of_files(files: &[PathBuf], list: Option<PathBuf>) -> Option<Self> {
        // Links stay unresolved where that is possible, because their names may be the classes.
        let whole = |file: &PathBuf| {
            std::path::absolute(file)
                .ok()
                .filter(|path| path.iter().all(|name| name != ".."))
                .unwrap_or_else(|| lists::identity(file))
        };
        let files = files.iter().map(whole).sorted().dedup().collect_vec();
        let last = files.last()?;
        let folder = files[0]
            .ancestors()
            .skip(1)
            .find(|folder| last.starts_with(folder))?;

        Some(Self {
            volume: Volume::default(),
            folder: folder.to_owned(),
            archives: Vec::new(),
            files: files
                .iter()
                .flat_map(|file| file.strip_prefix(folder))
                .map(Path::to_owned)
                .collect(),
            list,
            top: folder.to_owned(),
            inner: PathBuf::new(),
            known: None,
        })
    }

    fn of_pattern(volume: &Volume, pattern: &Path) -> Result<Vec<Self>, IndexError> {
        if volume.kind(pattern)?.is_some() {
            return Ok(vec![Self::of(volume, pattern)?]);
        }

        let paths = braces::expand(pattern).map_err(|problem| IndexError::Pattern {
            pattern: pattern.to_owned(),
            problem,
        })?;
        let each: Vec<Self> = paths.iter().map(|path| Self::of(volume, path)).try_collect()?;
        let is_file = |one: &Self| matches!(&one.archives[..], [archive] if one.top.ends_with(archive));
        let is_shard = |one: &Self| one.folder == each[0].folder && is_file(one) && one.inner == *"";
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
            volume: volume.clone(),
            folder,
            archives,
            top,
            inner: PathBuf::new(),
            known: None,
            files: Arc::default(),
            list: None,
        }])
    }

    fn of(volume: &Volume, path: &Path) -> Result<Self, IndexError> {
        let missing = || IndexError::missing(path);
        if volume.kind(path)? == Some(FileKind::Folder) {
            return Ok(Self {
                volume: volume.clone(),
                folder: path.to_owned(),
                archives: Vec::new(),
                top: path.to_owned(),
                inner: PathBuf::new(),
                known: None,
                files: Arc::default(),
                list: None,
            });
        }

        let mut top = path;
        let folder = loop {
            let above = top.parent().ok_or_else(missing)?;
            if volume.kind(&above.join("."))? == Some(FileKind::Folder) {
                break above;
            }
            top = above;
        };

        let name = top.file_name().ok_or_else(missing)?;
        let archives = if volume.kind(top)? != Some(FileKind::File) {
            archives_called(volume, folder, name.as_ref())?
        } else if ArchiveName::parse(name).is_some() {
            vec![name.to_owned()]
        } else if top.extension() == Some(ARROW.as_ref()) {
            return Err(IndexError::arrow(folder.to_owned()));
        } else {
            return Err(IndexError::NoArchive(top.to_owned()));
        };
        if archives.is_empty() {
            return Err(missing());
        }

        Ok(Self {
            volume: volume.clone(),
            folder: folder.to_owned(),
            archives,
            top: top.to_owned(),
            inner: path.strip_prefix(top).map_err(|_| missing())?.to_owned(),
            known: None,
            files: Arc::default(),
            list: None,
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
fn archives_called(volume: &Volume, folder: &Path, name: &Path) -> Result<Vec<OsString>, IndexError> {
    let is_called =
        |file: &OsString| ArchiveName::parse(file).is_some_and(|archive| name == Path::new(&archive.folder));
    let names = volume.names_nearby(folder)?.into_iter().map(|(name, _)| name);
    Ok(names.filter(is_called).sorted().collect())
}

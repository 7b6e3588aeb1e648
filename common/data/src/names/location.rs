//! What a path after `--data` stands for.
//!
//! ```text
//! photographs                     a folder, or a pack
//! set.zip                         an archive
//! set.zip/images/train            a folder in an archive
//! shards/train                    the archives shards/train.tar or shards/train-0000.tar, shards/train-0001.tar, …
//! shards/train-{0000..0145}.tar   a pattern
//! list.txt, 1.jpg                 images, as if they were alone in the deepest folder that has them all
//! 1percent.txt                    names of images in the other paths, or else in the data set beside the list
//! imagenet100.txt                 names of classes there
//! s3://bucket/shards/train        any of these in a bucket
//! /a + /b                         several of these; see `m2t_bucket::data_paths`
//! ```
//! A path that exists always stands for itself.

mod named_files;

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::Itertools;
use m2t_bucket::BucketUrl;
use m2t_labels::part_name::PartName;
use m2t_pictures::formats::is_image;

use super::PathSet;
use super::archive_name::ArchiveName;
use super::lists::{self, List, Subset};
use crate::base::FileKind;
use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::base::file_names::ARROW;
use crate::base::limits::{MAX_NAME, MAX_PATHS};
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
    /// The classes that the list gives to some of them.
    pub(crate) labels: Arc<BTreeMap<PathBuf, String>>,
    /// The list that names them.
    pub(crate) list: Option<PathBuf>,
    /// The lists that select among the images of all locations.
    pub(crate) subsets: Vec<Arc<Subset>>,
    /// Whether a list of paths selects among its images.
    pub(crate) is_narrowed: bool,
    /// The archives at all paths, if this one alone lacks shards.
    pub(crate) other_archives: Arc<[PathBuf]>,
    /// The path under which people know the top of the listing.
    pub(crate) top: PathBuf,
    /// The folder below the top that is meant.
    pub(crate) inner: PathBuf,
    /// If present, any other file or folder arrived after the run began, and is left out.
    pub(crate) known: Option<PathSet>,
    /// The [named](super::annotations::named) annotations within it, relative to the top.
    pub(crate) annotations: Vec<PathBuf>,
}

impl Location {
    /// Returns at least one location.
    pub(crate) fn resolve(data: &Path, cache: &Cache) -> Result<Vec<Self>, IndexError> {
        Self::resolve_paths(Self::paths_of(data), cache, &[])
    }

    /// Returns the paths that `data` joins.
    pub(crate) fn paths_of(data: &Path) -> Vec<PathBuf> {
        if !BucketUrl::is_meant(data) && data.exists() {
            return vec![data.to_owned()];
        }
        m2t_bucket::data_paths::split(data)
    }

    /// `known` has the files that a run knows at each location. The other lines of a list need not name images yet.
    pub(crate) fn resolve_paths(
        paths: Vec<PathBuf>,
        cache: &Cache,
        known: &[PathSet],
    ) -> Result<Vec<Self>, IndexError> {
        let mut locations = Vec::new();
        let mut single = List::default();
        let mut subsets = Vec::new();
        for path in paths {
            let is_file = !BucketUrl::is_meant(&path) && path.is_file();
            if is_file && lists::is_list(&path) {
                let list = List::read(&path)?;
                if let Some(subset) = Subset::of(&list, &path) {
                    subsets.push(Arc::new(subset));
                    continue;
                }

                let known = known.get(locations.len());
                if known.is_none() || list.images.is_empty() {
                    list.check(&path)?;
                }
                locations.extend(named_files::location(list, Some(path), known));
            } else if is_file && is_image(&path) {
                single.images.push((path, None));
            } else {
                locations.extend(Self::of_pattern(&Volume::of(&path, cache)?, &path)?);
            }
        }
        locations.extend(named_files::location(single, None, known.get(locations.len())));

        if let Some(first) = subsets.first() {
            if locations.is_empty() {
                let beside = m2t_system::folder_of(&first.list);
                locations.push(Self::of_folder(&Volume::default(), beside));
            }
            locations[0].subsets = subsets;
        }
        for (location, known) in locations.iter_mut().zip(known) {
            location.known = Some(known.clone());
        }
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

    /// Whether the user has named the archives one by one or by a pattern, and not by the folder that they stand for.
    pub(crate) fn names_archives(&self) -> bool {
        let first = self.archives.first().and_then(|name| ArchiveName::parse(name));
        first.is_some_and(|first| !self.is_archive() || self.top.file_name() != Some(first.folder.as_ref()))
    }

    fn of_pattern(volume: &Volume, pattern: &Path) -> Result<Vec<Self>, IndexError> {
        if volume.kind(pattern)?.is_some() {
            return Ok(vec![Self::of(volume, pattern)?]);
        }

        let paths = expand_braces(pattern).map_err(|problem| IndexError::Pattern {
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
            archives,
            top,
            ..Self::of_folder(volume, &folder)
        }])
    }

    fn of(volume: &Volume, path: &Path) -> Result<Self, IndexError> {
        let missing = || IndexError::missing(path);
        if volume.kind(path)? == Some(FileKind::Folder) {
            return Ok(Self::of_folder(volume, path));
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
            archives,
            top: top.to_owned(),
            inner: path.strip_prefix(top).map_err(|_| missing())?.to_owned(),
            ..Self::of_folder(volume, folder)
        })
    }

    /// Returns the location of a whole folder.
    pub(crate) fn of_folder(volume: &Volume, folder: &Path) -> Self {
        Self {
            volume: volume.clone(),
            folder: folder.to_owned(),
            archives: Vec::new(),
            top: folder.to_owned(),
            inner: PathBuf::new(),
            known: None,
            annotations: Vec::new(),
            files: Arc::default(),
            labels: Arc::default(),
            list: None,
            subsets: Vec::new(),
            is_narrowed: false,
            other_archives: Arc::default(),
        }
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

// Brace patterns, as shells and WebDataset write them: `{0000..0145}` and `{a,b}`.

/// Returns the paths that `pattern` stands for; itself if it is no pattern. The error is a clause.
pub(crate) fn expand_braces(pattern: &Path) -> Result<Vec<PathBuf>, String> {
    let Some(mut rest) = pattern.to_str().filter(|text| text.len() <= MAX_NAME) else {
        return Ok(vec![pattern.to_owned()]);
    };

    let mut paths = vec![String::new()];
    while let Some((before, after)) = rest.split_once('{')
        && let Some((within, after)) = after.split_once('}')
    {
        let choices = choices(within)?;
        if paths.len() * choices.len() > MAX_PATHS {
            return Err(too_many());
        }

        let extended = |path| {
            choices
                .iter()
                .map(move |choice| format!("{path}{before}{choice}"))
        };
        paths = paths.iter().flat_map(extended).collect();
        rest = after;
    }

    Ok(paths.into_iter().map(|path| (path + rest).into()).collect())
}

fn choices(within: &str) -> Result<Vec<String>, String> {
    if within.contains(',') {
        return Ok(within.split(',').map(str::to_owned).collect());
    }
    let Some((first, last)) = within.split_once("..") else {
        return Ok(vec![format!("{{{within}}}")]);
    };

    let width = if first.starts_with('0') { first.len() } else { 0 };
    match (first.parse::<u64>(), last.parse::<u64>()) {
        (Ok(first), Ok(last)) if last.saturating_sub(first) >= MAX_PATHS as u64 => Err(too_many()),
        (Ok(first), Ok(last)) if first <= last => {
            Ok((first..=last).map(|n| format!("{n:0width$}")).collect())
        }
        _ => Err(format!("{{{within}}} is no range of rising numbers")),
    }
}

fn too_many() -> String {
    format!("it stands for more than {MAX_PATHS} paths")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ranges_keep_their_zeros_and_lists_their_order() {
        for (pattern, expected) in [
            ("a-{08..10}.tar", &["a-08.tar", "a-09.tar", "a-10.tar"][..]),
            ("{9..10}", &["9", "10"]),
            ("{b,a}/{0..1}", &["b/0", "b/1", "a/0", "a/1"]),
            ("{plain}/x{", &["{plain}/x{"]),
        ] {
            let expected: Vec<PathBuf> = expected.iter().map(PathBuf::from).collect();
            assert_eq!(expand_braces(pattern.as_ref()).unwrap(), expected);
        }
    }

    #[test]
    fn endless_and_falling_ranges_are_refused() {
        for pattern in [
            "{0..18446744073709551615}",
            "{0..999}{0..999}",
            "{2..1}",
            "{a..b}",
        ] {
            assert!(expand_braces(pattern.as_ref()).is_err(), "{pattern}");
        }
    }
}

//! The images that people name on a command line: folders, packs, archives, single files, and lists of files.

use std::collections::{HashMap, HashSet};
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;

use m2t_common::recipe::sampler::Sample;

use super::merge::{Member, regroup};
use super::scan::{Row, Rows};
use super::source::FolderSource;
use super::{About, Index, IndexOrigin, Opener};
use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::names::layout::Purpose;
use crate::names::lists;
pub(super) use crate::names::lists::{files_meant, identity};
use crate::storage::place::Place;

/// Every image at some paths, whatever its part and class.
#[derive(Clone, Debug)]
pub struct GivenImages {
    pub index: Index,
    /// The folder, pack or archive, if it is the only path.
    pub(super) only: Option<PathBuf>,
}

impl GivenImages {
    /// Leaves out the files at the paths of `annotations`.
    pub fn open(paths: &[PathBuf], annotations: &[PathBuf], cache: &Cache) -> Result<Self, IndexError> {
        let mut parts = Vec::new();
        let mut files = Vec::new();
        for path in paths {
            match lists::files_of(path)? {
                Some(named) => files.extend(named),
                None => parts.push(Opener::new(cache).all_parts().without(annotations).open(path)?),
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
        annotations: Vec::new(),
        parts: Vec::new(),
        root: ".".into(),
        origin: IndexOrigin::Walked { not_kept: None },
        locations: Vec::new(),
        cache: Cache::none(),
        takes_masks: false,
        purpose: Purpose::All,
        held_out: None,
        held_out_lists: Vec::new(),
        all_classes: None,
        notes: Vec::new(),
    };
    Ok(Index::new(columns, Arc::new(source), about))
}

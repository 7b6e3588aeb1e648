//! The location of images that are named one by one: the deepest folder that has them all.

use std::collections::{BTreeMap, HashMap};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::Itertools;

use super::Location;
use crate::names::PathSet;
use crate::names::lists::{List, whole};
use crate::storage::volume::Volume;

/// Returns `None` without images. A run that has `known` files keeps their folder, wherever the later ones are.
pub(super) fn location(named: List, list: Option<PathBuf>, known: Option<&PathSet>) -> Option<Location> {
    // The disk is asked once per folder.
    let mut first_in_folder = HashMap::new();
    let mut whole_of = |file: &Path| {
        let first = first_in_folder.entry(m2t_system::folder_of(file).to_owned());
        first
            .or_insert_with(|| whole(file))
            .with_file_name(file.file_name().unwrap_or_default())
    };
    let images = Vec::from_iter(
        named
            .images
            .into_iter()
            .map(|(file, class)| (whole_of(&file), class)),
    );
    let files = Vec::from_iter(images.iter().map(|(file, _)| file.as_path()));

    let (first, last) = files.iter().copied().minmax().into_option()?;
    let common = first
        .ancestors()
        .skip(1)
        .find(|folder| last.starts_with(folder))?;
    let folder = known
        .and_then(|known| known_folder(&files, common, known))
        .unwrap_or(common);

    // The files outside the folder are late, like those that have not arrived yet.
    let below = |file: &Path| file.strip_prefix(folder).unwrap_or(file).to_owned();
    let awaited = named.faults.into_iter().map(|(line, _)| PathBuf::from(line));
    let awaited = awaited.filter(|path| known.is_some_and(|known| !known.contains(path)));

    // The first line of an image counts, because later ones may have been added.
    let first_lines = BTreeMap::from_iter(images.iter().rev().map(|(file, class)| (file, class)));
    let labels = first_lines
        .into_iter()
        .filter_map(|(file, class)| Some((below(file), class.clone()?)));

    Some(Location {
        files: files
            .iter()
            .map(|file| below(file))
            .chain(awaited)
            .sorted()
            .dedup()
            .collect(),
        labels: Arc::new(labels.collect()),
        list,
        ..Location::of_folder(&Volume::default(), folder)
    })
}

/// Returns the folder below which most `files` are known. Of equals it is the one that is named first, because a list grows at its end.
fn known_folder<'a>(files: &[&'a Path], common: &'a Path, known: &PathSet) -> Option<&'a Path> {
    let is_known =
        |file: &Path, folder: &Path| file.strip_prefix(folder).is_ok_and(|below| known.contains(below));
    if files.iter().filter(|file| is_known(file, common)).count() >= known.len() {
        return Some(common);
    }

    let mut found = Vec::new();
    for file in files {
        let folders = file
            .ancestors()
            .skip(1)
            .take_while(|folder| folder.starts_with(common));
        found.extend(folders.filter(|folder| is_known(file, folder)));
    }
    let counts = found.iter().copied().counts();
    found.iter().copied().rev().max_by_key(|folder| counts[folder])
}

//! Labels that only some of a user's images have: where they are within the data, and whether they are trained on.

use std::collections::HashMap;
use std::ffi::OsStr;

use m2t_common::sampler::Sample;

use super::{Index, Opener};
use crate::base::cache::Cache;
use crate::base::error::IndexError;
use crate::base::note::Note;

/// What people call the folder of the images that they have labelled, beside that of the others.
pub(super) const LABELLED: [&str; 2] = ["labelled", "labeled"];
/// Formats without compression give all images one size, and reading them all would take an epoch.
const MOST_READ: usize = 8;

/// Returns the name of a folder that counts as a class, although it says that its images have none.
pub fn named_unlabelled(index: &Index) -> Option<&str> {
    let says_so = |name: &&str| {
        let name = name.to_lowercase();
        name.strip_prefix("un")
            .is_some_and(|rest| LABELLED.contains(&rest))
    };
    index.classes().find(says_so)
}

/// Whether the classes of `index` are those that its owner means.
pub fn has_classes(index: &Index) -> bool {
    index.has_labels() && named_unlabelled(index).is_none()
}

/// Returns the labelled images among those of `train`. A single folder beside `unlabelled` holds the classes.
pub(super) fn within(train: &Index, cache: &Cache) -> Result<Index, IndexError> {
    let Some(unlabelled) = named_unlabelled(train) else {
        return Ok(train.labelled());
    };
    let is_class = |name: &&str| !name.is_empty() && *name != unlabelled;
    if let [only] = Vec::from_iter(train.classes().filter(is_class))[..] {
        return Ok(Opener::new(cache).open(&train.root().join(only))?.labelled());
    }
    let all = (0..train.n_samples()).map(Sample);
    let labelled = all.filter(|sample| is_class(&train.entry(*sample).class_name));
    Ok(train.only(labelled, Note::Info(format!("{unlabelled} is no class"))))
}

/// Counts the files of `labelled` that `train` has too, with the same size, and the same name or bytes. People often copy
/// the images that they label.
pub fn n_copied_from(labelled: &Index, train: &Index) -> u64 {
    let mut by_size: HashMap<u64, Vec<Sample>> =
        labelled.entries().map(|entry| (entry.size, Vec::new())).collect();
    let mut named: HashMap<(u64, Option<&OsStr>), bool> = labelled
        .entries()
        .map(|entry| ((entry.size, entry.below.file_name()), false))
        .collect();
    for (sample, entry) in (0..).map(Sample).zip(train.entries()) {
        if let Some(alike) = by_size
            .get_mut(&entry.size)
            .filter(|alike| alike.len() < MOST_READ)
        {
            alike.push(sample);
        }
        if let Some(is_found) = named.get_mut(&(entry.size, entry.below.file_name())) {
            *is_found = true;
        }
    }
    // An evaluation or a step reports a file that cannot be read.
    let bytes = |index: &Index, sample| {
        let mut bytes = Vec::new();
        index.read_file(sample, &mut bytes).ok().map(|()| bytes)
    };
    let is_copy = |sample: &Sample| {
        let entry = labelled.entry(*sample);
        let is_equal = |other: &Sample| {
            let own = bytes(labelled, *sample);
            own.is_some() && own == bytes(train, *other)
        };
        named[&(entry.size, entry.below.file_name())] || by_size[&entry.size].iter().any(is_equal)
    };
    (0..labelled.n_samples()).map(Sample).filter(is_copy).count() as u64
}

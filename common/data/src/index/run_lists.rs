//! A run owns its list of images: files that arrive after it began change nothing.
//!
//! | file in the run's folder | content |
//! | --- | --- |
//! | `data-FINGERPRINT.listing.gz` | the training samples, which decide what the run trains on |
//! | `data-FINGERPRINT.inventory` | their files and folders, so that a scan never opens a file that arrived later |
//! | `data-KEY.inventory` | those of the held-out images, for one value of `run.evaluate_on` |
//! | `data-KEY.annotations` | the [labels](super::annotated::Record) of evaluations on masks, for that value and the options of annotations |
//!
//! If a list does not lead to the recorded fingerprint, a listed image is missing or has changed. Training images are then
//! refused, and held-out images are taken as they are now.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::EitherOrBoth::{Both, Left};
use itertools::{Itertools, merge_join_by};
use m2t_common::Recipe;
use m2t_common::note::Note;
use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::recipe::sampler::Sample;
use m2t_labels::part_name::{Part, PartName};

use super::inventory::Inventory;
use super::scan::describe_late;
use super::{Index, IndexColumns, Opener, listing};
use crate::base::error::IndexError;
use crate::names::location::Location;

/// The note of a run whose paths would now select other images.
pub(super) const LISTS_NOTE: &str =
    "the run keeps the images that it began with; its lists would give a new run others";

/// Digits of a hash in the name of a file.
const N_DIGITS: usize = 16;
/// Levels of folders in which the split of a listing is looked for. Downloads have `train/train`.
const SPLIT_LEVELS: usize = 4;

/// The data set of a run, and a folder with its lists: the output folder, or a daemon's copies.
#[derive(Clone, Copy, Debug)]
pub struct BoundData<'a> {
    pub info: &'a DatasetInfo,
    pub lists: &'a Path,
}

impl Opener<'_> {
    /// Opens the images that a run trains on. If the run is `bound`, these are the samples of its listing, whatever a new run
    /// would find at `data`. The caller compares the result with the run's data set.
    pub fn open_for_run(
        self,
        data: &Path,
        recipe: &Recipe,
        bound: Option<BoundData<'_>>,
    ) -> Result<Index, IndexError> {
        let annotations = recipe.run.annotation_options().paths_at(data);
        let val = match recipe.run.named_held_out(data) {
            Some(_) => Location::paths_of(&recipe.run.evaluate_on),
            None => Vec::new(),
        };
        let opener = self.without(&annotations).tested_on(&val);
        let Some(bound) = bound else {
            return opener.open_to_train(data, recipe);
        };

        let inventory = Inventory::read(&bound.lists.join(inventory_name(bound.info)));
        let known = inventory.as_ref().map_or(&[][..], |inventory| &inventory.paths);
        let mut found = opener.within(known).open_listed(data, recipe, bound);
        if !known.is_empty() && bound.lacks_samples(&found) {
            // The data may be a copy in another form. But new files must not hide which of the run's is missing.
            let all = opener.open_listed(data, recipe, bound);
            if found.is_err() || !bound.lacks_samples(&all) {
                found = all;
            }
        }

        if bound.lacks_samples(&found)
            && let Some(files) = opener.find_listed_files(data, bound)
        {
            found = Ok(files);
        }
        Ok(found?.with_lists(bound.lists))
    }

    /// Scans `data` and selects the run's samples. If some are missing, returns the scan that has most of them.
    fn open_listed(self, data: &Path, recipe: &Recipe, bound: BoundData<'_>) -> Result<Index, IndexError> {
        let select = |index| listed_part(&index, bound).unwrap_or(index);
        let found = self.open_to_train(data, recipe).map(select);
        if bound.lacks_samples(&found)
            && Location::paths_of(data).len() > 1
            && let Ok(mut added) = self.only_adding().open_to_train(data, recipe).map(select)
            && added.facts() == *bound.info
        {
            let note = Note::Warning(LISTS_NOTE.to_owned());
            Arc::make_mut(&mut added.about).notes.push(note);
            return Ok(added);
        }

        let is_unfiltered =
            |index: &Index| !index.leaves_out_masks() && index.about.held_out_lists.is_empty();
        if !bound.lacks_samples(&found) || found.as_ref().is_ok_and(is_unfiltered) {
            return found;
        }

        let n_found = found.as_ref().map_or(0, |index| n_listed(index, bound));
        match self.unfiltered().open_to_train(data, recipe).map(select) {
            Ok(all) if all.facts() == *bound.info || n_listed(&all, bound) > n_found => Ok(all),
            Err(error @ IndexError::Store(_)) => Err(error),
            _ => found,
        }
    }

    fn open_to_train(self, data: &Path, recipe: &Recipe) -> Result<Index, IndexError> {
        let index = self.open(data)?;
        Ok(match recipe.training.linear {
            Some(_) => index.labelled(),
            None => index,
        })
    }

    /// Looks up the run's samples by their names, without a scan. A listing does not name the folder of its split, which is
    /// `data` or a training split below it.
    fn find_listed_files(self, data: &Path, bound: BoundData<'_>) -> Option<Index> {
        let mut folders = vec![data.to_owned()];
        for _ in 0..SPLIT_LEVELS {
            for folder in &folders {
                if let Some(index) = self.open_as_listed(folder, bound.listing()?) {
                    return Some(index);
                }
            }

            let below = folders.iter().flat_map(|folder| m2t_system::paths_in(folder));
            folders = below.filter(|path| is_training_split(path)).sorted().collect();
        }
        None
    }
}

impl BoundData<'_> {
    /// Returns `None` if the listing is missing or damaged.
    fn listing(self) -> Option<IndexColumns> {
        let listed = listing::read(&self.lists.join(listing_name(self.info))).ok();
        listed.filter(|listed| listed.facts() == *self.info)
    }

    /// Whether the run's samples must be looked for elsewhere. That is of no use while a bucket is unreachable.
    fn lacks_samples(self, found: &Result<Index, IndexError>) -> bool {
        match found {
            Ok(index) => index.facts() != *self.info,
            Err(error) => !matches!(error, IndexError::Store(_)),
        }
    }
}

impl Index {
    /// Whether these are the images of a run that has begun.
    pub fn is_bound(&self) -> bool {
        self.about.lists.is_some()
    }

    /// Returns these training images, whose held-out images follow the lists in `folder`.
    pub fn with_lists(mut self, folder: &Path) -> Self {
        Arc::make_mut(&mut self.about).lists = Some(folder.to_owned());
        self
    }
}

pub fn listing_name(data: &DatasetInfo) -> String {
    file_name(&data.fingerprint, "listing.gz")
}

pub fn inventory_name(data: &DatasetInfo) -> String {
    file_name(&data.fingerprint, "inventory")
}

pub fn held_out_inventory_name(train: &DatasetInfo, recipe: &Recipe) -> String {
    let key = [
        train.fingerprint.as_bytes(),
        recipe.run.evaluate_on.as_os_str().as_bytes(),
    ];
    file_name(&blake3::hash(&key.concat()).to_hex(), "inventory")
}

pub fn annotations_name(train: &DatasetInfo, recipe: &Recipe) -> String {
    let options = serde_json::to_string(&recipe.run.annotation_options()).unwrap_or_default();
    let key = held_out_inventory_name(train, recipe) + &options;
    file_name(&blake3::hash(key.as_bytes()).to_hex(), "annotations")
}

/// Returns the content of the inventory of `index`, which is `train` or its held-out images.
pub fn inventory(index: &Index, train: &Index) -> Vec<u8> {
    let locations = index.about.locations.iter();
    let place = |location: &Location| location.list.clone().unwrap_or_else(|| location.path());
    let places = locations.map(|location| relative_place(place(location), train));
    Inventory::of(index, places.collect()).encode()
}

fn relative_place(found: PathBuf, train: &Index) -> PathBuf {
    let mut place = PathBuf::new();
    for folder in train.root().ancestors() {
        if let Ok(below) = found.strip_prefix(folder) {
            place.extend(below);
            return place;
        }
        place.push("..");
    }
    found
}

/// Returns the notes on late files for the first process that asks, among those with this folder of `lists`.
pub fn claim_notes<'a>(index: &'a Index, lists: &Path) -> Vec<&'a Note> {
    let notes = Vec::from_iter(index.notes_on_late_files());
    let mark = lists.join(file_name(&index.facts().fingerprint, "noted"));
    if notes.is_empty() || !claim(&mark) {
        return Vec::new();
    }
    notes
}

/// Whether this process is the first that asks.
pub(super) fn claim(mark: &Path) -> bool {
    !File::create_new(mark).is_err_and(|error| error.kind() == std::io::ErrorKind::AlreadyExists)
}

fn file_name(hash: &str, extension: &str) -> String {
    format!("data-{}.{extension}", hash.get(..N_DIGITS).unwrap_or_default())
}

fn is_training_split(path: &Path) -> bool {
    let name = path.file_name().and_then(PartName::parse);
    name.is_some_and(|name| name.part == Part::Training) && path.is_dir()
}

/// Counts the samples of `index` that the run's listing has.
fn n_listed(index: &Index, bound: BoundData<'_>) -> usize {
    let Some(listed) = bound.listing() else {
        return 0;
    };

    let pairs = merge_join_by(index.entries(), listed.entries(), |here, there| {
        here.order().cmp(&there.order())
    });
    pairs.filter(|pair| matches!(pair, Both(..))).count()
}

/// Returns the samples of the run's listing, if `index` has all of them and more.
fn listed_part(index: &Index, bound: BoundData<'_>) -> Option<Index> {
    if index.n_samples() <= bound.info.n_samples {
        return None;
    }
    let listed = bound.listing()?;

    let mut samples = Vec::new();
    let mut late = Vec::new();
    let found = (0..).map(Sample).zip(index.entries());
    for pair in merge_join_by(found, listed.entries(), |(_, here), there| {
        here.order().cmp(&there.order())
    }) {
        match pair {
            Both((sample, _), _) => samples.push(sample),
            Left((_, entry)) if !is_numbered(entry.below) => late.push(entry.path()),
            _ => return None,
        }
    }

    let part = index.only(samples.into_iter(), describe_late(&late)?);
    (part.facts() == *bound.info).then_some(part)
}

/// Whether a name such as `1~2.jpg` tells namesakes apart. A new image may then have taken the name of a listed one.
fn is_numbered(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    stem.rsplit_once('~')
        .is_some_and(|(_, number)| number.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests;

//! A run owns its list of images: files that arrive after it began change nothing.
//!
//! | file in the run's folder | content |
//! | --- | --- |
//! | `data-FINGERPRINT.inventory` | the files and folders of the training images |
//! | `data-KEY.inventory` | those of the held-out images, for one value of `run.evaluate_on` |
//! | `data-KEY.annotations` | the [labels](super::annotated::Record) of evaluations on masks, for that value and the options of annotations |
//! | `data-FINGERPRINT.listing.gz` | the samples, which also fit a copy in another form, and a run without an inventory |
//!
//! If a list does not lead to the recorded fingerprint, a listed image is missing or has changed. Training images are then
//! refused, and held-out images are taken as they are now.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::EitherOrBoth::{Both, Left};
use itertools::merge_join_by;
use m2t_common::Recipe;
use m2t_common::note::Note;
use m2t_common::protocol::machine::DatasetInfo;
use m2t_common::recipe::sampler::Sample;

use super::inventory::Inventory;
use super::scan::describe_late;
use super::{Index, Opener, listing};
use crate::base::error::IndexError;
use crate::names::layout::LayoutRules;
use crate::names::location::Location;

/// Digits of a hash in the name of a file.
const N_DIGITS: usize = 16;

/// The data set of a run, and a folder with its lists: the output folder, or a daemon's copies.
#[derive(Clone, Copy, Debug)]
pub struct BoundData<'a> {
    pub info: &'a DatasetInfo,
    pub lists: &'a Path,
}

impl Opener<'_> {
    /// Opens the images that a run trains on, by the rules that it began with. If the run is `bound`, leaves out the files that
    /// have arrived since. The caller compares the result with the run's data set.
    pub fn open_for_run(
        self,
        data: &Path,
        recipe: &Recipe,
        bound: Option<BoundData<'_>>,
    ) -> Result<Index, IndexError> {
        let Some(BoundData { info, lists }) = bound else {
            return self.open_by_recipe(data, recipe, None);
        };
        let open = |opener: Opener<'_>| {
            let mut index = opener.open_by_recipe(data, recipe, Some(info))?;
            if index.facts() != *info
                && index.leaves_out_masks()
                && let Ok(earlier) =
                    opener
                        .with_rules(LayoutRules::Third)
                        .open_by_recipe(data, recipe, Some(info))
                && n_listed(&earlier, info, lists) > n_listed(&index, info, lists)
            {
                // The run began with its masks, and files have come or gone since.
                index = earlier;
            }
            Ok(listed_part(&index, info, lists)
                .unwrap_or(index)
                .with_lists(lists))
        };

        let Some(inventory) = Inventory::read(&lists.join(inventory_name(info))) else {
            return open(self);
        };
        match open(self.within(&inventory.paths)) {
            Ok(index) if index.facts() == *info => Ok(index),
            Err(error @ IndexError::Store(_)) => Err(error),
            // New files must neither take the place of a missing one, nor hide which one that is.
            Ok(known) => Ok(open(self)
                .ok()
                .filter(|all| all.facts() == *info)
                .unwrap_or(known)),
            Err(_) => open(self),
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

/// Counts the samples of `index` that the run's listing has.
fn n_listed(index: &Index, data: &DatasetInfo, lists: &Path) -> usize {
    let Ok(listed) = listing::read(&lists.join(listing_name(data))) else {
        return 0;
    };

    let pairs = merge_join_by(index.entries(), listed.entries(), |here, there| {
        here.order().cmp(&there.order())
    });
    pairs.filter(|pair| matches!(pair, Both(..))).count()
}

/// Returns the samples of the run's listing, if `index` has all of them and more.
fn listed_part(index: &Index, data: &DatasetInfo, lists: &Path) -> Option<Index> {
    if index.n_samples() <= data.n_samples {
        return None;
    }
    let listed = listing::read(&lists.join(listing_name(data))).ok()?;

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
    (part.facts() == *data).then_some(part)
}

/// Whether a name such as `1~2.jpg` tells namesakes apart. A new image may then have taken the name of a listed one.
fn is_numbered(path: &Path) -> bool {
    let stem = path.file_stem().unwrap_or_default().to_string_lossy();
    stem.rsplit_once('~')
        .is_some_and(|(_, number)| number.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests;

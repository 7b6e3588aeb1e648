//! A run owns its labels: annotations that arrive, change or vanish after it began change nothing.
//!
//! An evaluation needs only a few hundred images, so the record holds their class maps instead of the names of files. It finds
//! each image by its name and content, in any copy of the data.
//!
//! ```text
//! m2t data annotations 1
//! the `Record` as JSON, compressed with gzip
//! ```

use std::collections::{HashMap, HashSet};
use std::ffi::{OsStr, OsString};
use std::io::Read;
use std::path::Path;

use flate2::{Compression, read};
use itertools::Itertools;
use m2t_common::recipe::RunConfig;
use m2t_common::recipe::sampler::Sample;
use m2t_common::{Recipe, counted};
use m2t_system::parallel;
use serde::{Deserialize, Serialize};

use super::super::held_out::named_beside;
use super::super::merge::{self, Member};
use super::super::{Content, Index, run_lists, scan};
use super::split::index_of;
use super::survey::Survey;
use super::{AnnotatedImages, Annotations};
use crate::base::error::IndexError;
use crate::names::location::Location;
use crate::names::tree::Entry;

/// Masks are compared at this size, whatever the encoder's is.
pub const SIDE: usize = 224;
const HEADER: &[u8] = b"m2t data annotations 1\n";

/// The annotated images that evaluations use, with their labels.
pub struct Sampled {
    pub record: Record,
    /// One sample for each of [`Record::splits`]; `None` for a split without labels.
    pub images: [Option<Index>; 2],
}

/// See [`Annotations`] for the fields.
#[derive(Serialize, Deserialize)]
pub struct Record {
    pub classes: Vec<String>,
    pub only_boxes: bool,
    pub pretrains_on_held_out: bool,
    pub doubts: Vec<String>,
    /// The name of the held-out split, such as `val`.
    #[serde(default)]
    pub held_out_split: Option<String>,
    /// The training and the held-out labels. Each is shuffled, so its beginning is a fair sample.
    pub splits: [Vec<Label>; 2],
}

/// An image and its class map.
#[derive(Clone, Serialize, Deserialize)]
pub struct Label {
    name: OsString,
    size: u64,
    content: i64,
    /// Runs of equal cells, as length and class.
    runs: Vec<(u16, u16)>,
}

impl Sampled {
    /// Takes enough images for a probe in any number of folds, and for `most_held_out` others.
    pub fn of(found: &Annotations, most_held_out: u64) -> Result<Self, IndexError> {
        let most = RunConfig::MOST_MASKS[0];
        let n_alone = most + most.max(most_held_out);
        let n_training = if found.held_out.is_some() {
            2 * most
        } else {
            n_alone
        };

        let mut splits = [Vec::new(), Vec::new()];
        let mut images = [None, None];
        for (split, (all, n)) in [(&found.training, n_training), (&found.held_out, n_alone)]
            .iter()
            .enumerate()
        {
            let Some(all) = all else { continue };
            let samples = all.index.some(*n).into_iter();
            images[split] = Some(all.index.pick(samples.clone()));
            let n_threads = m2t_system::n_cores() as usize;
            splits[split] =
                parallel::try_map(n_threads, samples, || (), |(), sample| Label::of(all, sample))?;
        }

        let record = Record {
            classes: found.classes.clone(),
            only_boxes: found.only_boxes,
            pretrains_on_held_out: found.pretrains_on_held_out,
            doubts: found.doubts.clone(),
            held_out_split: found.held_out.as_ref().map(|images| images.split().to_owned()),
            splits,
        };
        Ok(Self { record, images })
    }

    /// Reads the annotations at `data` for a run that has no record. `train` are its training images there.
    pub fn of_data(data: &Path, recipe: &Recipe, train: &Index) -> Result<Option<Self>, IndexError> {
        // The run's inventory knows which files are late. But files that the user names count at any time.
        if recipe.run.annotations.is_empty()
            && recipe.run.named_held_out(train.root()).is_none()
            && let Some(known) = Self::read(data, recipe, train, &train.about.locations, None)?
        {
            return Ok(Some(known));
        }
        Self::read(data, recipe, train, &[], None)
    }

    /// Follows the run's record, and warns if the data no longer agree with it. Without a record, this is [`Self::of_data`].
    pub fn of_run(data: &Path, recipe: &Recipe, train: &Index) -> Result<Option<Self>, IndexError> {
        let name = run_lists::annotations_name(&train.facts(), recipe);
        let file = train.about.lists.as_ref().map(|lists| lists.join(name));
        let Some((mut record, file)) = file.and_then(|file| Some((Record::read(&file)?, file))) else {
            return Self::of_data(data, recipe, train);
        };

        let parts = match Self::read(data, recipe, train, &[], Some(&record)) {
            Err(error @ IndexError::Store(_)) => return Err(error),
            Ok(Some(now)) if now.record.labels().eq(record.labels()) => {
                now.images.into_iter().flatten().collect()
            }
            _ => {
                if run_lists::claim(&file.with_extension("noted")) {
                    tracing::warn!(
                        "ignoring the masks or boxes in {} that arrived, changed or were removed after the run began; \
                         hint: m2t probe --masks evaluates a checkpoint on the present ones",
                        data.display()
                    );
                }
                record.candidates(data, recipe, train)?
            }
        };

        let [training, held_out] = &mut record.splits;
        let images = [find_images(training, &parts)?, find_images(held_out, &parts)?];
        Ok(Some(Self { record, images }))
    }

    /// Leaves out a test split, unless the user has named it or the run's `record` has held-out images.
    fn read(
        data: &Path,
        recipe: &Recipe,
        train: &Index,
        begun: &[Location],
        record: Option<&Record>,
    ) -> Result<Option<Self>, IndexError> {
        let cache = &train.about.cache;
        let named = recipe.run.named_held_out(train.root());
        let survey = Survey::of(
            data,
            begun,
            named.as_deref(),
            &recipe.run.annotation_options(),
            cache,
        )?;
        let Some(mut found) = Annotations::of(survey, data, &recipe.images, cache)? else {
            return Ok(None);
        };
        if named.is_none() && record.is_none_or(|record| record.splits[1].is_empty()) {
            found.reserve_test_split();
        }
        Self::of(&found, RunConfig::MOST_MASKS[1]).map(Some)
    }
}

impl Record {
    /// Returns `None` if the file is missing or damaged.
    pub fn read(file: &Path) -> Option<Self> {
        Self::decode(&std::fs::read(file).ok()?)
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let mut json = Vec::new();
        read::GzDecoder::new(bytes.strip_prefix(HEADER)?)
            .read_to_end(&mut json)
            .ok()?;
        let record: Self = serde_json::from_slice(&json).ok()?;
        let are_whole = record
            .splits
            .iter()
            .flatten()
            .all(|label| label.class_map().len() == SIDE * SIDE);
        are_whole.then_some(record)
    }

    pub fn encode(&self) -> Vec<u8> {
        let json = serde_json::to_vec(self).expect("a record is plain data");
        let mut bytes = HEADER.to_vec();
        let compressed = read::GzEncoder::new(&json[..], Compression::fast()).read_to_end(&mut bytes);
        compressed.expect("memory can be read");
        bytes
    }

    /// Leaves out the names, which another copy of the data may not share.
    fn labels(&self) -> impl Iterator<Item = (i64, &[(u16, u16)])> {
        self.splits
            .iter()
            .flatten()
            .map(|label| (label.content, &label.runs[..]))
    }

    /// Returns indices that have every image which a label may belong to. No annotation is needed for that.
    fn candidates(&self, data: &Path, recipe: &Recipe, train: &Index) -> Result<Vec<Index>, IndexError> {
        let cache = &train.about.cache;
        let mut locations = Location::resolve(data, cache)?;
        let first = &locations[0];
        let beside = named_beside(&first.volume, &first.path(), &first.name())?;
        if let Some(path) = recipe.run.named_held_out(train.root()).or(beside)
            && Location::exists(&path, cache)?
        {
            locations.extend(Location::resolve(&path, cache)?);
        }

        let names = HashSet::<_>::from_iter(self.splits.iter().flatten().map(|label| label.key().0));
        let mut parts = vec![train.clone()];
        for location in &locations {
            let tree = scan::whole_tree(location, None)?;
            let is_wanted = |entry: &Entry| entry.kind.is_image() && names.contains(entry.name());
            if tree.entries.iter().any(is_wanted) {
                parts.push(index_of(
                    location,
                    &tree,
                    tree.entries.iter().positions(is_wanted),
                    cache,
                )?);
            }
        }
        Ok(parts)
    }
}

impl Label {
    /// Returns the classes of [`SIDE`]² cells.
    pub fn class_map(&self) -> Vec<u16> {
        let cells = |&(length, class): &(u16, u16)| std::iter::repeat_n(class, length.into());
        self.runs.iter().flat_map(cells).collect()
    }

    fn of(images: &AnnotatedImages, sample: Sample) -> Result<Self, IndexError> {
        let map = images.class_map(sample, SIDE as u32, SIDE as u32)?;
        let runs = map.chunk_by(PartialEq::eq).map(|run| (run.len() as u16, run[0]));

        let entry = images.index.entry(sample);
        Ok(Self {
            name: entry.path().into(),
            size: entry.size,
            content: content(&images.index, sample)?.unwrap_or_default(),
            runs: runs.collect(),
        })
    }

    fn key(&self) -> (&OsStr, u64) {
        (Path::new(&self.name).file_name().unwrap_or_default(), self.size)
    }
}

/// Returns the images of `labels` among the `parts`, in their order. Removes the labels whose image is gone.
fn find_images(labels: &mut Vec<Label>, parts: &[Index]) -> Result<Option<Index>, IndexError> {
    let mut namesakes: HashMap<_, _> = labels.iter().map(|label| (label.key(), Vec::new())).collect();
    for (part, index) in parts.iter().enumerate() {
        for (sample, entry) in (0..).map(Sample).zip(index.entries()) {
            if let Some(all) = namesakes.get_mut(&(entry.below.file_name().unwrap_or_default(), entry.size)) {
                all.push((part, sample));
            }
        }
    }

    let find = |label: &Label| {
        // Every clip of a video has a frame of this name, and perhaps of this size.
        let is_elsewhere = |(part, sample): &&(usize, Sample)| {
            !Path::new(&label.name).ends_with(parts[*part].entry(*sample).path())
        };
        for &(part, sample) in namesakes[&label.key()].iter().sorted_by_cached_key(is_elsewhere) {
            if content(&parts[part], sample)? == Some(label.content) {
                let below = label.name.clone().into();
                return Ok(Some(Member {
                    part,
                    sample,
                    class: "",
                    below,
                }));
            }
        }
        Ok::<_, IndexError>(None)
    };
    let members = parallel::io(labels.iter(), find)?;

    let mut are_found = members.iter().map(Option::is_some);
    let gone = Vec::from_iter(labels.extract_if(.., |_| are_found.next() == Some(false)));
    if let Some(first) = gone.first() {
        tracing::warn!(
            "leaving out {} that changed or were removed after the run began, such as {}; hint: restore them, or \
             later evaluations cannot be compared with earlier ones",
            counted(gone.len() as u64, "annotated image"),
            first.name.display()
        );
    }
    if labels.is_empty() {
        return Ok(None);
    }

    let index = merge::regroup(parts, members.into_iter().flatten().collect());
    let samples: HashMap<_, _> = index.entries().map(|entry| entry.path()).zip(0..).collect();
    Ok(Some(index.pick(
        labels.iter().map(|label| Sample(samples[Path::new(&label.name)])),
    )))
}

/// Returns `None` if the file cannot be read.
fn content(index: &Index, sample: Sample) -> Result<Option<i64>, IndexError> {
    let mut bytes = Vec::new();
    Ok(index
        .try_read_file(sample, &mut bytes)?
        .ok()
        .map(|()| Content::of(&bytes).0))
}

#[cfg(test)]
mod tests;

//! The images of a data set that have masks, polygons or boxes, and the class of each of their pixels.
//!
//! Nothing here is cached: [`Annotations::open`] lists the data again, and reads every annotation. A run follows its [`Record`].

mod inspection;
mod record;
mod split;
mod survey;

use std::collections::HashSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use itertools::Itertools;
use m2t_common::counted;
use m2t_common::note::Note;
use m2t_common::quality::evaluation::TEST_SPLIT;
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{AnnotationOptions, ImageRules};
use m2t_labels::part_name::Part;
use m2t_pictures::class_map::{Object, Shape, numbers_objects};
use m2t_pictures::legend::{Histogram, Legend};
use m2t_system::parallel;
use serde::Serialize;

use crate::base::cache::Cache;
use crate::base::error::{DamagedFile, IndexError};
use crate::names::annotations::Content;
use crate::names::layout::some_of;
use split::Shared;
use survey::{Item, Site, Survey};

pub use crate::names::annotations::Format;
pub use m2t_pictures::class_map::IGNORE;
pub use record::{Label, Record, SIDE, Sampled};
pub use split::AnnotatedImages;
pub(crate) use survey::annotated_tree;

/// The shares of the classes are counted on at most so many rows and columns of an image.
const COUNTED_SIDE: u32 = 256;
/// So many masks show whether their values number objects.
const SAMPLED_MASKS: u64 = 40;

/// The annotated images of a data set.
#[derive(Clone)]
pub struct Annotations {
    /// `None` if only held-out images are annotated.
    pub training: Option<AnnotatedImages>,
    /// The first held-out split that has annotations, such as `val` before `test`.
    pub held_out: Option<AnnotatedImages>,
    /// Whether a run on the data trains on some of the held-out images, because no folder keeps them apart.
    pub pretrains_on_held_out: bool,
    /// The name of each class number.
    pub classes: Vec<String>,
    /// Whether all labels are boxes, which cover more than their objects.
    pub only_boxes: bool,
    /// What was guessed or left out.
    pub notes: Vec<Note>,
    /// The warnings among the notes that a verdict repeats, because the annotations may not mean what they are taken for.
    pub doubts: Vec<String>,
    files: HashSet<PathBuf>,
    invalid: Vec<DamagedFile>,
    format: Format,
    without_image: Vec<PathBuf>,
    without_annotation: Vec<PathBuf>,
}

/// What `m2t data check` reports. Paths are relative to the data.
#[derive(Debug, Serialize)]
pub struct AnnotationReport {
    pub format: Format,
    pub only_boxes: bool,
    pub n_training: u64,
    pub n_held_out: u64,
    pub classes: Vec<ClassShare>,
    pub ignored_share: f64,
    /// Annotations that fit no image, or several.
    pub without_image: Vec<String>,
    pub without_annotation: Vec<String>,
    /// Annotations that cannot be used. Their images are unlabelled.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub invalid: Vec<DamagedFile>,
    /// The files that were read. Unlike the other paths, these begin with that of the data.
    #[serde(skip)]
    pub files: HashSet<PathBuf>,
}

#[derive(Debug, Serialize)]
pub struct ClassShare {
    pub name: String,
    /// Its share of all pixels of the annotated images, 0 to 1.
    pub share: f64,
}

impl Annotations {
    /// Opens the annotations at `data`, which is whatever `--data` takes. Returns `None` if there are none.
    ///
    /// `held_out` names other held-out images than the layout finds. They lie within `data`, or bring their own annotations.
    pub fn open(
        data: &Path,
        held_out: Option<&Path>,
        rules: &ImageRules,
        options: &AnnotationOptions,
        cache: &Cache,
    ) -> Result<Option<Self>, IndexError> {
        Self::of(
            Survey::of(data, &[], held_out, options, cache)?,
            data,
            rules,
            cache,
        )
    }

    fn of(
        mut survey: Survey,
        data: &Path,
        rules: &ImageRules,
        cache: &Cache,
    ) -> Result<Option<Self>, IndexError> {
        let options = &survey.options.clone();
        let Some(format) = survey.sites.first().map(|site| site.format) else {
            return Ok(None);
        };

        survey.inspect(rules, options)?;
        let mut notes = describe_left_out(&survey);
        if options.skip_empty {
            survey.items.retain(|item| !item.has_no_object());
        }
        let mut classes = survey.classes.sort(objects(&mut survey.items).collect());
        let without_annotation = images_without_annotation(&survey.sites, &survey.items);
        notes.extend(keep_one_held_out_split(&survey.sites, &mut survey.items));
        let mut doubts = Vec::from_iter(doubt_empty(&survey.items));

        let mut legend = Legend::default();
        if format == Format::Masks {
            legend = read_legend(&mut survey, options).map_err(|problem| survey.not_read(problem))?;
            classes.clone_from(&legend.names);
            notes.extend_from_slice(&legend.notes);
        }
        let only_boxes = format != Format::Masks
            && objects(&mut survey.items).all(|object| matches!(object.shape, Shape::Box(_)));
        if let [only] = &classes[..] {
            notes.push(Note::Warning(format!(
                "the annotations have only the class {only}, so they tell no pixels apart"
            )));
        }

        let shared = Arc::new(Shared {
            ignored: ignored_classes(&classes, options)
                .map_err(|problem| IndexError::of_annotations(data, problem))?,
            sites: survey.sites,
            legend,
            rules: *rules,
        });
        let open = |items: Vec<Item>| match items.is_empty() {
            true => Ok(None),
            false => AnnotatedImages::new(items, &shared, cache).map(Some),
        };
        let (training, held_out): (Vec<_>, _) = survey
            .items
            .into_iter()
            .partition(|item| item.split == Part::Training);
        let pretrains_on_held_out = held_out.iter().any(|item| item.is_pretrained_on);
        let training = open(training)?;
        let held_out = open(held_out)?;

        if let Some(images) = training.as_ref().or(held_out.as_ref())
            && format == Format::Masks
            && classes.len() > 2
        {
            doubts.extend(doubt_blobs(images));
        }
        notes.extend(doubts.iter().cloned().map(Note::Warning));
        Ok(Some(Self {
            pretrains_on_held_out,
            training,
            held_out,
            classes,
            only_boxes,
            notes,
            doubts,
            files: survey.files,
            invalid: survey.invalid,
            format,
            without_image: survey.unmatched,
            without_annotation,
        }))
    }

    /// Leaves out a held-out split that is called `test`, on which a run must not select its checkpoints. Returns whether it has.
    pub fn reserve_test_split(&mut self) -> bool {
        let reserved = self.held_out.take_if(|images| images.split() == TEST_SPLIT);
        self.pretrains_on_held_out &= reserved.is_none();
        reserved.is_some()
    }

    /// Makes the class map of every image, and counts its pixels.
    pub fn check(&self, n_threads: usize) -> Result<AnnotationReport, IndexError> {
        // The last count is that of the ignored pixels.
        let mut n_pixels = vec![0.0; self.classes.len() + 1];
        for images in self.training.iter().chain(&self.held_out) {
            let samples = (0..images.index.n_samples()).map(Sample);
            let counts = parallel::try_map(
                n_threads,
                samples,
                || (),
                |(), sample| count_pixels(images, sample),
            )?;
            for (class, n) in counts.into_iter().flatten() {
                n_pixels[usize::from(class).min(self.classes.len())] += n;
            }
        }

        let total = n_pixels.iter().sum::<f64>().max(1.0);
        let classes = self.classes.iter().zip(&n_pixels);
        let n_images = |split: Option<&AnnotatedImages>| split.map_or(0, |images| images.index.n_samples());
        let texts = |paths: &[PathBuf]| paths.iter().map(|path| path.display().to_string()).collect();
        Ok(AnnotationReport {
            format: self.format,
            only_boxes: self.only_boxes,
            n_training: n_images(self.training.as_ref()),
            n_held_out: n_images(self.held_out.as_ref()),
            classes: classes
                .map(|(name, n)| ClassShare {
                    name: name.clone(),
                    share: n / total,
                })
                .collect(),
            ignored_share: n_pixels[self.classes.len()] / total,
            without_image: texts(&self.without_image),
            without_annotation: texts(&self.without_annotation),
            invalid: self.invalid.clone(),
            files: self.files.clone(),
        })
    }
}

fn describe_left_out(survey: &Survey) -> Vec<Note> {
    let mut notes = survey.notes.clone();
    if let Some(first) = survey.unmatched.first() {
        notes.push(Note::Warning(format!(
            "leaving out {} with no image or with several, such as {}; an annotation needs the name of its image",
            counted(survey.unmatched.len() as u64, "annotation"), first.display()
        )));
    }
    if let Some(DamagedFile { path, reason }) = survey.invalid.first() {
        notes.push(Note::Warning(format!(
            "leaving out {}, which m2t data check lists, such as {}: {reason}",
            counted(survey.invalid.len() as u64, "invalid annotation"),
            path.display()
        )));
    }
    notes
}

/// Labelling tools also export the images that nobody has annotated yet.
fn doubt_empty(items: &[Item]) -> Option<String> {
    let n_empty = items.iter().filter(|item| item.has_no_object()).count();
    (2 * n_empty > items.len()).then(|| format!(
        "{n_empty} of {} annotated images have no object and count as background, so add --skip-empty if nobody has annotated them",
        items.len()
    ))
}

fn doubt_blobs(images: &AnnotatedImages) -> Option<String> {
    let samples = images.index.some(SAMPLED_MASKS).into_iter();
    let maps = samples.filter_map(|sample| images.class_map(sample, COUNTED_SIDE, COUNTED_SIDE).ok());
    let doubt = "each value of the masks is one blob and counts as a class, so add --instance-masks if the values number objects";
    numbers_objects(maps, COUNTED_SIDE as usize).then(|| doubt.to_owned())
}

fn ignored_classes(classes: &[String], options: &AnnotationOptions) -> Result<Vec<u16>, String> {
    let number = |name: &String| {
        let place = classes.iter().position(|class| class == name);
        place.map(|place| place as u16).ok_or_else(|| {
            format!(
                "they have no class {name}; give --ignore-class one of {}",
                some_of(classes.iter())
            )
        })
    };
    options.ignore_classes.iter().map(number).collect()
}

fn images_without_annotation(sites: &[Site], items: &[Item]) -> Vec<PathBuf> {
    let annotated: HashSet<_> = items
        .iter()
        .map(|item| (item.site, item.annotation.image))
        .collect();

    let mut paths = Vec::new();
    for (number, site) in sites.iter().enumerate() {
        for (image, entry) in site.tree.entries.iter().enumerate() {
            if entry.kind.is_image() && !annotated.contains(&(number, image)) {
                paths.push(entry.path.clone());
            }
        }
    }
    paths.sort();
    paths
}

fn keep_one_held_out_split(sites: &[Site], items: &mut Vec<Item>) -> Vec<Note> {
    let describe = |items: Vec<&Item>| {
        let paths = items
            .iter()
            .map(|item| &sites[item.site].tree.entries[item.annotation.image].path);
        let images = counted(items.len() as u64, "annotated image");
        Some(format!("{images}, such as {}", paths.min()?.display()))
    };
    let held_out = items.iter().filter(|item| item.split != Part::Training);
    let Some(best) = held_out.clone().map(|item| item.split).min() else {
        return Vec::new();
    };

    let mut notes = Vec::new();
    if let Some(images) = describe(held_out.clone().filter(|item| item.split > best).collect()) {
        notes.push(Note::Info(format!(
            "only one held-out split is used; leaving out {images}"
        )));
    }
    if let Some(images) = describe(
        held_out
            .filter(|item| item.split == best && item.is_pretrained_on)
            .collect(),
    ) {
        notes.push(Note::Info(format!(
            "only the labels are held out of {images}; pretraining uses all images in their folder"
        )));
    }

    items.retain(|item| item.split <= best);
    notes
}

fn read_legend(survey: &mut Survey, options: &AnnotationOptions) -> Result<Legend, String> {
    let mut all = Histogram::default();
    for item in &mut survey.items {
        all.merge(std::mem::take(&mut item.values))?;
    }

    // The inspection numbers a mask by its site and its file.
    let sites = &survey.sites;
    let file = |number: usize| {
        sites[number % sites.len()].tree.entries[number / sites.len()]
            .path
            .display()
            .to_string()
    };
    match options.instance_masks {
        true => Ok(Legend::of_objects(&all)),
        false => Legend::of(&all, &file),
    }
}

fn objects(items: &mut [Item]) -> impl Iterator<Item = &mut Object> {
    items
        .iter_mut()
        .flat_map(|item| match &mut item.annotation.content {
            Content::Mask | Content::Invalid(_) => &mut [],
            Content::Objects(objects, _) => &mut objects[..],
        })
}

/// Returns the classes of an image, each with its number of pixels.
fn count_pixels(images: &AnnotatedImages, sample: Sample) -> Result<Vec<(u16, f64)>, IndexError> {
    let image = match images.geometry(sample) {
        Ok(Some(image)) => image,
        // The check of the images reports it.
        Ok(None) | Err(IndexError::Read { .. }) => return Ok(Vec::new()),
        Err(error) => return Err(error),
    };

    let size = image.upright_size();
    let map = images.class_map_of(sample, image, size.map(|side| side.min(COUNTED_SIDE)))?;
    let per_cell = f64::from(size[0]) * f64::from(size[1]) / map.len() as f64;
    let runs = map
        .chunk_by(PartialEq::eq)
        .map(|run| (run[0], run.len() as f64 * per_cell));
    Ok(runs.into_grouping_map().sum().into_iter().collect())
}

#[cfg(test)]
mod tests;

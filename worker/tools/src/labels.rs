//! The labels of `predict`, `choose` and `export`: their options, and the classifier that is fitted to them.

mod summary;

use std::collections::HashSet;
use std::path::PathBuf;

use anyhow::{bail, ensure};
use itertools::Itertools;
use m2t_common::counted;
use m2t_common::recipe::sampler::Sample;
use m2t_data::decode::DecodeRules;
use m2t_data::duplicates::{self, Duplicates};
use m2t_data::file_names::shell_word;
use m2t_data::given::GivenImages;
use m2t_data::labelled::{LabelRequest, LabelledImages};
use m2t_data::labels::TableOptions;
use m2t_data::{Cache, held_out};
use m2t_encoder::evaluation::grouping::{Folders, Grouping, Member};

use super::data_notes;
use super::feature_source::{FeatureSource, Rows};
use crate::labelling::classifier::{Classifier, Learner, N_FOLDS, even_folds};
use crate::labelling::expectation::Expectation;
use crate::labelling::{Examples, N_CONSIDERED};

pub(super) use summary::Summary;

#[derive(Clone, Debug, clap::Args)]
#[command(next_help_heading = "Labels")]
pub(super) struct LabelOptions {
    /// Labelled images: a folder with one folder per class, a table, COCO, or an export of Label Studio or CVAT. May be given several times
    #[arg(long, value_name = "DIR|FILE")]
    pub(super) labels: Vec<PathBuf>,
    /// Images that the rows of a table name, and over which labels spread [default: IMAGES, if the command has any; a row
    /// may also be the path of a file]
    #[arg(long, value_name = "DIR", requires = "labels")]
    pool: Vec<PathBuf>,
    /// Column with the names or paths of the images: its header, or its number from 1 [default: the one that names them]
    #[arg(long, value_name = "COLUMN", requires = "labels")]
    image_column: Option<String>,
    /// Column with the classes: its header, or its number from 1 [default: by its header, or the only other one]
    #[arg(long, value_name = "COLUMN", requires = "labels")]
    class_column: Option<String>,
    /// Encoding of the tables, such as windows-1252 [default: UTF-8, or UTF-16 with a byte order mark]
    #[arg(long, value_name = "NAME", requires = "labels")]
    encoding: Option<String>,
    /// Skip and count the images that have several classes, instead of refusing the labels
    #[arg(long, requires = "labels")]
    skip_multilabel: bool,
}

/// The labelled images of a command.
pub(super) struct Labels {
    pub(super) images: LabelledImages,
    /// The images of `--pool`.
    pub(super) pool: Option<GivenImages>,
}

impl LabelOptions {
    /// Returns the options as they are typed, each after a space.
    pub(super) fn as_words(&self) -> String {
        let mut words = String::new();
        for (option, paths) in [("labels", &self.labels), ("pool", &self.pool)] {
            words.extend(
                paths
                    .iter()
                    .map(|path| format!(" --{option} {}", shell_word(path))),
            );
        }
        for (option, value) in [
            ("image-column", &self.image_column),
            ("class-column", &self.class_column),
            ("encoding", &self.encoding),
        ] {
            words.extend(
                value
                    .iter()
                    .map(|value| format!(" --{option} {}", shell_word(value.as_ref()))),
            );
        }
        if self.skip_multilabel {
            words += " --skip-multilabel";
        }
        words
    }

    /// `images` are those that the command works on. Returns `None` without `--labels`.
    pub(super) fn open(&self, images: Option<&GivenImages>) -> anyhow::Result<Option<Labels>> {
        if self.labels.is_empty() {
            return Ok(None);
        }
        let pool = match self.pool.is_empty() {
            true => None,
            false => Some(data_notes::open_given(&self.pool, &[])?),
        };

        let table = &TableOptions {
            image_column: self.image_column.clone(),
            class_column: self.class_column.clone(),
            encoding: self.encoding.clone(),
            ignores_split: true,
            skips_multilabel: self.skip_multilabel,
        };
        let request = LabelRequest {
            paths: &self.labels,
            pool: pool.as_ref().or(images),
            is_pool_named: pool.is_some(),
            table,
        };
        let images = LabelledImages::open(&request, &Cache::usual())?;

        if let Some(of_folders) = &images.of_folders {
            data_notes::tell(of_folders);
            data_notes::tell_classes(of_folders);
        }
        for (table, note) in &images.notes {
            data_notes::tell_note(table, note);
        }
        Ok(Some(Labels { images, pool }))
    }
}

impl Labels {
    pub(super) fn require_two_classes(&self) -> anyhow::Result<()> {
        let index = &self.images.index;
        if self.images.has_table && !index.has_labels() {
            let class = index.classes().next().unwrap_or_default();
            bail!("all labels have the class {class:?}; label images of a second class");
        }
        Ok(held_out::require_labels(index)?)
    }

    /// Returns the features of the labelled images, and their rows as examples.
    pub(super) fn examples(&self, source: &FeatureSource) -> anyhow::Result<(Rows, Examples)> {
        let index = &self.images.index;
        let rows = source.rows(index, &(0..index.n_samples()).map(Sample).collect_vec())?;
        let classes = rows
            .samples
            .iter()
            .map(|sample| index.entry(*sample).class)
            .collect_vec();

        let root = index.root().display();
        ensure!(!classes.is_empty(), "no image in {root} can be decoded");
        let present: HashSet<&u32> = classes.iter().collect();
        if let Some((_, name)) = (0..)
            .zip(index.classes())
            .find(|(class, _)| !present.contains(class))
        {
            bail!("no image of the class {name} in {root} can be decoded; replace them, or remove the class");
        }

        let examples = Examples {
            features: rows.features.shallow_clone(),
            classes,
            n_classes: index.n_classes(),
        };
        Ok((rows, examples))
    }

    /// Returns the features of the images over which the labels spread: those of `pool` that have none, or a sample of them.
    pub(super) fn unlabelled(&self, source: &FeatureSource, pool: &GivenImages) -> anyhow::Result<Rows> {
        let labelled: HashSet<Sample> = pool
            .samples_at(&self.images.places())
            .into_iter()
            .flatten()
            .collect();
        let mut samples = pool.index.some(N_CONSIDERED);
        samples.retain(|sample| !labelled.contains(sample));
        samples.sort_unstable();
        source.rows(&pool.index, &samples)
    }

    /// Fits the classifier, and warns of all that is doubtful about the labels.
    pub(super) fn fit(
        &self,
        source: &FeatureSource,
        unlabelled: Option<&Rows>,
    ) -> anyhow::Result<(Classifier, Summary)> {
        let index = &self.images.index;
        let (rows, examples) = self.examples(source)?;
        let grouping = find_groups(&self.images, &rows.samples, source.decoding(index)?)?;
        let folds = match &grouping {
            Some(grouping) => grouping.folds(N_FOLDS),
            None => even_folds(&examples.classes),
        };

        if let Some(unlabelled) = unlabelled {
            tracing::info!(
                "spreading {} labels over {} other images",
                rows.samples.len(),
                unlabelled.samples.len()
            );
        }
        let learner = Learner::new(&examples, unlabelled.map(|unlabelled| &unlabelled.features))?;
        let (classifier, unseen) = learner.calibrate(&folds)?;

        let draws = rows
            .samples
            .iter()
            .map(|sample| self.images.draws[sample.0 as usize])
            .collect_vec();
        let mut expectation = Expectation::new(&examples, &draws, &unseen);
        if let Some((grouping, accuracy)) = grouping.zip(expectation.accuracy.as_mut()) {
            // The frames of a clip are right or wrong together.
            let places = expectation.hits.iter().map(|hit| usize::from(!hit)).collect_vec();
            let outcomes = grouping.outcomes(String::new(), &places);
            let of_clips = outcomes.standard_error(rows.samples.len() as u64).unwrap_or(0.0);
            accuracy.standard_error = accuracy.standard_error.max(of_clips);
        }

        let summary = Summary::new(index, &rows.samples, &expectation);
        summary.warn();
        Ok((classifier, summary))
    }
}

// The labelled images that cross-validation must keep in one fold.

/// Groups the `samples` by their folders and duplicates. Returns `None` for a table whose images are all independent.
fn find_groups(
    images: &LabelledImages,
    samples: &[Sample],
    decoding: DecodeRules,
) -> anyhow::Result<Option<Grouping>> {
    let index = images.index.pick(samples.iter().copied());
    let threads = usize::try_from(tch::get_num_threads()).unwrap_or(1);
    let sketches = duplicates::sketches(&index, decoding, threads, &|| ())?;
    let found = Duplicates::among(&[&index], &sketches, threads);

    // Below a class folder, a further folder holds a clip. The folders in a table's paths may mean anything.
    let folders = Folders::of(&[&images.index]);
    let members = index.entries().zip(found.groups.firsts());
    let members = members
        .map(|(entry, photograph)| Member {
            class: entry.class,
            folder: folders.find(entry).filter(|_| !images.has_table),
            photograph,
        })
        .collect_vec();
    let mut grouping = Grouping::new(&members);

    if let Some(pair) = found.pairs.first() {
        let [one, other] = pair.images.map(|image| index.locate(Sample(image as u64)));
        let finding = format!(
            "the {} labelled images include {}, such as {} of {}",
            samples.len(),
            counted(found.pairs.len() as u64, "duplicate"),
            other.display(),
            one.display()
        );
        if grouping.is_dominated() {
            tracing::warn!("accuracy and confidence may be too high: {finding}; label more varied images");
            grouping = Grouping::by_folders(&members);
        } else {
            tracing::warn!("{finding}; cross-validation keeps the copies of a photograph in one fold");
        }
    }

    Ok((!images.has_table || grouping.has_groups()).then_some(grouping))
}

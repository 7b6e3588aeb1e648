//! Fits a classifier to a few labelled images, and labels other images with it.

use std::collections::HashMap;
use std::fmt;
use std::fs;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use itertools::Itertools;
use m2t_common::counted;
use m2t_common::recipe::sampler::Sample;
use m2t_data::file_names::shell_word;
use m2t_data::given::GivenImages;
use m2t_system::{OutputError, OutputKind};
use m2t_weights::export::{ExportEncoder, Head};
use m2t_weights::import::pretrained;
use serde::Serialize;
use tch::Tensor;

use super::data_notes;
use super::encoder_options::EncoderOptions;
use super::feature_source::{FeatureSource, Rows};
use super::labels::{LabelOptions, Labels, Summary};
use super::table::{Table, text};
use super::trained_head::TrainedHead;
use crate::labelling::classifier::{Classifier, Guess};

const COLUMNS: [&str; 3] = ["file", "class", "confidence"];
const DETAILS: [&str; 3] = ["second_class", "second_confidence", "label"];
const TABLE: OutputKind = OutputKind("a table of predictions");

pub const HELP: &str = "Examples:
  m2t predict outputs/demo photographs --labels labels.csv --spread --to predictions.csv
  m2t predict facebook/dinov2-small photographs --labels few --to predictions.csv
  m2t predict classifier.safetensors new.jpg --to predictions.csv

The table has the columns file, class and confidence, and a row for every image. An image that cannot be decoded has no
class. `m2t choose` says which images to label, and `m2t export --labels` writes the same classifier as a model.";

#[derive(Clone, Debug, clap::Args)]
pub struct PredictOptions {
    /// Output folder of a run, for its newest checkpoint; folder of a checkpoint; a backbone file or other pretrained
    /// model: a file, a folder, or hf://owner/name on the Hugging Face hub; or a file of features. A linear evaluation, or an export
    /// that has a classifier, needs no --labels
    #[arg(value_name = "ENCODER")]
    source: PathBuf,
    /// Images to label: folders, packs, archives, files, or a .txt with a path on each line
    #[arg(required = true)]
    images: Vec<PathBuf>,
    /// CSV file to write
    #[arg(short = 'o', long, visible_alias = "output", value_name = "FILE")]
    to: PathBuf,
    /// Learn from the images without a label too, by spreading the labels over their neighbours
    #[arg(long, requires = "labels")]
    spread: bool,
    /// Add columns with the second guess, and with the label that an image was given
    #[arg(long)]
    details: bool,
    /// Network whose encoder to use
    #[arg(long, default_value = "teacher")]
    side: ExportEncoder,
    /// Print the summary as a line of JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    encoder: EncoderOptions,
    #[command(flatten)]
    labels: LabelOptions,
}

/// The summary of a table of predictions.
#[derive(Clone, Debug, Serialize)]
pub struct Predicted {
    #[serde(skip)]
    to: PathBuf,
    #[serde(skip)]
    choose_command: String,
    n_images: u64,
    /// Images that cannot be decoded.
    n_without_class: u64,
    #[serde(flatten)]
    summary: Summary,
}

/// The two likeliest classes of each image, unless it cannot be decoded.
type Guesses = Vec<Option<[Guess; 2]>>;

/// Writes the table completely or not at all.
pub fn write(options: &PredictOptions) -> anyhow::Result<Predicted> {
    is_edited(&options.to)?;
    let images = data_notes::open_given(&options.images, &options.encoder.annotated.annotations)?;
    let labels = options.labels.open(Some(&images))?;

    let (guesses, mut summary) = match &labels {
        Some(labels) => by_labels(options, &images, labels)?,
        None => by_own_head(options, &images)?,
    };
    let n_with_class = guesses.iter().flatten().count() as u64;
    ensure!(
        n_with_class > 0,
        "no image in {} can be decoded",
        options.images[0].display()
    );

    let given = labels
        .filter(|_| options.details)
        .map(|labels| given_labels(&images, &labels))
        .unwrap_or_default();
    let mut table =
        Table::with_header(&[&COLUMNS[..], if options.details { &DETAILS } else { &[] }].concat());
    for (sample, guesses) in (0..).map(Sample).zip(&guesses) {
        let mut row = vec![text(images.name(sample).as_os_str().as_encoded_bytes())];
        row.extend(cells(guesses.map(|[first, _]| first), &summary));
        if options.details {
            row.extend(cells(guesses.map(|[_, second]| second), &summary));
            row.push(text(given.get(&sample).map_or("", String::as_str)));
        }
        table.push(&row);
    }
    if is_edited(&options.to)? {
        keep(&options.to)?;
    }
    table.write(TABLE, &options.to)?;

    summary.count(guesses.iter().flatten().map(|[first, _]| first.class));
    Ok(Predicted {
        to: options.to.clone(),
        choose_command: choose_command(options),
        n_images: images.index.n_samples(),
        n_without_class: images.index.n_samples() - n_with_class,
        summary,
    })
}

/// Returns the command that draws random images to label, into a file that does not exist yet.
fn choose_command(options: &PredictOptions) -> String {
    let mut to = PathBuf::from("random.csv");
    let mut number = 1;
    while to.exists() {
        number += 1;
        to = format!("random-{number}.csv").into();
    }

    let inputs = std::iter::once(&options.source).chain(&options.images);
    format!(
        "m2t choose {}{}{} --random 40 --to {}",
        inputs.map(|path| shell_word(path)).join(" "),
        options.encoder.as_words(options.side),
        options.labels.as_words(),
        to.display()
    )
}

/// People correct a table of predictions, and learn from it again. Any other file in its place is refused.
fn is_edited(to: &Path) -> Result<bool, OutputError> {
    match TABLE.check(to) {
        Err(OutputError::Edited(_)) => Ok(true),
        checked => checked.map(|()| false),
    }
}

/// Renames the table to `NAME.kept.csv`, or to `NAME.kept-2.csv` if that exists.
fn keep(table: &Path) -> anyhow::Result<()> {
    let ending = table.extension().unwrap_or("csv".as_ref()).display();
    let mut kept = table.with_extension(format!("kept.{ending}"));
    let mut number = 1;
    while kept.symlink_metadata().is_ok() {
        number += 1;
        kept = table.with_extension(format!("kept-{number}.{ending}"));
    }

    fs::rename(table, &kept).with_context(|| format!("cannot keep {}", table.display()))?;
    tracing::warn!(
        "{} was edited, so it is kept as {}",
        table.display(),
        kept.display()
    );
    Ok(())
}

fn by_labels(
    options: &PredictOptions,
    images: &GivenImages,
    labels: &Labels,
) -> anyhow::Result<(Guesses, Summary)> {
    labels.require_two_classes()?;
    let mut sets = vec![&labels.images.index, &images.index];
    sets.extend(labels.pool.as_ref().map(|pool| &pool.index));
    let source = FeatureSource::open(&options.source, options.side, &options.encoder, &sets)?;

    let unlabelled = match options.spread {
        true => Some(labels.unlabelled(&source, labels.pool.as_ref().unwrap_or(images))?),
        false => None,
    };
    let (classifier, summary) = labels.fit(&source, unlabelled.as_ref())?;

    let computed = unlabelled.filter(|_| labels.pool.is_none());
    Ok((classify(&classifier, &source, images, computed)?, summary))
}

/// Takes the head of a linear evaluation, or the classifier that `m2t export` wrote behind the encoder.
fn by_own_head(options: &PredictOptions, images: &GivenImages) -> anyhow::Result<(Guesses, Summary)> {
    let (mut source, head) = match TrainedHead::open(&options.source)? {
        Some(trained) => {
            ensure!(
                !options.encoder.best && [ExportEncoder::Teacher, trained.side].contains(&options.side),
                "{} has one head on one encoder; leave out --best and --side",
                options.source.display()
            );
            let encoder = EncoderOptions {
                pixels: options.encoder.pixels.or(Some(trained.pixels())),
                ..options.encoder.clone()
            };
            let source = FeatureSource::open(&trained.encoder, trained.side, &encoder, &[&images.index])?;
            (source, trained.head())
        }
        None => open_export(options, images)?,
    };

    if let FeatureSource::Encoder(own) = &mut source {
        own.opened.encoder.widen_to(head.width() as i64);
    }
    let classifier = Classifier {
        weight: Tensor::from_slice(&head.weight).view([head.classes.len() as i64, -1]),
        bias: Tensor::from_slice(&head.bias),
    };
    ensure!(
        classifier.weight.size()[1] == source.width(),
        "the classifier of {} does not fit its encoder; export it again",
        options.source.display()
    );
    Ok((
        classify(&classifier, &source, images, None)?,
        Summary::of_classes(head.classes),
    ))
}

fn open_export(options: &PredictOptions, images: &GivenImages) -> anyhow::Result<(FeatureSource, Head)> {
    let source = FeatureSource::open(&options.source, options.side, &options.encoder, &[&images.index])?;
    let head = match source {
        FeatureSource::Encoder(_) if pretrained::is_model(&options.source)? => {
            pretrained::read_head(&options.source)?
        }
        _ => None,
    };
    let head = head.with_context(|| {
        format!(
            "{} has no classifier of m2t export; name some labelled images with --labels",
            options.source.display()
        )
    })?;
    Ok((source, head))
}

/// The features of some of the images may be `computed` already.
fn classify(
    classifier: &Classifier,
    source: &FeatureSource,
    images: &GivenImages,
    computed: Option<Rows>,
) -> anyhow::Result<Guesses> {
    let mut guesses = vec![None; images.index.n_samples() as usize];
    if let Some(rows) = computed {
        enter(&mut guesses, classifier, &rows);
    }

    let others = guesses
        .iter()
        .positions(Option::is_none)
        .map(|image| Sample(image as u64))
        .collect_vec();
    source.for_each(&images.index, &others, |rows| {
        enter(&mut guesses, classifier, &rows);
    })?;
    Ok(guesses)
}

fn enter(guesses: &mut Guesses, classifier: &Classifier, rows: &Rows) {
    for (sample, guess) in rows.samples.iter().zip(classifier.classify(&rows.features)) {
        guesses[sample.0 as usize] = Some(guess);
    }
}

/// Returns the labels of those among `images` that have one.
fn given_labels(images: &GivenImages, labels: &Labels) -> HashMap<Sample, String> {
    let samples = images.samples_at(&labels.images.places());
    let pairs = samples.into_iter().zip(labels.images.index.entries());
    pairs
        .filter_map(|(sample, entry)| Some((sample?, entry.class_name.to_owned())))
        .collect()
}

fn cells(guess: Option<Guess>, summary: &Summary) -> [Vec<u8>; 2] {
    match guess {
        Some(Guess { class, confidence }) => [
            text(&summary.classes[class as usize]),
            format!("{confidence:.4}").into_bytes(),
        ],
        None => [text(""), Vec::new()],
    }
}

impl fmt::Display for Predicted {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "wrote {}: {}",
            self.to.display(),
            counted(self.n_images, "image")
        )?;
        if self.n_without_class > 0 {
            write!(
                f,
                "; no class for {}, which cannot be decoded",
                self.n_without_class
            )?;
        }
        write!(f, "\n{}", self.summary)?;

        if self.summary.lacks_random_labels() {
            write!(
                f,
                "\nhint: to measure the accuracy, label some random images too:\n  {}",
                self.choose_command
            )?;
        }
        Ok(())
    }
}

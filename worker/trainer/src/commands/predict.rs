//! Fits a classifier to a few labelled images, and labels a folder with it.

mod table;

use std::fmt;
use std::path::PathBuf;

use m2t_common::counted;
use m2t_common::quality::evaluation::{Outcomes, shown_error};
use m2t_data::{Index, held_out};
use m2t_weights::export::{ExportEncoder, Head};
use serde::Serialize;
use tch::Tensor;

use super::data_notes;
use super::encoder_options::EncoderOptions;
use super::features::for_each_rows;
use crate::embedding::Encoder;
use crate::evaluation::calibrated::CalibratedProbe;
use crate::evaluation::folders::Folders;
use crate::evaluation::overlap;
use crate::model::to_vec;

/// Each probe of the cross-validation then knows nearly as many images as the one that is kept.
const N_FOLDS: usize = 10;

pub const HELP: &str = "Examples:
  m2t predict outputs/demo photographs --labels few --to predictions.csv
  m2t predict facebook/dinov2-small photographs --labels few --to predictions.csv

The table has the columns file, class and confidence, and a row for every image. An image that cannot be decoded has no
class. `m2t export --labels` writes the same classifier as a model.";

#[derive(Clone, Debug, clap::Args)]
pub struct PredictOptions {
    /// Output folder of a run, for its newest checkpoint; folder of a checkpoint; or a pretrained ResNet, MobileNetV3, ViT, DINOv2 or
    /// DINOv3: a file, a folder, or owner/name on the Hugging Face hub
    #[arg(value_name = "ENCODER")]
    source: PathBuf,
    /// Images to label: folders, packs or archives
    #[arg(required = true)]
    images: Vec<PathBuf>,
    /// Images to learn from, with one folder per class. May be given several times
    #[arg(long, value_name = "DIR", required = true)]
    labels: Vec<PathBuf>,
    /// CSV file to write
    #[arg(short = 'o', long, visible_alias = "output", value_name = "FILE")]
    to: PathBuf,
    /// Network whose encoder to use
    #[arg(long, default_value = "teacher")]
    side: ExportEncoder,
    /// Print the summary as a line of JSON
    #[arg(long)]
    pub json: bool,
    #[command(flatten)]
    encoder: EncoderOptions,
}

/// Images with at least two classes.
pub(super) struct Labelled(Index);

pub(super) struct Classifier {
    probe: CalibratedProbe,
    expectation: Expectation,
}

/// What cross-validation says of a classifier.
#[derive(Clone, Debug, Serialize)]
struct Expectation {
    classes: Vec<String>,
    n_labelled: usize,
    /// 0 to 1.
    accuracy: f64,
    standard_error: f64,
}

/// The summary of a table of predictions.
#[derive(Clone, Debug, Serialize)]
pub struct Predicted {
    #[serde(skip)]
    to: PathBuf,
    n_images: u64,
    /// Images that cannot be decoded.
    n_without_class: u64,
    #[serde(flatten)]
    expectation: Expectation,
}

impl Labelled {
    pub(super) fn open(labels: &[PathBuf]) -> anyhow::Result<Self> {
        let index = data_notes::open(labels)?;
        held_out::require_labels(&index)?;
        Ok(Self(index))
    }

    pub(super) fn index(&self) -> &Index {
        &self.0
    }

    pub(super) fn fit(&self, encoder: &Encoder) -> anyhow::Result<Classifier> {
        let mut chunks = Vec::new();
        let mut thumbnails = Vec::new();
        let decoded = for_each_rows(encoder, &self.0, |rows, loaded| {
            chunks.push(rows);
            thumbnails.push(loaded.labels.known(&overlap::thumbnails(&loaded.images)).0);
            Ok(())
        })?;
        if let n_copies @ 1.. = overlap::count_repeated(Tensor::cat(&thumbnails, 0))? {
            tracing::warn!(
                "{}: accuracy and confidence may be too high, because copies or near copies make up {n_copies} of the {} labelled \
                 images; remove the copies",
                self.0.root().display(),
                decoded.len()
            );
        }
        let entries = Vec::from_iter(decoded.into_iter().map(|sample| self.0.entry(sample)));
        let classes = Vec::from_iter(entries.iter().map(|entry| entry.class));
        let names = Vec::from_iter(self.0.classes().map(str::to_owned));
        if let Some((_, name)) = (0..).zip(&names).find(|(class, _)| !classes.contains(class)) {
            let root = self.0.root().display();
            anyhow::bail!(
                "no image of the class {name} in {root} can be decoded; replace them, or remove the class"
            );
        }
        let folders = Folders::of(&[&self.0]);
        let folds = folders.stratified(&entries, N_FOLDS);
        let probe = CalibratedProbe::fit(
            &Tensor::cat(&chunks, 0),
            &classes,
            u32::try_from(names.len())?,
            &folds,
        )?;
        let draws = entries.iter().map(|entry| folders.find(*entry));
        let outcomes = Outcomes::new(
            String::new(),
            &Vec::from_iter(draws.zip(probe.hits.iter().copied())),
        );
        let n_labelled = entries.len();
        let expectation = Expectation {
            classes: names,
            n_labelled,
            accuracy: probe.hits.iter().filter(|hit| **hit).count() as f64 / n_labelled as f64,
            standard_error: outcomes.standard_error(n_labelled as u64).unwrap_or(0.0),
        };
        Ok(Classifier { probe, expectation })
    }
}

impl Classifier {
    pub(super) fn head(self) -> Head {
        Head {
            weight: to_vec(&self.probe.weight.flatten(0, -1)),
            bias: to_vec(&self.probe.bias),
            expectation: self.expectation.to_string(),
            classes: self.expectation.classes,
        }
    }
}

/// Writes the table completely or not at all.
pub fn write(options: &PredictOptions) -> anyhow::Result<Predicted> {
    table::check_writable(&options.to)?;
    let labelled = Labelled::open(&options.labels)?;
    let images = data_notes::open_all(&options.images)?;
    let mut own = options
        .encoder
        .open(&options.source, Some(options.side.into()), false)?;
    options
        .encoder
        .settle(&mut own.opened, &[labelled.index(), &images])?;
    let Classifier { probe, expectation } = labelled.fit(&own.opened.encoder)?;
    let mut answers = Vec::new();
    let decoded = for_each_rows(&own.opened.encoder, &images, |rows, _| {
        let is_finite = rows.isfinite().all().int64_value(&[]) == 1;
        anyhow::ensure!(
            is_finite,
            "the encoder's features of some images are not finite; check them with m2t data check"
        );
        answers.extend(probe.classify(&rows));
        Ok(())
    })?;
    let mut by_image = vec![None; images.n_samples() as usize];
    for (image, (class, confidence)) in decoded.iter().zip(answers) {
        by_image[image.0 as usize] = Some((expectation.classes[class].as_str(), confidence));
    }
    table::write(
        &options.to,
        images.entries().map(|entry| entry.path()).zip(by_image),
    )?;
    Ok(Predicted {
        to: options.to.clone(),
        n_images: images.n_samples(),
        n_without_class: images.n_samples() - decoded.len() as u64,
        expectation,
    })
}

impl fmt::Display for Expectation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let error = shown_error(self.standard_error).map(|error| format!(", at a standard error of {error}"));
        write!(
            f,
            "expect about {:.0} % right on images like the {} labelled ones of {} classes (by cross-validation{})",
            100.0 * self.accuracy,
            self.n_labelled,
            self.classes.len(),
            error.unwrap_or_default()
        )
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
        write!(f, "\n{}", self.expectation)
    }
}

//! Evaluates encoders on all devices of a group together. The methods are nearest neighbours and a linear
//! probe on the features of student and teacher, or a trained linear head.
//!
//! ```text
//!  rounds: each device computes the features of one chunk ─► all confirm success ─► next round
//!  neighbours: held-out features go to all ─► each device returns its nearest ─► the owner counts the votes
//!  probe: all devices sum up features and classes ─► each solves the regression and classifies its chunks
//! ```
//! An evaluation never changes the state. Every held-out image that decodes counts once, and no result depends
//! on the placement: chunks are the same everywhere, one device computes the features of a chunk, and the probe's
//! sums are exact. An offline evaluation runs this code with a group of one device.

pub mod accuracy;
pub mod folders;
mod lockstep;
pub mod measures;
pub mod neighbours;
pub mod overlap;
pub mod probe;
mod state;

use anyhow::Context;
use m2t_common::evaluation::{AccuracyContext, KnnSettings, Method, Outcomes};
use m2t_common::machine_protocol::StopRequest;
use m2t_common::recipe::{EvaluationMode, Recipe};
use m2t_common::sampler::{Permutation, Sample};
use m2t_data::Index;
use m2t_data::held_out::require_same_classes;
use m2t_data::loader::CenterCrop;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::Tensor;

use crate::embedding::resnet::{CHUNK, ChunkImages, ChunkLabels, Embedder, ImageSet};
use crate::model::unit;
use accuracy::{Accuracy, Counts};
use folders::Folders;
pub use lockstep::EvaluationGroup;
use neighbours::NeighbourSearch;
use overlap::{Copies, Overlap};
use probe::{N_CHOOSING, RidgeErrors, RidgeSums};

/// One of so many training images is held out if there are no others.
const N_PARTS: usize = 5;

#[derive(Clone, Debug)]
pub struct Evaluator {
    /// Images with known classes, for neighbours and probe.
    pub memory: ImageSet,
    /// Images to classify.
    pub held_out: ImageSet,
    /// Whether those are some of the training images, which the classifiers leave out.
    pub is_within_data: bool,
    /// Of the held-out images.
    pub folders: Folders,
    pub n_classes: u32,
    pub settings: KnnSettings,
}

/// Why an evaluation has no result.
#[derive(Debug, thiserror::Error)]
pub enum EvaluationError {
    /// A device could not do its part. It gets the cause; all other devices learn which one it was.
    #[error("{0}")]
    Failed(String),
    /// A stop request interrupted the evaluation on all devices. It is repeated after the resume.
    #[error("the evaluation was stopped")]
    Interrupted(StopRequest),
    #[error(transparent)]
    Collective(#[from] TorchError),
    /// The probe's regression has no solution.
    #[error("{0:#}")]
    Unsolvable(anyhow::Error),
}

/// The result of one encoder or classifier by one method.
#[derive(Clone, Debug)]
pub struct Score {
    pub method: Method,
    pub counts: Counts,
    pub context: AccuracyContext,
    pub outcomes: Outcomes,
}

/// What one device has classified.
struct Counted<'a> {
    accuracy: Accuracy,
    /// Numbers of the held-out images, in the order in which they were counted.
    images: &'a [u64],
}

/// An encoder's unit-length features of this device's chunks.
#[derive(Debug)]
pub struct DeviceFeatures {
    pub width: i64,
    /// Of images with known classes.
    pub memory: Vec<ChunkFeatures>,
    pub held_out: Vec<ChunkFeatures>,
}

#[derive(Debug)]
pub struct ChunkFeatures {
    pub chunk: u64,
    /// [n, D].
    pub rows: Tensor,
    pub labels: ChunkLabels,
}

impl DeviceFeatures {
    /// Splits `chunks` at `n_memory`. A device without a chunk gets the feature width from the others.
    fn new(chunks: Vec<ChunkFeatures>, n_memory: u64, group: &dyn Collective) -> Result<Self, TorchError> {
        let own = chunks.first().map_or(0, |features| features.rows.size()[1]);
        let width = group.combine(&[own], ReduceOp::Max)?[0];
        let (memory, mut held_out): (Vec<_>, Vec<_>) =
            chunks.into_iter().partition(|features| features.chunk < n_memory);
        for features in &mut held_out {
            features.chunk -= n_memory;
        }
        Ok(Self {
            width,
            memory,
            held_out,
        })
    }
}

/// Follows the progress of an evaluation, and can interrupt it.
pub trait EvaluationObserver {
    /// Reports the number of finished rounds, and their total.
    fn progress(&self, _round: u64, _of: u64) {}
    /// Returns the stop request that this device has received.
    fn stop_request(&self) -> StopRequest {
        StopRequest::Continue
    }
    /// Loads a chunk of images. May wait until they can be read.
    fn load(&self, images: &ImageSet, chunk: u64) -> anyhow::Result<ChunkImages> {
        images.images(chunk)
    }
}

/// For evaluations that nobody follows or interrupts.
#[derive(Clone, Copy, Debug)]
pub struct NoObserver;

impl EvaluationObserver for NoObserver {}

impl Evaluator {
    /// Creates the evaluation that a recipe asks for. Fails if the two folders have different classes.
    pub fn new(recipe: &Recipe, train: &Index, held_out: &Index) -> anyhow::Result<Self> {
        let train = &train.labelled();
        let held_out = &held_out.labelled();
        require_same_classes(train, held_out)?;
        let crop = CenterCrop::of(recipe);
        let images = |index, n_light| match recipe.run.evaluate {
            EvaluationMode::Light => ImageSet::sampled(index, n_light, crop),
            EvaluationMode::Full | EvaluationMode::Off => ImageSet::all(index, crop),
        };
        Ok(Self {
            n_classes: u32::try_from(train.classes().count()).context("too many classes")?,
            memory: images(train, recipe.run.light_training_images),
            held_out: images(held_out, recipe.run.light_held_out_images),
            folders: Folders::of(&[held_out]),
            is_within_data: false,
            settings: recipe.run.knn_settings(),
        })
    }

    /// Creates an evaluation that classifies a fifth of the training images by the others. Pretraining sees no label,
    /// so that is a fair test of the features, although not on new images. A folder below a class stays on one side.
    pub fn within(recipe: &Recipe, train: &Index) -> anyhow::Result<Self> {
        let train = train.labelled();
        let n = train.n_samples();
        let folders = Folders::of(&[&train]);
        // Another order than that of the samples of a light evaluation.
        let permutation = Permutation::new(n, 0, 1);
        let mut samples: Vec<Sample> = (0..n).map(|place| Sample(permutation.at(place))).collect();
        let mut n_held_out = samples.len().div_ceil(N_PARTS);
        if let Some(folds) = folders.folds(&Vec::from_iter(train.entries()), N_PARTS) {
            samples.sort_by_key(|sample| folds[sample.0 as usize] != 0);
            n_held_out = folds.iter().filter(|fold| **fold == 0).count();
        }
        let (held_out, known) = samples.split_at(n_held_out);
        let part = |samples: &[Sample]| train.pick(samples.iter().copied());
        Ok(Self {
            is_within_data: true,
            folders,
            ..Self::new(recipe, &part(known), &part(held_out))?
        })
    }

    /// Evaluates encoders by nearest neighbours and by the linear probe. Returns the scores of each.
    pub fn evaluate_encoders(
        &self,
        encoders: &[&dyn Embedder],
        devices: EvaluationGroup<'_>,
    ) -> Result<Vec<Vec<Score>>, EvaluationError> {
        let (n_memory, group) = (self.memory.n_chunks(), devices.group);
        let mut features: Vec<Vec<ChunkFeatures>> = encoders.iter().map(|_| Vec::new()).collect();
        let mut thumbnails = Vec::new();
        let mut overlap = Overlap::new(self.held_out.n_images());
        devices.for_each_chunk(n_memory + self.held_out.n_chunks(), |chunk| {
            let ChunkImages { images, labels, .. } = self.load(chunk, devices.observer, &mut overlap)?;
            let (set, in_set) = chunk
                .checked_sub(n_memory)
                .map_or((&self.memory, chunk), |own| (&self.held_out, own));
            for (encoder, of_encoder) in encoders.iter().zip(&mut features) {
                let (rows, labels) = (unit(&encoder.embed_chunk(&images, set, in_set)), labels.clone());
                of_encoder.push(ChunkFeatures { chunk, rows, labels });
            }
            let rows = overlap::thumbnails(&images);
            thumbnails.push(ChunkFeatures { chunk, rows, labels });
            Ok(())
        })?;
        let copies = Copies {
            n_also_trained: overlap.count(group)?,
            n_near: self.count_near_copies(thumbnails, group)?,
        };
        let judge = |chunks| {
            let features = DeviceFeatures::new(chunks, n_memory, group)?;
            let own = features.held_out.iter();
            let images: Vec<u64> = own.flat_map(|of| decoded(of.chunk, &of.labels)).collect();
            let neighbours = NeighbourSearch::new(self, &features, group).tally()?;
            let probe = self.probe(&features, group)?;
            let counted = |accuracy| Counted {
                accuracy,
                images: &images,
            };
            Ok(vec![
                self.score(Method::Knn, counted(neighbours), copies, group)?,
                self.score(Method::Probe, counted(probe), copies, group)?,
            ])
        };
        features.into_iter().map(judge).collect()
    }

    fn count_near_copies(
        &self,
        mut thumbnails: Vec<ChunkFeatures>,
        group: &dyn Collective,
    ) -> Result<u64, TorchError> {
        let mut rows: Vec<&mut Tensor> = thumbnails.iter_mut().map(|chunk| &mut chunk.rows).collect();
        overlap::standardise(&mut rows, group)?;
        let thumbnails = DeviceFeatures::new(thumbnails, self.memory.n_chunks(), group)?;
        let mut n_own = 0i64;
        NeighbourSearch::new(self, &thumbnails, group).for_each(|nearest, _| {
            n_own += i64::from(nearest.first().is_some_and(|near| near.cosine >= overlap::NEAR));
        })?;
        Ok(group.combine(&[n_own], ReduceOp::Sum)?[0].cast_unsigned())
    }

    /// Joins the results of all devices.
    fn score(
        &self,
        method: Method,
        own: Counted<'_>,
        copies: Copies,
        group: &dyn Collective,
    ) -> Result<Score, TorchError> {
        // 0 for an image that was not counted, 1 for a wrong one, and 2 for a right one.
        let mut marks = vec![0i64; self.held_out.n_images() as usize];
        for (image, is_right) in own.images.iter().zip(own.accuracy.hits()) {
            marks[*image as usize] = 1 + i64::from(*is_right);
        }
        let marks = group.combine(&marks, ReduceOp::Sum)?;
        let entries = self.held_out.index().entries();
        let mut counted: Vec<_> = entries.zip(marks).filter(|(_, mark)| *mark > 0).collect();
        counted.sort_by_key(|(entry, _)| (entry.class, entry.below));
        let results: Vec<_> = counted
            .into_iter()
            .map(|(entry, mark)| (self.folders.find(entry), mark == 2))
            .collect();
        let fingerprint = self.memory.fingerprint() ^ self.held_out.fingerprint().rotate_left(1);
        let outcomes = Outcomes::new(format!("{fingerprint:016x}"), &results);
        let accuracy = own.accuracy.over(group)?;
        Ok(Score {
            method,
            counts: accuracy.total(),
            context: accuracy.context(&outcomes, copies),
            outcomes,
        })
    }

    /// Loads a chunk and notes its images in `overlap`. The chunks of the held-out images follow those of the others.
    pub fn load(
        &self,
        chunk: u64,
        observer: &dyn EvaluationObserver,
        overlap: &mut Overlap,
    ) -> anyhow::Result<ChunkImages> {
        let Some(chunk) = chunk.checked_sub(self.memory.n_chunks()) else {
            let images = observer.load(&self.memory, chunk)?;
            overlap.add_training(&images);
            return Ok(images);
        };
        let images = observer.load(&self.held_out, chunk)?;
        overlap.add_held_out(chunk, &images);
        if self.is_within_data {
            overlap.add_training(&images);
        }
        Ok(images)
    }

    /// Evaluates a linear head; `judge` returns the logits of images.
    fn evaluate_head(
        &self,
        judge: &dyn Fn(&Tensor) -> Tensor,
        devices: EvaluationGroup<'_>,
    ) -> Result<Score, EvaluationError> {
        let mut accuracy = Accuracy::none(self.n_classes);
        let mut counted = Vec::new();
        devices.for_each_chunk(self.held_out.n_chunks(), |chunk| {
            let images = devices.observer.load(&self.held_out, chunk)?;
            let (logits, labels) = images.labels.known(&judge(&images.images));
            accuracy.add(&logits, &labels);
            counted.extend(decoded(chunk, &images.labels));
            Ok(())
        })?;
        // A head's evaluation reads no training image.
        Ok(self.score(
            Method::Linear,
            Counted {
                accuracy,
                images: &counted,
            },
            Copies::default(),
            devices.group,
        )?)
    }

    /// Fits the probe on all devices together, and classifies this device's chunks of held-out images.
    fn probe(&self, features: &DeviceFeatures, group: &dyn Collective) -> Result<Accuracy, EvaluationError> {
        let mut sums = RidgeSums::none(features.width, self.n_classes);
        for ChunkFeatures { rows, labels, .. } in &features.memory {
            let (rows, labels) = labels.known(rows);
            sums.add(&rows, &labels);
        }
        let path = sums
            .over(group)?
            .decompose()
            .map_err(EvaluationError::Unsolvable)?;
        let stride = self.memory.n_chunks().div_ceil(N_CHOOSING / CHUNK).max(1);
        let mut errors = RidgeErrors::default();
        for ChunkFeatures { rows, labels, .. } in features.memory.iter().filter(|of| of.chunk % stride == 0) {
            let (rows, labels) = labels.known(rows);
            errors.add(path.errors(&rows, &labels));
        }
        let probe = path.probe(errors.over(group)?.best_ridge());
        let mut accuracy = Accuracy::none(self.n_classes);
        for ChunkFeatures { rows, labels, .. } in &features.held_out {
            let (rows, labels) = labels.known(rows);
            accuracy.add(&probe.scores(&rows), &labels);
        }
        Ok(accuracy)
    }
}

/// Returns the numbers of a chunk's images that decode.
fn decoded(chunk: u64, labels: &ChunkLabels) -> impl Iterator<Item = u64> {
    let images = (chunk * CHUNK..).zip(&labels.0);
    images.filter_map(|(image, label)| label.map(|_| image))
}

#[cfg(test)]
mod tests;

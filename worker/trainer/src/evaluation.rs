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
pub mod features;
pub mod knn;
mod lockstep;
pub mod overlap;
pub mod probe;

use std::time::Instant;

use anyhow::Context;
use m2t_common::evaluation::{Evaluation, KnnSettings, Method};
use m2t_common::machine_protocol::StopRequest;
use m2t_common::recipe::{EvaluationMode, LIGHT_HELD_OUT, LIGHT_MEMORY, Recipe};
use m2t_common::sampler::{Permutation, Sample};
use m2t_data::Index;
use m2t_data::held_out::require_same_classes;
use m2t_data::loader::CenterCrop;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::Tensor;

use crate::encoder::{CHUNK, ChunkImages, ChunkLabels, FrozenEncoder, ImageSet};
use crate::model::unit;
use crate::objective::{Candidates, Objective};
use crate::state::State;
use accuracy::Accuracy;
use knn::NeighbourSearch;
pub use lockstep::EvaluationGroup;
use overlap::Overlap;
use probe::{N_CHOOSING, RidgeErrors, RidgeSums};

#[derive(Debug)]
pub struct Evaluator {
    /// Images with known classes, for neighbours and probe.
    pub memory: ImageSet,
    /// Images to classify.
    pub held_out: ImageSet,
    /// Whether those are some of the training images, which the classifiers leave out.
    pub is_within_data: bool,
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

/// The results of one encoder or classifier, by method.
pub type Accuracies = Vec<(Method, Accuracy)>;

/// The results of an evaluation.
#[derive(Debug)]
pub struct Results {
    /// By encoder or classifier.
    pub accuracies: Vec<Accuracies>,
    /// Held-out images that are training images, too.
    pub n_also_trained: u64,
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
            memory: images(train, LIGHT_MEMORY),
            held_out: images(held_out, LIGHT_HELD_OUT),
            is_within_data: false,
            settings: recipe.run.knn_settings(),
        })
    }

    /// Creates an evaluation that classifies a fifth of the training images by the others. Pretraining sees no label,
    /// so that is a fair test of the features, although not on new images.
    pub fn within(recipe: &Recipe, train: &Index) -> anyhow::Result<Self> {
        let train = train.labelled();
        let n = train.n_samples();
        // Another order than that of the samples of a light evaluation.
        let permutation = Permutation::new(n, 0, 1);
        let part =
            |places: std::ops::Range<u64>| train.pick(places.map(|place| Sample(permutation.at(place))));
        let n_held_out = n.div_ceil(5);
        Ok(Self {
            is_within_data: true,
            ..Self::new(recipe, &part(n_held_out..n), &part(0..n_held_out))?
        })
    }

    /// Evaluates a state on all devices of a group. Every device must call this with the same state.
    pub fn evaluate_state(
        &self,
        recipe: &Recipe,
        objective: &dyn Objective,
        state: &State,
        devices: EvaluationGroup<'_>,
    ) -> Result<Vec<Evaluation>, EvaluationError> {
        let statistics = state.statistics.of_rank_0(recipe.training.world, devices.group)?;
        let began = Instant::now();
        devices.require_same_images(&self.held_out)?;
        let (sides, results) = match objective.candidates(state, &statistics) {
            Candidates::Encoders(sides) => {
                let encoder = |&side| FrozenEncoder::of(recipe, state, side, &statistics);
                let encoders: Vec<_> = sides.iter().map(encoder).collect();
                (sides.to_vec(), self.evaluate_encoders(&encoders, devices)?)
            }
            Candidates::Classifier(side, judge) => (vec![side], self.evaluate_head(&*judge, devices)?),
        };
        let (duration, mut figures) = (began.elapsed(), Vec::new());
        for (encoder, accuracies) in sides.into_iter().zip(results.accuracies) {
            figures.extend(accuracies.into_iter().map(|(method, accuracy)| Evaluation {
                step: state.step,
                encoder,
                method,
                n_images: accuracy.total().n_images,
                n_correct: accuracy.total().n_correct,
                n_correct5: accuracy.total().n_correct5,
                n_memory: self.memory.n_images(),
                duration,
                context: Some(accuracy.context(results.n_also_trained)),
            }));
        }
        Ok(figures)
    }

    /// Evaluates encoders by nearest neighbours and by the linear probe.
    pub fn evaluate_encoders(
        &self,
        encoders: &[FrozenEncoder],
        devices: EvaluationGroup<'_>,
    ) -> Result<Results, EvaluationError> {
        let (n_memory, group) = (self.memory.n_chunks(), devices.group);
        let mut features: Vec<Vec<ChunkFeatures>> = encoders.iter().map(|_| Vec::new()).collect();
        let mut overlap = Overlap::new(self.held_out.n_images());
        devices.for_each_chunk(n_memory + self.held_out.n_chunks(), |chunk| {
            let ChunkImages { images, labels, .. } = self.load(chunk, devices.observer, &mut overlap)?;
            for (encoder, of_encoder) in encoders.iter().zip(&mut features) {
                let (rows, labels) = (unit(&encoder.features(&images)), labels.clone());
                of_encoder.push(ChunkFeatures { chunk, rows, labels });
            }
            Ok(())
        })?;
        let judge = |chunks| {
            let features = DeviceFeatures::new(chunks, n_memory, group)?;
            let neighbours = NeighbourSearch::new(self, &features, group)
                .tally()?
                .over(group)?;
            let probe = self.probe(&features, group)?.over(group)?;
            Ok(vec![(Method::Knn, neighbours), (Method::Probe, probe)])
        };
        Ok(Results {
            accuracies: features
                .into_iter()
                .map(judge)
                .collect::<Result<_, EvaluationError>>()?,
            n_also_trained: overlap.count(group)?,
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
    ) -> Result<Results, EvaluationError> {
        let mut accuracy = Accuracy::none(self.n_classes);
        devices.for_each_chunk(self.held_out.n_chunks(), |chunk| {
            let images = devices.observer.load(&self.held_out, chunk)?;
            let (logits, labels) = images.labels.known(&judge(&images.images));
            accuracy.add(&logits, &labels);
            Ok(())
        })?;
        Ok(Results {
            accuracies: vec![vec![(Method::Linear, accuracy.over(devices.group)?)]],
            // A head's evaluation reads no training image.
            n_also_trained: 0,
        })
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

#[cfg(test)]
mod tests;

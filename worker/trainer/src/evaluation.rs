//! Evaluates encoders on all devices of a group together. The methods are nearest neighbours and a linear
//! probe on the features of any encoder, or a trained linear head.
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
pub mod calibrated;
mod classifiers;
pub mod folders;
pub mod folds;
pub mod measures;
pub mod neighbours;
pub mod overlap;
pub mod probe;

use anyhow::{Context, anyhow};
use m2t_common::evaluation::{AccuracyContext, Method, Outcomes};
use m2t_common::recipe::{EvaluationMode, RunConfig};
use m2t_common::sampler::{Permutation, Sample};
use m2t_data::Index;
use m2t_data::held_out::require_known_classes;
use m2t_data::loader::CenterCrop;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::Tensor;

use crate::embedding::{Embedder, ImageSet, Pass, PassError};
use crate::model::unit;
use accuracy::{Accuracy, Counts};
pub use classifiers::FeatureClassifier;
use folders::Folders;
use neighbours::{ChunkFeatures, DeviceFeatures};
use overlap::{Copies, Overlap};

/// One of so many training images is held out if there are no others.
const N_PARTS: usize = 5;

#[derive(Clone, Debug)]
pub struct EvaluationSettings {
    pub classifiers: Vec<FeatureClassifier>,
    /// The most images with known classes, and the most held-out ones.
    pub limits: Option<[u64; 2]>,
}

#[derive(Clone, Debug)]
pub struct Evaluator {
    /// Images with known classes, for neighbours and probe.
    pub memory: ImageSet,
    /// Images to classify. They may be training images, which the classifiers then leave out.
    pub held_out: ImageSet,
    /// Of the held-out images.
    folders: Folders,
    n_classes: u32,
    classifiers: Vec<FeatureClassifier>,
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
struct Counted {
    accuracy: Accuracy,
    /// The held-out images, in the order in which they were counted.
    images: Vec<Sample>,
}

/// What a device has seen of its chunks.
struct Embedded {
    /// By encoder.
    features: Vec<DeviceFeatures>,
    thumbnails: DeviceFeatures,
    /// Held-out images that pretraining sees, too.
    n_also_trained: u64,
}

impl EvaluationSettings {
    pub fn of(run: &RunConfig) -> Self {
        Self {
            classifiers: vec![
                FeatureClassifier::Knn(run.knn_settings()),
                FeatureClassifier::Probe { ridge: None },
            ],
            limits: (run.evaluate == EvaluationMode::Light)
                .then_some([run.light_training_images, run.light_held_out_images]),
        }
    }
}

impl Evaluator {
    /// Fails if the held-out images have a class that the others lack.
    pub fn new(settings: EvaluationSettings, train: &Index, held_out: &Index) -> anyhow::Result<Self> {
        let mut parts = [train.labelled(), held_out.labelled()];
        require_known_classes(&parts[0], &parts[1])?;
        parts[1] = parts[1].with_classes_of(&parts[0]);
        let [memory, mut held_out] = [0, 1].map(|part| match settings.limits {
            Some(limits) => ImageSet::sampled(&parts[part], limits[part]),
            None => ImageSet::all(&parts[part]),
        });
        held_out.is_held_out = true;
        Ok(Self {
            n_classes: u32::try_from(parts[0].classes().count()).context("too many classes")?,
            folders: Folders::of(&[&parts[0], &parts[1]]),
            classifiers: settings.classifiers,
            memory,
            held_out,
        })
    }

    /// Creates an evaluation that classifies a fifth of the training images by the others. Pretraining sees no label,
    /// so that is a fair test of the features, although not on new images. A folder below a class stays on one side.
    pub fn within(settings: EvaluationSettings, train: &Index) -> anyhow::Result<Self> {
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
        let mut evaluator = Self::new(settings, &part(known), &part(held_out))?;
        evaluator.held_out.is_held_out = false;
        Ok(Self { folders, ..evaluator })
    }

    /// Fails on all devices of the group unless they have the same held-out images.
    pub fn require_same_images(&self, group: &dyn Collective) -> Result<(), PassError> {
        let own = self.held_out.fingerprint();
        if group.combine(&[own, -own], ReduceOp::Max)? == [own, -own] {
            return Ok(());
        }
        let (n, root) = (self.held_out.n_images(), self.held_out.root().display());
        Err(PassError::Failed(anyhow!(
            "the held-out images of the machines differ (here: {n} in {root}); give every machine the same folder"
        )))
    }

    /// Returns the scores of each of the `encoders`, which have one view.
    pub fn evaluate(&self, encoders: &[&dyn Embedder], pass: Pass<'_>) -> Result<Vec<Vec<Score>>, PassError> {
        let (embedded, group) = (self.embed(encoders, pass)?, pass.group);
        let copies = Copies {
            n_also_trained: embedded.n_also_trained,
            n_near: overlap::count_near_copies(&embedded.thumbnails, group)?,
        };
        let judge = |features: &DeviceFeatures, by: &FeatureClassifier| {
            let own = Counted {
                accuracy: by.classify(features, self.n_classes, group)?,
                images: features
                    .held_out
                    .iter()
                    .flat_map(|of| of.labels.decoded(of.chunk))
                    .collect(),
            };
            Ok(self.score(by.method(), own, copies, group)?)
        };
        let of_encoder = |features| self.classifiers.iter().map(|by| judge(features, by)).collect();
        embedded.features.iter().map(of_encoder).collect()
    }

    /// Evaluates a linear head; `judge` returns the logits of images in this `view`.
    pub fn evaluate_head(
        &self,
        judge: &dyn Fn(&Tensor) -> Tensor,
        view: CenterCrop,
        pass: Pass<'_>,
    ) -> Result<Score, PassError> {
        let mut own = Counted {
            accuracy: Accuracy::none(self.n_classes),
            images: Vec::new(),
        };
        pass.for_each_chunk(&[&self.held_out], view, |_, chunk, loaded| {
            let (logits, labels) = loaded.labels.known(&judge(&loaded.images));
            own.accuracy.add(&logits, &labels);
            own.images.extend(loaded.labels.decoded(chunk.number));
            Ok(())
        })?;
        // A head's evaluation reads no training image.
        Ok(self.score(Method::Linear, own, Copies::default(), pass.group)?)
    }

    fn embed(&self, encoders: &[&dyn Embedder], pass: Pass<'_>) -> Result<Embedded, PassError> {
        let mut features = Vec::from_iter(encoders.iter().map(|_| [Vec::new(), Vec::new()]));
        let mut thumbnails = [Vec::new(), Vec::new()];
        let mut overlap = Overlap::new(self.held_out.n_images());
        pass.for_each_chunk(
            &[&self.memory, &self.held_out],
            encoders[0].view(),
            |set, chunk, loaded| {
                if !chunk.set.is_held_out {
                    overlap.add_training(&loaded);
                }
                if set == 1 {
                    overlap.add_held_out(chunk.number, &loaded);
                }
                let of_rows = |rows| ChunkFeatures {
                    chunk: chunk.number,
                    rows,
                    labels: loaded.labels.clone(),
                };
                for (encoder, own) in encoders.iter().zip(&mut features) {
                    own[set].push(of_rows(unit(&encoder.embed_chunk(chunk, &loaded)?)));
                }
                thumbnails[set].push(of_rows(overlap::thumbnails(&loaded.images)));
                Ok(())
            },
        )?;
        let n_also_trained = overlap.count(pass.group)?;
        let mut rows = Vec::from_iter(thumbnails.iter_mut().flatten().map(|chunk| &mut chunk.rows));
        overlap::standardise(&mut rows, pass.group)?;
        let classes = Vec::from_iter(self.memory.index().entries().map(|entry| entry.class));
        let of_chunks =
            |chunks| DeviceFeatures::new(chunks, classes.clone(), self.held_out.n_images(), pass.group);
        Ok(Embedded {
            thumbnails: of_chunks(thumbnails)?,
            features: features.into_iter().map(of_chunks).collect::<Result<_, _>>()?,
            n_also_trained,
        })
    }

    /// Joins the results of all devices.
    fn score(
        &self,
        method: Method,
        own: Counted,
        copies: Copies,
        group: &dyn Collective,
    ) -> Result<Score, TorchError> {
        // 0 for an image that was not counted, 1 for a wrong one, and 2 for a right one.
        let mut marks = vec![0i64; self.held_out.n_images() as usize];
        for (image, is_right) in own.images.iter().zip(own.accuracy.hits()) {
            marks[image.0 as usize] = 1 + i64::from(*is_right);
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
}

#[cfg(test)]
mod tests;

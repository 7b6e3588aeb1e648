//! Evaluates encoders on all devices of a group together. The methods are nearest neighbours and a linear
//! probe on the features of any encoder, or a trained linear head. [`masks`] evaluates the feature map.
//!
//! ```text
//!  rounds: each device computes the features of one chunk ─► all confirm success ─► next round
//!  neighbours: held-out features go to all ─► each device returns its nearest ─► the owner counts the votes
//!  probe: all devices sum up features and classes ─► each solves the regression and classifies its chunks
//! ```
//! An evaluation never changes the state. Every held-out image that decodes counts once, unless it is a duplicate of a
//! training image. No result depends on the placement: chunks are the same everywhere, one device computes the features
//! of a chunk, and the probe's sums are exact. An offline evaluation runs this code with a group of one device.

pub mod accuracy;
mod classifiers;
pub mod duplicates;
pub mod folds;
pub mod grouping;
pub mod heads;
mod logistic;
pub mod masks;
pub mod measures;
pub mod neighbours;
pub mod probe;
mod splits;

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::anyhow;
use m2t_common::Step;
use m2t_common::quality::evaluation::{AccuracyContext, Evaluation, HeadTest, Method, Outcomes};
use m2t_common::recipe::EncoderKind;
use m2t_common::recipe::sampler::Sample;
use m2t_data::loader::CenterCrop;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use parking_lot::Mutex;

use crate::embedding::{CHUNK, Embedder, ImageSet, Pass, PassError};
use crate::model::unit;
use accuracy::{Accuracy, Counts};
use duplicates::{Copies, Overlap, Sketches};
use grouping::{Folders, Grouping, Member};
use neighbours::{ChunkFeatures, DeviceFeatures};

pub use classifiers::FeatureClassifier;
pub use splits::EvaluationSettings;

/// Duplicates are left out only if at least this share of the held-out images remains.
const MIN_REMAINING: f64 = 0.1;
/// The outcomes of more images would not fit into a message.
const MOST_OUTCOMES: u64 = 200_000;

#[derive(Clone, Debug)]
pub struct Evaluator {
    /// Images with known classes, for neighbours and probe.
    pub memory: ImageSet,
    /// Images to classify. They may be training images, which the classifiers then leave out.
    pub held_out: ImageSet,
    /// Of the held-out images.
    folders: Folders,
    /// Held-out images that are trained on, as far as the evaluation's own images do not show it.
    n_trained: Arc<OnceLock<u64>>,
    /// Whether they lie apart from training images without labels, so that [`Self::look_for_copies`] must find that number.
    pub may_be_copied: bool,
    /// Whether duplicates count like other images, as in published figures.
    keeps_duplicates: bool,
    /// What the first evaluation has found, for the later ones.
    photographs: Arc<Mutex<Option<Photographs>>>,
    /// If not 0, both sets are merged, and each of so many parts is held out once.
    n_folds: usize,
    n_classes: u32,
    /// Whether the plan of its run warns that the folders may not be classes.
    has_doubtful_classes: bool,
    classifiers: Vec<FeatureClassifier>,
    /// Further sets on which a linear head is tested. They have the same `memory`.
    further: Vec<Self>,
}

/// For each image with a known class and then each held-out one, the first image that shows the same photograph.
type Photographs = Arc<[usize]>;

/// The result of one encoder or classifier by one method.
#[derive(Clone, Debug)]
pub struct Score {
    pub method: Method,
    pub counts: Counts,
    pub context: AccuracyContext,
    pub outcomes: Outcomes,
    /// The top-1 accuracy of each fold of a cross-validation.
    pub folds: Vec<f64>,
    pub n_memory: u64,
    pub test: Option<HeadTest>,
}

impl Score {
    pub fn into_evaluation(
        self,
        step: Step,
        encoder: EncoderKind,
        pixels: Option<u32>,
        duration: Duration,
    ) -> Evaluation {
        Evaluation {
            step,
            encoder,
            method: self.method,
            n_images: self.counts.n_images,
            n_correct: self.counts.n_correct,
            n_correct5: self.counts.n_correct5,
            n_memory: self.n_memory,
            duration,
            context: Some(self.context),
            pixels,
            outcomes: (self.counts.n_images <= MOST_OUTCOMES).then_some(self.outcomes),
            segmentation: None,
            test: self.test,
        }
    }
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
    photographs: Photographs,
    copies: Copies,
}

impl Evaluator {
    /// Fails on all devices of the group unless they have the same held-out images.
    pub fn require_same_images(&self, group: &dyn Collective) -> Result<(), PassError> {
        let own = self.held_out.fingerprint();
        if group.combine(&[own, -own], ReduceOp::Max)? == [own, -own] {
            return Ok(());
        }

        let n = self.held_out.n_images();
        let root = self.held_out.root().display();
        Err(PassError::Failed(anyhow!(
            "the held-out images of the machines differ (here: {n} in {root}); give every machine the same folder"
        )))
    }

    /// Returns the scores of each of the `encoders`, which have one view.
    pub fn evaluate(&self, encoders: &[&dyn Embedder], pass: Pass<'_>) -> Result<Vec<Vec<Score>>, PassError> {
        let embedded = self.embed(encoders, pass)?;
        let group = pass.group;
        let mut scores = match self.n_folds {
            0 => self.classify(&embedded, group)?,
            _ => self.cross_validate(&embedded, group)?,
        };
        for score in scores.iter_mut().flatten() {
            score.context.has_doubtful_classes = self.has_doubtful_classes;
        }
        Ok(scores)
    }

    fn classify(&self, embedded: &Embedded, group: &dyn Collective) -> Result<Vec<Vec<Score>>, PassError> {
        let mut scores = Vec::new();
        for features in &embedded.features {
            let mut of_encoder = Vec::new();
            for by in &self.classifiers {
                let images = features
                    .held_out
                    .iter()
                    .flat_map(|of| of.labels.decoded(of.chunk));
                let own = Counted {
                    accuracy: by.classify(features, self.n_classes, group)?,
                    images: images.collect(),
                };
                of_encoder.push(self.score(by.method(), own, Some(embedded), group)?);
            }
            scores.push(of_encoder);
        }
        Ok(scores)
    }

    fn embed(&self, encoders: &[&dyn Embedder], pass: Pass<'_>) -> Result<Embedded, PassError> {
        // A device that has just joined does not know the duplicates, and then all search again.
        let known = self.photographs.lock().clone();
        let is_known = pass.group.combine(&[i64::from(known.is_none())], ReduceOp::Max)? == [0];
        let sets =
            [&self.memory, &self.held_out].map(|set| if is_known { set.clone() } else { set.sketched() });
        let sets = sets.each_ref();

        let mut features = Vec::from_iter(encoders.iter().map(|_| [Vec::new(), Vec::new()]));
        let mut sketches = Sketches::new(&sets);
        let mut overlap = Overlap::new(sets);
        pass.for_each_chunk(&sets, encoders[0].view(), |set, chunk, loaded| {
            overlap.add(set, chunk.number, &loaded);
            for (encoder, own) in encoders.iter().zip(&mut features) {
                let rows = unit(&encoder.embed_chunk(chunk, &loaded)?);
                own[set].push(ChunkFeatures::of(chunk, &loaded, &rows));
            }
            sketches.add(set, chunk.number, loaded.sketches);
            Ok(())
        })?;

        let photographs = match known {
            Some(known) if is_known => known,
            _ => sketches.search(pass.group)?.groups.firsts().into(),
        };
        *self.photographs.lock() = Some(Arc::clone(&photographs));

        let (left_out, n_near) = self.left_out(&photographs);
        for chunk in features.iter_mut().flat_map(|[_, held_out]| held_out) {
            chunk.labels.leave_out((chunk.chunk * CHUNK) as usize, &left_out);
        }

        let mut copies = overlap.count(&left_out, pass.group)?;
        copies.n_near = n_near;
        copies.n_also_trained = copies.n_also_trained.max(self.n_trained());

        let classes = Vec::from_iter(self.memory.index().entries().map(|entry| entry.class));
        let of_chunks =
            |chunks| DeviceFeatures::new(chunks, classes.clone(), self.held_out.n_images(), pass.group);
        Ok(Embedded {
            photographs,
            features: features.into_iter().map(of_chunks).collect::<Result<_, _>>()?,
            copies,
        })
    }

    /// Returns the held-out images that do not count, and the number of those that have a duplicate among the others.
    fn left_out(&self, photographs: &[usize]) -> (HashSet<usize>, u64) {
        let leaks = self.leaks(photographs);
        let n_near = leaks.len() as u64;
        let are_too_many = n_near as f64 > (1.0 - MIN_REMAINING) * self.held_out.n_images() as f64;
        if self.keeps_duplicates || are_too_many {
            return (HashSet::new(), n_near);
        }
        (leaks, n_near)
    }

    /// Returns the held-out images with a duplicate among the others. Folds avoid these instead.
    fn leaks(&self, photographs: &[usize]) -> HashSet<usize> {
        if self.n_folds > 0 {
            return HashSet::new();
        }

        let n_known = self.memory.n_images() as usize;
        let held_out = &photographs[n_known..];
        (0..held_out.len())
            .filter(|image| held_out[*image] < n_known)
            .collect()
    }

    /// Joins the results of all devices.
    fn score(
        &self,
        method: Method,
        own: Counted,
        embedded: Option<&Embedded>,
        group: &dyn Collective,
    ) -> Result<Score, TorchError> {
        // 0 for an image that was not counted, 1 for a wrong one, and 2 for a right one.
        let mut marks = vec![0i64; self.held_out.n_images() as usize];
        for (image, is_right) in own.images.iter().zip(own.accuracy.hits()) {
            marks[image.0 as usize] = 1 + i64::from(*is_right);
        }
        let marks = group.combine(&marks, ReduceOp::Sum)?;

        // Duplicates that count although they leak are treated like other images.
        let copies = embedded.map_or_else(Copies::default, |embedded| embedded.copies);
        let photographs = match embedded {
            Some(embedded) if !self.keeps_duplicates && copies.n_near == copies.n_left_out => {
                &*embedded.photographs
            }
            _ => &[],
        };

        let entries = (self.memory.n_images() as usize..).zip(self.held_out.index().entries());
        let mut counted: Vec<_> = entries.zip(marks).filter(|(_, mark)| *mark > 0).collect();
        counted.sort_by_key(|((_, entry), _)| (entry.class, entry.below));
        let mut members = Vec::new();
        let mut hits = Vec::new();
        for ((image, entry), mark) in counted {
            members.push(Member::new(
                entry,
                &self.folders,
                *photographs.get(image).unwrap_or(&image),
            ));
            hits.push(mark == 2);
        }
        let mut grouping = Grouping::new(&members);
        if grouping.is_dominated() {
            grouping = Grouping::by_folders(&members);
        }
        let outcomes = grouping.outcomes(self.fingerprint(photographs), &hits);

        let accuracy = own.accuracy.over(group)?;
        Ok(Score {
            method,
            counts: accuracy.total(),
            context: accuracy.context(&outcomes, copies),
            outcomes,
            folds: Vec::new(),
            n_memory: self.n_known(),
            test: None,
        })
    }

    /// Returns the number of images on which the classifiers are based, over all folds.
    pub fn n_known(&self) -> u64 {
        match self.n_folds {
            0 => self.memory.n_images(),
            _ => self.memory.n_images() + self.held_out.n_images(),
        }
    }

    /// Returns the held-out images unless the run trains on some of them.
    pub fn unseen(&self) -> Option<&ImageSet> {
        Some(&self.held_out).filter(|_| self.n_trained() == 0)
    }

    /// Images count as trained on until a search has shown that they are not.
    fn n_trained(&self) -> u64 {
        self.n_trained.get().copied().unwrap_or(self.held_out.n_images())
    }

    /// Counts the held-out images with a copy among the `trained` ones, unless a device knows their number: people often
    /// copy the images that they label. Every device of the group must call this.
    pub fn look_for_copies(
        &self,
        trained: impl FnOnce() -> ImageSet,
        view: CenterCrop,
        pass: Pass<'_>,
    ) -> Result<(), PassError> {
        let own = self.n_trained.get().map_or(-1, |n| n.cast_signed());
        let n = match u64::try_from(pass.group.combine(&[own], ReduceOp::Max)?[0]) {
            Ok(known) => known,
            Err(_) => {
                self.require_same_images(pass.group)?;
                duplicates::count_copied(&self.held_out, &trained(), view, pass)?
            }
        };

        self.n_trained.get_or_init(|| n);
        Ok(())
    }

    /// Duplicates among the classified images change a result, so they are part of its fingerprint.
    fn fingerprint(&self, photographs: &[usize]) -> String {
        let mut of_images = self.memory.fingerprint() ^ self.held_out.fingerprint().rotate_left(1);
        let n_unclassified = if self.n_folds == 0 {
            self.memory.n_images()
        } else {
            0
        };
        for (image, &first) in photographs.iter().enumerate().skip(n_unclassified as usize) {
            if first != image {
                of_images = of_images.wrapping_mul(31) ^ ((image as i64) << 32) ^ first as i64;
            }
        }
        self.memory
            .identity_with(&self.held_out, of_images ^ self.n_folds as i64)
    }
}

#[cfg(test)]
mod fixtures;
#[cfg(test)]
mod tests;

//! Evaluates encoders on images with classes: by nearest neighbours and a linear probe on their features, or by a trained head.
//!
//! ```text
//!  rounds: each device computes the features of one chunk ─► all confirm success ─► next round
//!  neighbours: held-out features go to all ─► each device returns its nearest ─► the owner counts the votes
//!  probe: all devices sum up features and classes ─► each solves the regression and classifies its chunks
//! ```
//! Every held-out image that decodes counts once, unless it is a duplicate of a training image. Chunks are the same for any
//! placement, one device computes the features of a chunk, and the probe's sums are exact.

mod folds;
pub mod heads;
mod identity;
mod splits;

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

use itertools::Itertools;
use m2t_common::quality::evaluation::{
    AccuracyContext, Classifier, EvaluationLine, FeatureClassifier, Method, Outcomes, Protocol,
};
use m2t_common::recipe::sampler::Sample;
use m2t_data::loader::CenterCrop;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use parking_lot::Mutex;

use super::accuracy::{self, UNRANKED};
use super::classifiers::classify;
use super::duplicates::{self, Overlap, Sketches};
use super::grouping::{Folders, Grouping, Member};
use super::neighbours::{ChunkFeatures, DeviceFeatures};
use crate::embedding::{Embedder, ImageSet, Pass, PassError};
use crate::model::unit;
use identity::Order;

/// Duplicates are left out only if at least this share of the held-out images remains.
const MIN_REMAINING: f64 = 0.1;
/// The outcomes of more images would not fit into a message.
const MOST_OUTCOMES: u64 = 200_000;

#[derive(Clone, Debug)]
pub struct ClassEvaluator {
    pub protocol: Protocol,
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
    /// What the first evaluation has found, for the later ones.
    photographs: Arc<Mutex<Option<Photographs>>>,
    /// Of both sets, for their hashes.
    orders: Arc<[Order]>,
    n_classes: u32,
    /// Whether the plan of its run warns that the folders may not be classes.
    has_doubtful_classes: bool,
    /// Further sets on which a linear head is tested. They have the same `memory`.
    further: Vec<Self>,
    /// The images that choose among the heads of a grid, unless training images were kept out for that.
    pub validation: Option<ImageSet>,
}

/// For each image with a known class and then each held-out one, the first image that shows the same photograph.
type Photographs = Arc<[usize]>;

/// What an evaluation has found out about the duplicates among its images.
#[derive(Default)]
struct Found {
    /// Empty without a search.
    photographs: Photographs,
    /// The held-out images that do not count.
    left_out: HashSet<usize>,
    /// Only its numbers of images are set.
    context: AccuracyContext,
}

impl ClassEvaluator {
    /// Returns the results of each of the `encoders`.
    pub(super) fn evaluate(
        &self,
        encoders: &[&dyn Embedder],
        pass: Pass<'_>,
    ) -> Result<Vec<Vec<EvaluationLine>>, PassError> {
        let mut results = match &self.protocol.classifier {
            Classifier::Fitted(classifiers) => {
                let (features, found) = self.embed(encoders, pass)?;
                let fit = |features| self.fit_each(classifiers, features, &found, pass.group);
                features.iter().map(fit).collect::<Result<Vec<_>, _>>()?
            }
            Classifier::Trained(method) => {
                let test = |head: &&dyn Embedder| self.test_head(*method, *head, pass);
                encoders.iter().map(test).collect::<Result<_, _>>()?
            }
        };

        for line in results.iter_mut().flatten() {
            line.n_memory = self.n_known();
            if line.n_images > MOST_OUTCOMES {
                line.outcomes = None;
            }
        }
        Ok(results)
    }

    fn fit_each(
        &self,
        classifiers: &[FeatureClassifier],
        features: &DeviceFeatures,
        found: &Found,
        group: &dyn Collective,
    ) -> Result<Vec<EvaluationLine>, PassError> {
        let mut lines = Vec::new();
        for &by in classifiers {
            let mut line = if self.protocol.n_folds > 0 {
                self.cross_validate(by, features, found, group)?
            } else {
                let images = features
                    .held_out
                    .iter()
                    .flat_map(|of| of.labels.decoded(of.chunk));
                let own = images.zip(classify(by, features, self.n_classes, group)?);
                self.result(by.method(), &self.share(own, group)?, found)
            };
            if let FeatureClassifier::Knn(settings) = by {
                line.settings = Some(settings);
            }
            lines.push(line);
        }
        Ok(lines)
    }

    /// Returns this device's features by encoder.
    fn embed(
        &self,
        encoders: &[&dyn Embedder],
        pass: Pass<'_>,
    ) -> Result<(Vec<DeviceFeatures>, Found), PassError> {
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

        if !is_known {
            *self.photographs.lock() = Some(sketches.search(pass.group)?.groups.firsts().into());
        }
        let mut found = self.found();
        let equal = overlap.count(&found.left_out, pass.group)?;
        found.context.n_also_trained = equal.n_also_trained.max(self.n_trained());
        found.context.n_in_several_classes = equal.n_in_several_classes;

        let classes = Vec::from_iter(self.memory.index().entries().map(|entry| entry.class));
        let of_chunks =
            |chunks| DeviceFeatures::new(chunks, classes.clone(), self.held_out.n_images(), pass.group);
        Ok((
            features.into_iter().map(of_chunks).collect::<Result<_, _>>()?,
            found,
        ))
    }

    /// Leaves out the held-out images with a duplicate among the others. Folds keep duplicates together instead.
    fn found(&self) -> Found {
        let photographs = self.photographs.lock().clone().unwrap_or_default();
        let n_known = self.memory.n_images() as usize;
        let held_out = photographs.iter().skip(n_known).enumerate();
        let leaks = held_out.filter(|(_, first)| **first < n_known && self.protocol.n_folds == 0);
        let mut left_out: HashSet<usize> = leaks.map(|(image, _)| image).collect();

        let n_copies = left_out.len() as u64;
        let are_too_many = n_copies as f64 > (1.0 - MIN_REMAINING) * self.held_out.n_images() as f64;
        if self.protocol.keeps_duplicates || are_too_many {
            left_out.clear();
        }

        let context = AccuracyContext {
            n_copies,
            n_left_out: left_out.len() as u64,
            has_doubtful_classes: self.has_doubtful_classes,
            ..AccuracyContext::default()
        };
        Found {
            photographs,
            left_out,
            context,
        }
    }

    /// Returns the place of each held-out image that any device has classified.
    fn share(
        &self,
        own: impl IntoIterator<Item = (Sample, usize)>,
        group: &dyn Collective,
    ) -> Result<Vec<Option<usize>>, TorchError> {
        let mut marks = vec![0i64; self.held_out.n_images() as usize];
        for (image, place) in own {
            marks[image.0 as usize] = 1 + place.min(UNRANKED) as i64;
        }
        let marks = group.combine(&marks, ReduceOp::Sum)?;
        Ok(marks
            .into_iter()
            .map(|mark| (mark as usize).checked_sub(1))
            .collect())
    }

    fn result(&self, method: Method, places: &[Option<usize>], found: &Found) -> EvaluationLine {
        // Duplicates that count although they leak are treated like other images.
        let are_apart = !self.protocol.keeps_duplicates && found.context.n_copies == found.context.n_left_out;
        let photographs = if are_apart { &*found.photographs } else { &[] };

        let mut counted = Vec::new();
        for (image, (entry, place)) in self.held_out.index().entries().zip(places).enumerate() {
            let number = self.memory.n_images() as usize + image;
            let member = Member::new(entry, &self.folders, *photographs.get(number).unwrap_or(&number));
            if let Some(place) = place.filter(|_| !found.left_out.contains(&image)) {
                counted.push((entry.below, (member, place)));
            }
        }
        counted.sort_by_key(|(path, (member, _))| (member.class, *path));
        let (members, places): (Vec<_>, Vec<_>) = counted.into_iter().map(|(_, image)| image).unzip();

        let mut grouping = Grouping::new(&members);
        if grouping.is_dominated() {
            grouping = Grouping::by_folders(&members);
        }
        let outcomes = self.outcomes(&grouping, &places, photographs);
        EvaluationLine {
            split: self.split(),
            ..accuracy::result(method, &members, &places, outcomes, found.context)
        }
    }

    /// Names the parts of the data set that are classified.
    fn split(&self) -> Option<String> {
        let mut splits = self.held_out.index().splits();
        if self.protocol.n_folds > 0 && !splits.is_empty() {
            splits.splice(..0, self.memory.index().splits());
        }
        Some(splits.into_iter().unique().join(" + ")).filter(|name| !name.is_empty())
    }

    /// Returns the number of images on which the classifiers are based, over all folds.
    fn n_known(&self) -> u64 {
        match self.protocol.n_folds {
            0 => self.memory.n_images(),
            _ => self.memory.n_images() + self.held_out.n_images(),
        }
    }

    pub(super) fn n_passes(&self) -> u64 {
        match self.protocol.classifier {
            Classifier::Fitted(_) => 1,
            Classifier::Trained(_) => 2 + self.further.len() as u64,
        }
    }

    /// Returns a hash of the held-out images, with which devices compare theirs.
    pub(super) fn fingerprint(&self) -> i64 {
        let further = self
            .further
            .iter()
            .map(|set| &set.held_out)
            .chain(&self.validation);
        further.fold(self.held_out.fingerprint(), |all, set| {
            (all >> 1) ^ set.fingerprint()
        })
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
    /// copy the images that they label. Every device of the group must call this, with the same held-out images.
    pub fn look_for_copies(
        &self,
        trained: impl FnOnce() -> ImageSet,
        view: CenterCrop,
        pass: Pass<'_>,
    ) -> Result<(), PassError> {
        let own = self.n_trained.get().map_or(-1, |n| n.cast_signed());
        let n = match u64::try_from(pass.group.combine(&[own], ReduceOp::Max)?[0]) {
            Ok(known) => known,
            Err(_) => duplicates::count_copied(&self.held_out, &trained(), view, pass)?,
        };

        self.n_trained.get_or_init(|| n);
        Ok(())
    }

    fn outcomes(&self, grouping: &Grouping, places: &[usize], photographs: &[usize]) -> Outcomes {
        let n_folds = self.protocol.n_folds;
        let hash = |order: &Order| order.hash(photographs, n_folds);
        Outcomes {
            shuffled_images: self.orders.get(1).map(hash),
            is_cross_validated: n_folds > 0,
            ..grouping.outcomes(hash(&self.orders[0]), places)
        }
    }
}

//! Chooses the images whose labels teach most, by greedy facility location ("Generalized Coverage for More Robust
//! Low-Budget Active Learning", arXiv 2407.12212).
//!
//! An image is *covered* as far as it resembles its nearest labelled one. Each choice is the image that raises the coverage
//! of all images most, so the first are typical ones, and no number of classes is needed. Once each class has some labels,
//! images between the classes are preferred.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use m2t_encoder::model::{linear, to_vec};
use tch::{Kind, Tensor};

use super::classifier::Learner;
use super::{BLOCK, Examples, directions, margins};

/// Two images resemble each other by exp(`SHARPNESS` · (cosine − 1)).
const SHARPNESS: f64 = 2.0;
/// With fewer labels per class, a classifier's doubts mislead, and coverage alone chooses better.
const LABELS_FOR_DOUBT: usize = 5;
/// An image's gain counts (1 − r) to this power, where r is its rank by the classifier's margin, from 0 to 1.
const DOUBT_POWER: f64 = 4.0;

/// Unlabelled images, with all their resemblances.
pub struct Candidates {
    /// [n, D].
    features: Tensor,
    /// [n, n].
    resemblances: Tensor,
    /// `[n]`.
    coverage: Tensor,
    /// The factor on each image's gain.
    weights: Vec<f64>,
}

impl Candidates {
    /// `features` [n, D] are those of the images without a label. n² numbers must fit into memory.
    pub fn new(features: &Tensor, labelled: Option<&Examples>) -> anyhow::Result<Self> {
        let n = features.size()[0];
        let mut all = vec![features];
        all.extend(labelled.map(|labelled| &labelled.features));
        let all = directions(&Tensor::cat(&all, 0));
        let own = all.narrow(0, 0, n);

        let mut candidates = Self {
            features: features.shallow_clone(),
            resemblances: resemblances(&own, &own),
            coverage: own.new_zeros([n], (Kind::Float, own.device())),
            weights: vec![1.0; n as usize],
        };
        let Some(labelled) = labelled else {
            return Ok(candidates);
        };

        for block in all.slice(0, n, None, 1).split(BLOCK, 0) {
            let nearest = resemblances(&block, &own).amax(0, false);
            candidates.coverage = candidates.coverage.maximum(&nearest);
        }
        let n_classes = labelled.n_classes as usize;
        if n_classes > 1 && labelled.classes.len() >= LABELS_FOR_DOUBT * n_classes {
            candidates.prefer_doubtful(labelled)?;
        }
        Ok(candidates)
    }

    /// Returns the rows of at most `n` images, the most useful first.
    pub fn choose(mut self, n: usize) -> Vec<usize> {
        // Gains only shrink as the coverage grows. So an image whose fresh gain beats all older ones is the best, and
        // most need not be computed again.
        let mut queue: BinaryHeap<_> = (0..self.weights.len())
            .map(|image| (self.gain(image), Reverse(image), 0))
            .collect();
        let mut chosen = Vec::new();
        while chosen.len() < n
            && let Some((_, Reverse(image), n_known)) = queue.pop()
        {
            if n_known < chosen.len() {
                queue.push((self.gain(image), Reverse(image), chosen.len()));
                continue;
            }
            self.coverage = self.coverage.maximum(&self.resemblances.get(image as i64));
            chosen.push(image);
        }
        chosen
    }

    fn prefer_doubtful(&mut self, labelled: &Examples) -> anyhow::Result<()> {
        let logits = Learner::new(labelled, None)?.fit()?.logits(&self.features);
        let ranks = margins(&logits).argsort(0, false).argsort(0, false);

        let n = self.weights.len() as f64;
        let ranks = to_vec::<i64>(&ranks).into_iter();
        self.weights = ranks
            .map(|rank| (1.0 - rank as f64 / n).powf(DOUBT_POWER))
            .collect();
        Ok(())
    }

    /// Returns the bits of the gain, which have the order of a float that is not negative.
    fn gain(&self, image: usize) -> u64 {
        let rise = (self.resemblances.get(image as i64) - &self.coverage)
            .relu_()
            .sum(None);
        (rise.double_value(&[]) * self.weights[image]).to_bits()
    }
}

/// Returns [m, n] for directions [m, D] and [n, D]. It works in place, since the result may be large.
fn resemblances(rows: &Tensor, columns: &Tensor) -> Tensor {
    let mut cosines = linear(rows, columns, None);
    cosines -= 1.0;
    cosines *= SHARPNESS;
    cosines.exp_()
}

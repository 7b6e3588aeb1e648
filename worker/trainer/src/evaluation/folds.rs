//! Classifies images with all features in memory, which allows folds, pixels as features, and a given ridge.

use anyhow::ensure;
use m2t_common::evaluation::{AccuracyContext, KnnSettings, Outcomes};
use m2t_common::sampler::Permutation;
use m2t_data::EntryRef;
use m2t_torch::collective::SingleDevice;
use tch::{Kind, Tensor};

use crate::embedding::resnet::{CHUNK, Embedder};
use crate::evaluation::accuracy::{Accuracy, Counts};
use crate::evaluation::folders::Folders;
use crate::evaluation::neighbours::{Neighbour, largest, vote};
use crate::evaluation::overlap::{self, Copies, Overlap};
use crate::evaluation::probe::{N_CHOOSING, RidgeSums};
use crate::evaluation::{Evaluator, NoObserver};
use crate::model::unit;

#[derive(Clone, Copy, Debug)]
pub enum FeatureClassifier {
    /// Weighted vote of the nearest training images.
    Knn(KnnSettings),
    /// Ridge regression from features to classes, in closed form. `ridge` is its regularisation λ, as a share of the
    /// mean variance of a feature; by default, cross-validation on the training images chooses it.
    Probe { ridge: Option<f64> },
}

pub(super) struct Tally {
    pub(super) counts: Counts,
    pub(super) context: AccuracyContext,
    /// Top-1 accuracy of each fold.
    pub(super) folds: Vec<f64>,
}

/// The images that decode: first those with known classes, then the held-out ones.
struct Embedded<'a> {
    entries: Vec<EntryRef<'a>>,
    /// [N, D], each row of unit length.
    rows: Tensor,
    /// [N, 768], standardised.
    thumbnails: Tensor,
    n_known: usize,
    /// Held-out images that equal a training image.
    n_equal: u64,
}

/// Splits train and val again, and classifies each fold by the others. With 0 folds, val is held out. Without an
/// encoder, the pixels are the features.
pub(super) fn by_folds(
    evaluator: &Evaluator,
    encoder: Option<&dyn Embedder>,
    by: FeatureClassifier,
    n_folds: usize,
) -> anyhow::Result<Tally> {
    ensure!(
        n_folds != 1,
        "one fold leaves no images to learn from; use --folds 5, or leave it out"
    );
    let all = Embedded::of(evaluator, encoder)?;
    let n = all.entries.len();
    ensure!(
        n_folds <= n,
        "{n_folds} folds of {n} images are too many; give fewer"
    );
    let folders = match n_folds {
        0 => evaluator.folders.clone(),
        _ => Folders::of(&[evaluator.memory.index(), evaluator.held_out.index()]),
    };
    let fold_of = all.folds(&folders, n_folds);
    let mut copies = Copies {
        // With folds, each training image is held out once.
        n_also_trained: all.n_equal + if n_folds > 0 { all.n_known as u64 } else { 0 },
        n_near: 0,
    };
    let mut accuracy = Accuracy::none(evaluator.n_classes);
    let mut results = Vec::new();
    let mut folds = Vec::new();
    for fold in 0..n_folds.max(1) {
        let (held, known): (Vec<usize>, Vec<usize>) = (0..n).partition(|image| fold_of[*image] == fold);
        // The classes may have fewer folders than there are folds.
        if held.is_empty() {
            continue;
        }
        ensure!(
            !known.is_empty(),
            "no image is left to learn from; give each class more images"
        );
        let own = all
            .pick(&known)
            .classify(&all.pick(&held), by, evaluator.n_classes)?;
        copies.n_near += all.count_near_copies(&held, &known);
        let folders = held.iter().map(|image| folders.find(all.entries[*image]));
        results.extend(folders.zip(own.hits().iter().copied()));
        folds.push(own.total().top1());
        accuracy.merge(&own);
    }
    folds.truncate(n_folds);
    if folds.len() < n_folds {
        tracing::warn!(
            "only {} of the {n_folds} folds have images, because each folder below a class stays in one fold",
            folds.len()
        );
    }
    results.sort_unstable();
    Ok(Tally {
        counts: accuracy.total(),
        context: accuracy.context(&Outcomes::new(String::new(), &results), copies),
        folds,
    })
}

impl<'a> Embedded<'a> {
    fn of(evaluator: &'a Evaluator, encoder: Option<&dyn Embedder>) -> anyhow::Result<Self> {
        let mut entries = Vec::new();
        let mut rows = Vec::new();
        let mut thumbnails = Vec::new();
        let mut n_known = 0;
        let mut overlap = Overlap::new(evaluator.held_out.n_images());
        for (images, first_chunk) in [
            (&evaluator.memory, 0),
            (&evaluator.held_out, evaluator.memory.n_chunks()),
        ] {
            n_known = entries.len();
            let mut listed = images.index().entries();
            for chunk in 0..images.n_chunks() {
                let loaded = evaluator.load(first_chunk + chunk, &NoObserver, &mut overlap)?;
                let features = match encoder {
                    Some(encoder) => encoder.embed(&loaded.images),
                    None => loaded.images.flatten(1, -1),
                };
                rows.push(loaded.labels.known(&unit(&features)).0.to_kind(Kind::Float));
                thumbnails.push(loaded.labels.known(&overlap::thumbnails(&loaded.images)).0);
                let labelled = listed.by_ref().take(CHUNK as usize).zip(&loaded.labels.0);
                entries.extend(labelled.filter_map(|(entry, label)| label.map(|_| entry)));
            }
        }
        let device = &SingleDevice::default();
        let mut thumbnails = Tensor::cat(&thumbnails, 0);
        overlap::standardise(&mut [&mut thumbnails], device)?;
        Ok(Self {
            entries,
            rows: Tensor::cat(&rows, 0),
            thumbnails,
            n_known,
            n_equal: overlap.count(device)?,
        })
    }

    /// Returns the fold of each image. Without folds, the held-out images are fold 0.
    fn folds(&self, folders: &Folders, n_folds: usize) -> Vec<usize> {
        let n = self.entries.len();
        if n_folds == 0 {
            return (0..n).map(|image| usize::from(image < self.n_known)).collect();
        }
        folders.folds(&self.entries, n_folds).unwrap_or_else(|| {
            let permutation = Permutation::new(n as u64, 0, 0);
            let mut folds = vec![0; n];
            for place in 0..n {
                folds[permutation.at(place as u64) as usize] = place % n_folds;
            }
            folds
        })
    }

    fn pick(&self, images: &[usize]) -> LabelledFeatures {
        LabelledFeatures {
            rows: select(&self.rows, images),
            labels: images.iter().map(|image| self.entries[*image].class).collect(),
        }
    }

    fn count_near_copies(&self, held: &[usize], known: &[usize]) -> u64 {
        let known = select(&self.thumbnails, known).tr();
        let count = |some: &[usize]| {
            let cosines = select(&self.thumbnails, some).matmul(&known); // [n, m]
            let is_near = cosines.amax([1].as_slice(), false).ge(overlap::NEAR);
            is_near.sum(Kind::Int64).int64_value(&[]).cast_unsigned()
        };
        held.chunks(1024).map(count).sum()
    }
}

fn select(rows: &Tensor, images: &[usize]) -> Tensor {
    let images: Vec<i64> = images.iter().map(|image| *image as i64).collect();
    rows.index_select(0, &Tensor::from_slice(&images))
}

struct LabelledFeatures {
    /// [N, D], each row of unit length.
    rows: Tensor,
    labels: Vec<u32>,
}

impl LabelledFeatures {
    /// Classifies the images `held` by these.
    fn classify(&self, held: &Self, by: FeatureClassifier, n_classes: u32) -> anyhow::Result<Accuracy> {
        let mut accuracy = Accuracy::none(n_classes);
        match by {
            FeatureClassifier::Probe { ridge } => {
                let mut sums = RidgeSums::none(self.rows.size()[1], n_classes);
                sums.add(&self.rows, &self.labels);
                let path = sums.decompose()?;
                let probe = path.probe(ridge.unwrap_or_else(|| {
                    let stride = (self.labels.len() as u64).div_ceil(N_CHOOSING).max(1);
                    let rows = self.rows.slice(0, None, None, stride as i64);
                    let labels: Vec<u32> = self.labels.iter().copied().step_by(stride as usize).collect();
                    path.errors(&rows, &labels).best_ridge()
                }));
                accuracy.add(&probe.scores(&held.rows), &held.labels);
            }
            FeatureClassifier::Knn(settings) => {
                let images = Vec::from_iter(0..self.labels.len() as u64);
                let nearest = largest(&held.rows.matmul(&self.rows.tr()), settings.k as usize, &images);
                let label_of = |near: &Neighbour| self.labels[near.image as usize];
                for (nearest, right) in nearest.iter().zip(&held.labels) {
                    accuracy.count(&vote(nearest, label_of, settings), *right);
                }
            }
        }
        Ok(accuracy)
    }
}

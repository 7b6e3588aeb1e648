//! Cross-validation: the images of an evaluation are merged and split again, and each part is held out once.

use anyhow::ensure;
use m2t_common::evaluation::Outcomes;
use m2t_common::sampler::Permutation;
use m2t_data::EntryRef;
use tch::Tensor;

use super::accuracy::Accuracy;
use super::folders::Folders;
use super::neighbours::{ChunkFeatures, DeviceFeatures};
use super::overlap::{self, Copies};
use super::{Evaluator, Score};
use crate::embedding::{CHUNK, ChunkLabels, Embedder, Pass};

impl Evaluator {
    /// Returns the score of the first classifier over all folds, and the top-1 accuracy of each, on one device.
    pub fn cross_validate(
        &self,
        encoder: &dyn Embedder,
        n_folds: usize,
    ) -> anyhow::Result<(Score, Vec<f64>)> {
        ensure!(
            n_folds > 1,
            "one fold leaves no images to learn from; use --folds 5, or leave it out"
        );
        let (pass, by) = (Pass::alone(), self.classifiers[0]);
        let embedded = self.embed(&[encoder], pass)?;
        let all = &embedded.features[0];
        let [known, held_out] =
            [(&self.memory, &all.memory), (&self.held_out, &all.held_out)].map(|(set, chunks)| {
                let decoded = chunks.iter().flat_map(|of| of.labels.decoded(of.chunk));
                Vec::from_iter(decoded.map(|sample| set.index().entry(sample)))
            });
        let mut copies = Copies {
            // Each training image is held out once.
            n_also_trained: embedded.n_also_trained + known.len() as u64,
            n_near: 0,
        };
        let entries = [known, held_out].concat();
        let n = entries.len();
        ensure!(
            n_folds <= n,
            "{n_folds} folds of {n} images are too many; give fewer"
        );
        let folders = Folders::of(&[self.memory.index(), self.held_out.index()]);
        let fold_of = folders
            .folds(&entries, n_folds)
            .unwrap_or_else(|| shuffled(n, n_folds));
        let (rows, thumbnails) = (decoded_rows(all), decoded_rows(&embedded.thumbnails));
        let (mut accuracy, mut results, mut folds) = (Accuracy::none(self.n_classes), Vec::new(), Vec::new());
        for fold in 0..n_folds {
            let (held, known): (Vec<usize>, Vec<usize>) = (0..n).partition(|image| fold_of[*image] == fold);
            // The classes may have fewer folders than there are folds.
            if held.is_empty() {
                continue;
            }
            ensure!(
                !known.is_empty(),
                "no image is left to learn from; give each class more images"
            );
            let split = |rows| {
                let chunks = [&known, &held].map(|images| in_chunks(rows, &entries, images));
                let classes = known.iter().map(|image| entries[*image].class).collect();
                DeviceFeatures::new(chunks, classes, held.len() as u64, pass.group)
            };
            let own = by.classify(&split(&rows)?, self.n_classes, pass.group)?;
            copies.n_near += overlap::count_near_copies(&split(&thumbnails)?, pass.group)?;
            results.extend(
                held.iter()
                    .map(|image| (folders.find(entries[*image]), *image))
                    .zip(own.hits().iter().copied()),
            );
            folds.push(own.total().top1());
            accuracy.merge(&own);
        }
        if folds.len() < n_folds {
            tracing::warn!(
                "only {} of the {n_folds} folds have images, because each folder below a class stays in one fold",
                folds.len()
            );
        }
        // An order that does not depend on the encoder, so that two can be compared.
        results.sort_unstable();
        let results = Vec::from_iter(
            results
                .into_iter()
                .map(|((folder, _), is_right)| (folder, is_right)),
        );
        let outcomes = Outcomes::new(String::new(), &results);
        let score = Score {
            method: by.method(),
            counts: accuracy.total(),
            context: accuracy.context(&outcomes, copies),
            outcomes,
        };
        Ok((score, folds))
    }
}

/// Returns the fold of each of `n` images.
fn shuffled(n: usize, n_folds: usize) -> Vec<usize> {
    let permutation = Permutation::new(n as u64, 0, 0);
    let mut folds = vec![0; n];
    for place in 0..n {
        folds[permutation.at(place as u64) as usize] = place % n_folds;
    }
    folds
}

fn decoded_rows(features: &DeviceFeatures) -> Tensor {
    let chunks = features.memory.iter().chain(&features.held_out);
    Tensor::cat(&Vec::from_iter(chunks.map(|of| of.labels.known(&of.rows).0)), 0)
}

fn in_chunks(rows: &Tensor, entries: &[EntryRef<'_>], images: &[usize]) -> Vec<ChunkFeatures> {
    let chunk = |(chunk, some): (u64, &[usize])| {
        let places = Vec::from_iter(some.iter().map(|image| *image as i64));
        ChunkFeatures {
            chunk,
            rows: rows.index_select(0, &Tensor::from_slice(&places).to_device(rows.device())),
            labels: ChunkLabels(some.iter().map(|image| Some(entries[*image].class)).collect()),
        }
    };
    (0..).zip(images.chunks(CHUNK as usize)).map(chunk).collect()
}

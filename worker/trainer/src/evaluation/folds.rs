//! Cross-validation: the images of an evaluation are merged and split again, and each part is held out once.
//!
//! Every device gets the features of all images, and computes all folds.

use anyhow::anyhow;
use m2t_common::quality::evaluation::Outcomes;
use m2t_data::EntryRef;
use m2t_torch::collective::Collective;
use tch::Tensor;

use super::accuracy::Accuracy;
use super::neighbours::{ChunkFeatures, DeviceFeatures, on_every_device};
use super::overlap::{self, Copies};
use super::{Embedded, Evaluator, FeatureClassifier, Score};
use crate::embedding::{CHUNK, ChunkLabels, Pass, PassError};
use crate::progress;

/// The images of a fold, and the others, by their places among all that were decoded.
struct Fold<'a> {
    /// Of all these images.
    entries: &'a [EntryRef<'a>],
    held_out: Vec<usize>,
    known: Vec<usize>,
}

impl Evaluator {
    /// Returns the scores of each encoder over all folds.
    pub(super) fn cross_validate(
        &self,
        embedded: &Embedded,
        group: &dyn Collective,
    ) -> Result<Vec<Vec<Score>>, PassError> {
        let (thumbnails, entries) = self.merged(&embedded.thumbnails, group)?;
        let folds = self.folds(&entries)?;

        let mut copies = embedded.copies;
        // Each training image is held out once.
        copies.n_also_trained += self.memory.n_images();
        for fold in &folds {
            copies.n_near += overlap::count_near_copies(&fold.split(&thumbnails)?, Pass::alone().group)?;
        }

        let mut scores = Vec::new();
        for features in &embedded.features {
            let (rows, _) = self.merged(features, group)?;
            let mut of_encoder = Vec::new();
            for by in &self.classifiers {
                of_encoder.push(self.score_folds(*by, &rows, &folds, copies)?);
            }
            scores.push(of_encoder);
        }
        Ok(scores)
    }

    /// Returns the score of one classifier on the `rows` of one encoder.
    fn score_folds(
        &self,
        by: FeatureClassifier,
        rows: &Tensor,
        folds: &[Fold<'_>],
        copies: Copies,
    ) -> Result<Score, PassError> {
        let mut accuracy = Accuracy::none(self.n_classes);
        let mut results = Vec::new();
        let mut by_fold = Vec::new();
        for fold in folds {
            let own = by.classify(&fold.split(rows)?, self.n_classes, Pass::alone().group)?;
            for (&image, &is_right) in fold.held_out.iter().zip(own.hits()) {
                results.push((self.folders.find(fold.entries[image]), image, is_right));
            }
            by_fold.push(own.total().top1());
            accuracy.merge(&own);
        }

        // An order that does not depend on the encoder, so that two can be compared.
        results.sort_unstable();
        let results = Vec::from_iter(results.iter().map(|&(folder, _, is_right)| (folder, is_right)));
        let outcomes = Outcomes {
            is_cross_validated: true,
            ..Outcomes::new(self.fingerprint(), &results)
        };

        Ok(Score {
            method: by.method(),
            counts: accuracy.total(),
            context: accuracy.context(&outcomes, copies),
            outcomes,
            folds: by_fold,
        })
    }

    /// Returns the rows and the entries of the images of both sets that were decoded.
    fn merged(
        &self,
        of: &DeviceFeatures,
        group: &dyn Collective,
    ) -> Result<(Tensor, Vec<EntryRef<'_>>), PassError> {
        let mut all = Vec::new();
        let mut entries = Vec::new();
        for (set, chunks) in [(&self.memory, &of.memory), (&self.held_out, &of.held_out)] {
            let (rows, images) = on_every_device(chunks, set.n_images(), group)?;
            all.push(rows.reshape([images.len() as i64, of.width]));
            entries.extend(images.into_iter().map(|image| set.index().entry(image)));
        }
        Ok((Tensor::cat(&all, 0), entries))
    }

    /// Leaves out the empty folds: the classes may have fewer images or folders than there are folds.
    fn folds<'a>(&self, entries: &'a [EntryRef<'a>]) -> Result<Vec<Fold<'a>>, PassError> {
        let fold_of = self.folders.stratified(entries, self.n_folds);
        let mut folds = Vec::new();
        for number in 0..self.n_folds {
            let (held_out, known) = (0..entries.len()).partition(|image| fold_of[*image] == number);
            folds.push(Fold {
                entries,
                held_out,
                known,
            });
        }

        folds.retain(|fold| !fold.held_out.is_empty());
        if folds.len() < 2 {
            return Err(PassError::Failed(anyhow!(
                "no image is left to learn from; give each class more images"
            )));
        }
        Ok(folds)
    }
}

impl Fold<'_> {
    /// Divides the `rows` of all images, as if one device had evaluated this fold alone.
    fn split(&self, rows: &Tensor) -> Result<DeviceFeatures, PassError> {
        progress::made();
        let chunks = [&self.known, &self.held_out].map(|images| in_chunks(rows, self.entries, images));
        let classes = Vec::from_iter(self.known.iter().map(|image| self.entries[*image].class));
        DeviceFeatures::new(chunks, classes, self.held_out.len() as u64, Pass::alone().group)
    }
}

fn in_chunks(rows: &Tensor, entries: &[EntryRef<'_>], images: &[usize]) -> Vec<ChunkFeatures> {
    let mut chunks = Vec::new();
    for (chunk, some) in (0..).zip(images.chunks(CHUNK as usize)) {
        let places = Vec::from_iter(some.iter().map(|image| *image as i64));
        chunks.push(ChunkFeatures {
            chunk,
            rows: rows.index_select(0, &Tensor::from_slice(&places).to_device(rows.device())),
            labels: ChunkLabels(some.iter().map(|image| Some(entries[*image].class)).collect()),
        });
    }
    chunks
}

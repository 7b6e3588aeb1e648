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
use super::overlap;
use super::{Embedded, Evaluator, FeatureClassifier, Score};
use crate::embedding::{CHUNK, ChunkLabels, Pass, PassError};
use crate::progress;

/// The images of a fold, and the others, by their places among all that were decoded.
struct Fold {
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
        let (folds, alone) = (self.folds(&entries)?, Pass::alone().group);
        let split = |rows: &Tensor, fold: &Fold| {
            progress::made();
            let chunks = [&fold.known, &fold.held_out].map(|images| in_chunks(rows, &entries, images));
            let classes = fold.known.iter().map(|image| entries[*image].class).collect();
            DeviceFeatures::new(chunks, classes, fold.held_out.len() as u64, alone)
        };
        let mut copies = embedded.copies;
        // Each training image is held out once.
        copies.n_also_trained += self.memory.n_images();
        for fold in &folds {
            copies.n_near += overlap::count_near_copies(&split(&thumbnails, fold)?, alone)?;
        }
        let judge = |rows: &Tensor, by: &FeatureClassifier| {
            let (mut accuracy, mut results, mut by_fold) =
                (Accuracy::none(self.n_classes), Vec::new(), Vec::new());
            for fold in &folds {
                let own = by.classify(&split(rows, fold)?, self.n_classes, alone)?;
                let draws = fold
                    .held_out
                    .iter()
                    .map(|image| (self.folders.find(entries[*image]), *image));
                results.extend(draws.zip(own.hits().iter().copied()));
                by_fold.push(own.total().top1());
                accuracy.merge(&own);
            }
            // An order that does not depend on the encoder, so that two can be compared.
            results.sort_unstable();
            let results = Vec::from_iter(
                results
                    .into_iter()
                    .map(|((folder, _), is_right)| (folder, is_right)),
            );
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
        };
        let of_encoder = |features| {
            let (rows, _) = self.merged(features, group)?;
            self.classifiers.iter().map(|by| judge(&rows, by)).collect()
        };
        embedded.features.iter().map(of_encoder).collect()
    }

    /// Returns the rows and the entries of the images of both sets that were decoded.
    fn merged(
        &self,
        of: &DeviceFeatures,
        group: &dyn Collective,
    ) -> Result<(Tensor, Vec<EntryRef<'_>>), PassError> {
        let (mut all, mut entries) = (Vec::new(), Vec::new());
        for (set, chunks) in [(&self.memory, &of.memory), (&self.held_out, &of.held_out)] {
            let (rows, images) = on_every_device(chunks, set.n_images(), group)?;
            all.push(rows.reshape([images.len() as i64, of.width]));
            entries.extend(images.into_iter().map(|image| set.index().entry(image)));
        }
        Ok((Tensor::cat(&all, 0), entries))
    }

    /// Leaves out the empty folds: the classes may have fewer images or folders than there are folds.
    fn folds(&self, entries: &[EntryRef<'_>]) -> Result<Vec<Fold>, PassError> {
        let fold_of = self.folders.stratified(entries, self.n_folds);
        let fold = |number| {
            let (held_out, known) = (0..entries.len()).partition(|image| fold_of[*image] == number);
            Fold { held_out, known }
        };
        let folds = Vec::from_iter(
            (0..self.n_folds)
                .map(fold)
                .filter(|fold| !fold.held_out.is_empty()),
        );
        if folds.len() < 2 {
            return Err(PassError::Failed(anyhow!(
                "no image is left to learn from; give each class more images"
            )));
        }
        Ok(folds)
    }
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

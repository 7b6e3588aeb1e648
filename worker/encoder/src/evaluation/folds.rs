//! Cross-validation: the images of an evaluation are merged and split again, and each part is held out once.
//!
//! Every device gets the features of all images, and computes all folds.

use anyhow::anyhow;
use itertools::Itertools;
use m2t_common::quality::evaluation::Outcomes;
use m2t_torch::collective::Collective;
use tch::Tensor;

use super::accuracy::Accuracy;
use super::duplicates::Copies;
use super::grouping::{Grouping, Member, count_leaks};
use super::neighbours::{ChunkFeatures, DeviceFeatures, on_every_device};
use super::{Embedded, Evaluator, FeatureClassifier, Score};
use crate::embedding::{CHUNK, ChunkLabels, Pass, PassError};
use crate::progress;

/// The images of a fold, and the others, by their places among all that were decoded.
struct Fold<'a> {
    /// Of all these images.
    members: &'a [Member<'a>],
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
        let (_, mut members) = self.merged(&embedded.features[0], embedded, group)?;
        let mut photographs = &*embedded.photographs;
        let grouping = Grouping::new(&members);
        let mut fold_of = grouping.folds(self.n_folds);

        let mut copies = embedded.copies;
        // Each training image is held out once.
        copies.n_also_trained += self.memory.n_images();

        if self.keeps_duplicates || grouping.is_dominated() || fold_of.iter().all_equal() {
            fold_of = Grouping::by_folders(&members).folds(self.n_folds);
            copies.n_near = count_leaks(&members, &fold_of);
            photographs = &[];
            for (image, member) in members.iter_mut().enumerate() {
                member.photograph = image;
            }
        }
        let folds = self.folds(&members, &fold_of)?;

        let mut scores = Vec::new();
        for features in &embedded.features {
            let (rows, _) = self.merged(features, embedded, group)?;
            let mut of_encoder = Vec::new();
            for by in &self.classifiers {
                let mut score = self.score_folds(*by, &rows, &folds, copies)?;
                score.outcomes.images = self.fingerprint(photographs);
                of_encoder.push(score);
            }
            scores.push(of_encoder);
        }
        Ok(scores)
    }

    /// Returns the score of one classifier on the `rows` of one encoder, without the fingerprint of the images.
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
                results.push((fold.members[image], image, is_right));
            }
            by_fold.push(own.total().top1());
            accuracy.merge(&own);
        }

        // An order that does not depend on the encoder, so that two can be compared.
        results.sort_unstable_by_key(|(member, image, _)| (member.folder, *image));
        let (members, hits): (Vec<_>, Vec<_>) = results
            .into_iter()
            .map(|(member, _, is_right)| (member, is_right))
            .unzip();
        let outcomes = Outcomes {
            is_cross_validated: true,
            ..Grouping::new(&members).outcomes(String::new(), &hits)
        };

        Ok(Score {
            method: by.method(),
            counts: accuracy.total(),
            context: accuracy.context(&outcomes, copies),
            outcomes,
            folds: by_fold,
            n_memory: self.n_known(),
            test: None,
        })
    }

    /// Returns the images of both sets that were decoded, with their rows.
    fn merged(
        &self,
        of: &DeviceFeatures,
        embedded: &Embedded,
        group: &dyn Collective,
    ) -> Result<(Tensor, Vec<Member<'_>>), PassError> {
        let mut all = Vec::new();
        let mut members = Vec::new();
        let mut photographs = &*embedded.photographs;
        for (set, chunks) in [(&self.memory, &of.memory), (&self.held_out, &of.held_out)] {
            let (rows, images) = on_every_device(chunks, set.n_images(), group)?;
            all.push(rows.reshape([images.len() as i64, of.width]));
            for image in images {
                members.push(Member::new(
                    set.index().entry(image),
                    &self.folders,
                    photographs[image.0 as usize],
                ));
            }
            photographs = &photographs[set.n_images() as usize..];
        }
        Ok((Tensor::cat(&all, 0), members))
    }

    /// Leaves out the empty folds: the classes may have fewer images or folders than there are folds.
    fn folds<'a>(&self, members: &'a [Member<'a>], fold_of: &[usize]) -> Result<Vec<Fold<'a>>, PassError> {
        let mut folds = Vec::new();
        for number in 0..self.n_folds {
            let (held_out, known) = (0..members.len()).partition(|image| fold_of[*image] == number);
            folds.push(Fold {
                members,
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
        let chunks = [&self.known, &self.held_out].map(|images| in_chunks(rows, self.members, images));
        let classes = Vec::from_iter(self.known.iter().map(|image| self.members[*image].class));
        DeviceFeatures::new(chunks, classes, self.held_out.len() as u64, Pass::alone().group)
    }
}

fn in_chunks(rows: &Tensor, members: &[Member<'_>], images: &[usize]) -> Vec<ChunkFeatures> {
    let mut chunks = Vec::new();
    for (chunk, some) in (0..).zip(images.chunks(CHUNK as usize)) {
        let places = Vec::from_iter(some.iter().map(|image| *image as i64));
        chunks.push(ChunkFeatures {
            chunk,
            device: rows.device(),
            rows: rows.index_select(0, &Tensor::from_slice(&places).to_device(rows.device())),
            labels: ChunkLabels(some.iter().map(|image| Some(members[*image].class)).collect()),
        });
        progress::made();
    }
    chunks
}

//! Cross-validation: the images of an evaluation are merged and split again, and each part is held out once.
//!
//! Every device gets the features of all images, and computes all folds.

use anyhow::anyhow;
use itertools::Itertools;
use m2t_common::quality::evaluation::{Counts, EvaluationLine, FeatureClassifier};
use m2t_torch::collective::Collective;
use tch::Tensor;

use super::{ClassEvaluator, Found};
use crate::embedding::{CHUNK, ChunkLabels, Pass, PassError};
use crate::evaluation::accuracy;
use crate::evaluation::classifiers::classify;
use crate::evaluation::grouping::{Grouping, Member, count_leaks};
use crate::evaluation::neighbours::{ChunkFeatures, DeviceFeatures, on_every_device};
use crate::progress;

impl ClassEvaluator {
    /// Returns the result of one classifier over all folds.
    pub(super) fn cross_validate(
        &self,
        by: FeatureClassifier,
        features: &DeviceFeatures,
        found: &Found,
        group: &dyn Collective,
    ) -> Result<EvaluationLine, PassError> {
        let n_folds = self.protocol.n_folds as usize;
        let mut photographs = &*found.photographs;
        let (rows, mut members) = self.merged(features, photographs, group)?;
        let grouping = Grouping::new(&members);
        let mut fold_of = grouping.folds(n_folds);

        let mut context = found.context;
        // Each training image is held out once.
        context.n_also_trained += self.memory.n_images();

        if self.protocol.keeps_duplicates || grouping.is_dominated() || fold_of.iter().all_equal() {
            fold_of = Grouping::by_folders(&members).folds(n_folds);
            context.n_copies = count_leaks(&members, &fold_of);
            photographs = &[];
            for (image, member) in members.iter_mut().enumerate() {
                member.photograph = image;
            }
        }
        if fold_of.iter().all_equal() {
            return Err(PassError::Failed(anyhow!(
                "no image is left to learn from; give each class more images"
            )));
        }

        // Some folds are empty if the classes have fewer images or folders than there are folds.
        let mut places = vec![0; members.len()];
        let mut by_fold = Vec::new();
        for fold in fold_of.iter().unique().sorted() {
            let (held_out, known): (Vec<_>, Vec<_>) =
                (0..members.len()).partition(|image| fold_of[*image] == *fold);
            let of_fold = split(&rows, &members, [&known, &held_out])?;
            let own = classify(by, &of_fold, self.n_classes, Pass::alone().group)?;
            by_fold.push(Counts::of(&own).top1());
            for (image, place) in held_out.into_iter().zip(own) {
                places[image] = place;
            }
        }

        // An order that does not depend on the encoder, so that two can be compared.
        let results = members.into_iter().zip(places);
        let (members, places): (Vec<_>, Vec<_>) = results.sorted_by_key(|(member, _)| member.folder).unzip();
        let outcomes = self.outcomes(&Grouping::new(&members), &places, photographs);

        let mut line = accuracy::result(by.method(), &members, &places, outcomes, context);
        line.split = self.split();
        line.breakdown.folds = by_fold;
        Ok(line)
    }

    /// Returns the images of both sets that were decoded, with their rows.
    fn merged(
        &self,
        of: &DeviceFeatures,
        mut photographs: &[usize],
        group: &dyn Collective,
    ) -> Result<(Tensor, Vec<Member<'_>>), PassError> {
        let mut all = Vec::new();
        let mut members = Vec::new();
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
}

/// Divides the `rows` of all images into known and held-out ones, as if one device had evaluated this fold alone.
fn split(rows: &Tensor, members: &[Member<'_>], parts: [&[usize]; 2]) -> Result<DeviceFeatures, PassError> {
    let chunks = parts.map(|images| in_chunks(rows, members, images));
    let classes = Vec::from_iter(parts[0].iter().map(|image| members[*image].class));
    DeviceFeatures::new(chunks, classes, parts[1].len() as u64, Pass::alone().group)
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

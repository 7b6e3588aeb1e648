//! Evaluates an encoder's feature map on masks: a linear probe classifies its patches, and the result is an mIoU.
//!
//! ```text
//!  first pass: patches of the training masks go to all devices ─► each fits the same probes, one per fold
//!  second pass: each device predicts the masks of its chunks ─► all add up the pixels by image and class
//! ```
//! One device computes each value and the others add zeros, so no result depends on the placement.

mod probe;

use std::path::Path;

use anyhow::{Context, anyhow, ensure};
use itertools::Itertools;
use m2t_common::quality::evaluation::{
    ClassIou, ClassPixels, Counts, EvaluationLine, Method, Protocol, Segmentation,
};
use m2t_common::recipe::sampler::{Permutation, Sample};
use m2t_common::recipe::{Framing, Recipe, RunConfig, USUAL_FOLDS};
use m2t_data::Index;
use m2t_data::annotated::{IGNORE, Label, Sampled};
use m2t_data::duplicates::Sketch;
use m2t_data::loader::CenterCrop;
use m2t_torch::collective::ReduceOp;
use tch::{Device, Kind, Tensor};

use super::duplicates::Sketches;
use crate::embedding::{Embedder, Encoder, ImageSet, Pass, PassError};
use crate::evaluation::grouping::{Grouping, Member, ONE_FOLD};
use crate::model::to_vec;
use probe::Probe;

pub use m2t_data::annotated::SIDE;
pub use probe::MappedImage;

pub const NO_MAP: &str = "the encoder has no feature map, so it cannot be evaluated on masks or boxes";
/// Images per forward pass. The maps of a whole chunk could take gigabytes.
const BATCH: usize = 8;
/// Without a held-out split, so many images beyond those for the probe replace a cross-validation.
const ENOUGH_HELD_OUT: u64 = 50;
/// Bounds patches × channels × classes, and with it the time of a fit. Beyond it, each image gives a sample of its patches.
const MOST_WORK: usize = 1 << 30;
/// Fewer classes are no faster. This also bounds the patches to 256 MiB.
const LEAST_CLASSES: usize = 16;
const LEAST_PATCHES: usize = 16;

#[derive(Clone)]
pub struct MaskEvaluator {
    training: Split,
    held_out: Split,
    /// If not 0, both splits are the same, and each image is held out in one of the folds.
    n_folds: usize,
    /// Whether m2t has split the images, and so has to keep duplicates together.
    is_own_split: bool,
    is_within_data: bool,
    /// The name of the held-out split, if the data set has made it.
    split: Option<String>,
    only_boxes: bool,
    classes: Vec<String>,
    doubts: Vec<String>,
}

/// A sample of annotated images.
#[derive(Clone)]
struct Split {
    labels: Vec<Label>,
    images: ImageSet,
}

/// What the probes learn from.
struct Patches {
    features: Tensor, // [images, patches, C]
    /// The share of each patch that each class covers.
    shares: Tensor, // [images, patches, K]
    seen: Seen,
}

/// What a pass over a split leaves.
struct Seen {
    /// A hash of the masks of all devices.
    hash: i64,
    /// The sketches of this device's chunks, each with its number.
    sketches: Vec<(u64, Vec<Option<Sketch>>)>,
}

impl Split {
    /// Returns at most `n` images, from the one at `first` on.
    fn part(&self, first: usize, n: u64) -> Self {
        let end = self.labels.len().min(first + n as usize);
        Self {
            labels: self.labels[first..end].to_vec(),
            images: self.images.pick((first as u64..end as u64).map(Sample)),
        }
    }
}

impl MaskEvaluator {
    /// Creates the evaluation of a run on `train`, which are the training images at `data`.
    pub fn of_run(recipe: &Recipe, data: &Path, train: &Index) -> anyhow::Result<Self> {
        let found = Sampled::of_run(data, recipe, train)?.with_context(|| {
            format!(
                "{} has no masks or boxes; set run.evaluate_masks=false",
                data.display()
            )
        })?;
        let n_held_out = RunConfig::MOST_MASKS[1].min(recipe.run.light_held_out_images);
        Self::new(&Protocol::of_masks(n_held_out, 0), found)
    }

    /// With folds, it cross-validates within the training split, even if there is another.
    pub fn new(protocol: &Protocol, found: Sampled) -> anyhow::Result<Self> {
        let [most, most_held_out] = protocol.limits.unwrap_or(RunConfig::MOST_MASKS);
        let mut n_folds = protocol.n_folds;
        let Sampled { record, images } = found;
        let mut splits = record
            .splits
            .into_iter()
            .zip(&images)
            .filter_map(|(labels, index)| {
                let images = ImageSet::all(index.as_ref()?);
                Some(Split { labels, images })
            });
        let first = splits.next().context("no image has a mask or a box")?;
        let second = splits.next().filter(|_| n_folds == 0);
        let n = first.images.n_images();
        ensure!(
            record.classes.len() > 1,
            "the annotations have only one class; an mIoU needs two"
        );
        ensure!(n_folds != 1, ONE_FOLD);
        ensure!(
            n > 1 || second.is_some(),
            "only one image is annotated, so none can be held out; annotate about twenty"
        );

        let mut training = first.part(0, most);
        let held_out = match &second {
            Some(second) => second.part(0, most_held_out),
            None if n_folds == 0 && n >= most + ENOUGH_HELD_OUT => first.part(most as usize, most_held_out),
            None => {
                if n_folds == 0 {
                    n_folds = USUAL_FOLDS;
                }
                training = first.part(0, most + most / u64::from(n_folds - 1));
                training.clone()
            }
        };

        Ok(Self {
            n_folds: training.labels.len().min(n_folds as usize),
            training,
            held_out,
            is_own_split: second.is_none(),
            is_within_data: (images[0].is_some() && second.is_none()) || record.pretrains_on_held_out,
            split: record.held_out_split.filter(|_| second.is_some()),
            only_boxes: record.only_boxes,
            classes: record.classes,
            doubts: record.doubts,
        })
    }

    /// Makes two passes, and shows `look` this device's held-out images with their predicted masks. Every device must call this.
    pub fn predict(
        &self,
        encoder: &dyn Embedder,
        pass: Pass<'_>,
        mut look: impl FnMut(&MappedImage, &[u16]),
    ) -> Result<EvaluationLine, PassError> {
        let encoder = encoder.encoder().context(NO_MAP).map_err(PassError::Failed)?;
        let patches = self.gather(encoder, pass)?;

        let n_held_out = self.held_out.labels.len();
        let mut photographs = Photographs::distinct(n_held_out);
        if self.n_folds > 0 {
            photographs = Photographs::among(&self.first_duplicates(&[&patches.seen], pass)?, 0);
        }
        let folds = photographs.folds(self.n_folds);
        let probes = self.fit(&patches, &folds, pass)?;

        let n_classes = self.classes.len();
        let mut counts = vec![[0i64; 3]; n_held_out * n_classes];
        let mut n_correct5 = vec![0i64; n_held_out];
        let seen = self.for_each_image(&self.held_out, encoder, pass, |image| {
            let (predicted, n_among_five) = probes[folds[image.number]].predict(image);
            let own = &mut counts[image.number * n_classes..];
            for (&label, &guess) in image
                .mask
                .iter()
                .zip(&predicted)
                .filter(|(label, _)| **label != IGNORE)
            {
                own[usize::from(label)][0] += 1;
                own[usize::from(guess)][1] += 1;
                own[usize::from(label)][2] += i64::from(label == guess);
            }
            n_correct5[image.number] = n_among_five;
            look(image, &predicted);
        })?;

        let n_known = self.training.labels.len();
        let mut is_copy = vec![false; n_held_out];
        if self.n_folds == 0 {
            let firsts = self.first_duplicates(&[&patches.seen, &seen], pass)?;
            is_copy = firsts[n_known..].iter().map(|first| *first < n_known).collect();
            if self.is_own_split {
                photographs = Photographs::among(&firsts, n_known);
            }
        }

        let counts = pass.group.combine(counts.as_flattened(), ReduceOp::Sum)?;
        let n_correct5 = pass.group.combine(&n_correct5, ReduceOp::Sum)?;
        let of_class = |counts: &[i64]| ClassPixels {
            n_labelled: counts[0].cast_unsigned(),
            n_predicted: counts[1].cast_unsigned(),
            n_correct: counts[2].cast_unsigned(),
        };
        let of_images: Vec<Vec<ClassPixels>> = counts
            .chunks(3 * n_classes)
            .map(|image| image.chunks(3).map(of_class).collect())
            .collect();

        // The duplicates of a photograph are one draw in the standard error.
        let groups = photographs.groups(|image| of_images[image].iter().any(|class| class.n_labelled > 0));
        let mut pixels = Vec::new();
        for group in &groups {
            let own = Vec::from_iter(group.iter().map(|image| of_images[*image].clone()));
            pixels.push(ClassPixels::totals(&own));
        }
        if pixels.is_empty() {
            return Err(without_pixels("held-out"));
        }

        let counted = groups.concat();
        let hash = self.fingerprint() ^ (patches.seen.hash + seen.hash);
        let images = self.training.images.identity_with(&self.held_out.images, hash);
        let segmentation = Segmentation {
            only_boxes: self.only_boxes,
            is_cross_validated: self.n_folds > 0,
            is_within_data: self.is_within_data,
            n_copies: counted.iter().filter(|image| is_copy[**image]).count() as u64,
            caveats: self.doubts.clone(),
            ..Segmentation::of(images, &pixels)
        };

        let totals = ClassPixels::totals(&pixels);
        let counts = Counts {
            n_classified: segmentation.n_pixels,
            n_correct: totals.iter().map(|class| class.n_correct).sum(),
            n_correct5: counted
                .iter()
                .map(|image| n_correct5[*image].cast_unsigned())
                .sum(),
        };
        let mut line = EvaluationLine {
            n_images: counted.len() as u64,
            n_memory: self.training.images.n_images(),
            segmentation: Some(segmentation),
            split: self.split.clone(),
            ..EvaluationLine::new(Method::Segmentation, counts)
        };
        for (name, pixels) in self.classes.iter().cloned().zip(totals) {
            let iou = pixels.iou();
            line.breakdown.classes.push(ClassIou { name, iou });
        }
        Ok(line)
    }

    /// Gives all devices the patches of the training images.
    fn gather(&self, encoder: &Encoder, pass: Pass<'_>) -> Result<Patches, PassError> {
        let [width, side] = encoder
            .map_shape()
            .ok_or_else(|| PassError::Failed(anyhow!(NO_MAP)))?;
        let n_images = self.training.labels.len();
        let n_classes = self.classes.len();
        let affordable = MOST_WORK / (n_images * width * n_classes.max(LEAST_CLASSES));
        let n_patches = affordable.max(LEAST_PATCHES).min(side * side);

        let zeros = |n_columns: usize| {
            Tensor::zeros(
                [n_images, n_patches, n_columns].map(|n| n as i64),
                (Kind::Float, Device::Cpu),
            )
        };
        let mut features = zeros(width);
        let mut shares = zeros(n_classes);
        let seen = self.for_each_image(&self.training, encoder, pass, |image| {
            let order = Permutation::new((side * side) as u64, 0, image.number as u64);
            let taken = Tensor::from_slice(&Vec::from_iter(
                (0..n_patches as u64).map(|place| order.at(place).cast_signed()),
            ));
            features
                .get(image.number as i64)
                .copy_(&image.patches.index_select(0, &taken));
            shares
                .get(image.number as i64)
                .copy_(&image.shares(n_classes).index_select(0, &taken));
        })?;
        pass.group.all_reduce_blocking(&mut features, ReduceOp::Sum)?;
        pass.group.all_reduce_blocking(&mut shares, ReduceOp::Sum)?;
        Ok(Patches {
            features,
            shares,
            seen,
        })
    }

    /// Returns the probe of each fold. `folds` has the fold of each image, if it cross-validates.
    fn fit(&self, patches: &Patches, folds: &[usize], pass: Pass<'_>) -> Result<Vec<Probe>, PassError> {
        let n_patches = patches.features.size()[1] as usize;
        let [features, shares] = [&patches.features, &patches.shares].map(|all| all.flatten(0, 1));
        let weights = to_vec::<f32>(&shares.sum_dim_intlist(1, false, Kind::Float));
        let mut probes = Vec::new();
        for fold in 0..self.n_folds.max(1) {
            let is_known =
                |row: &usize| weights[*row] > 0.0 && (self.n_folds == 0 || folds[row / n_patches] != fold);
            let rows = Vec::from_iter((0..weights.len()).filter(is_known).map(|row| row as i64));
            if rows.is_empty() {
                return Err(without_pixels("training"));
            }

            let rows = Tensor::from_slice(&rows);
            probes.push(Probe::fit(
                features.index_select(0, &rows),
                &shares.index_select(0, &rows),
            ));
            // A fast device then waits for one fit at most.
            pass.group.combine(&[0i64], ReduceOp::Max)?;
        }
        Ok(probes)
    }

    /// Returns the first duplicate of each image. `passes` are that over the training split, and perhaps the held-out one's.
    fn first_duplicates(&self, passes: &[&Seen], pass: Pass<'_>) -> Result<Vec<usize>, PassError> {
        let sets = [&self.training.images, &self.held_out.images];
        let mut sketches = Sketches::new(&sets[..passes.len()]);
        for (set, seen) in passes.iter().enumerate() {
            for (chunk, own) in &seen.sketches {
                sketches.add(set, *chunk, own.clone());
            }
        }
        Ok(sketches.search(pass.group)?.groups.firsts())
    }

    /// Calls `look` for each of this device's images that can be decoded.
    fn for_each_image(
        &self,
        split: &Split,
        encoder: &Encoder,
        pass: Pass<'_>,
        mut look: impl FnMut(&MappedImage),
    ) -> Result<Seen, PassError> {
        let view = CenterCrop {
            framing: Framing::WHOLE,
            ..encoder.view
        };

        let mut hashes = 0;
        let mut sketches = Vec::new();
        pass.for_each_chunk(&[&split.images.sketched()], view, |_, chunk, loaded| {
            sketches.push((chunk.number, loaded.sketches));
            let (images, _) = loaded.labels.known(&loaded.images);
            let decoded = Vec::from_iter(loaded.labels.decoded(chunk.number));
            for (batch, images) in decoded.chunks(BATCH).zip(images.split(BATCH as i64, 0)) {
                let [_, maps] = encoder.features_and_map(&images.copy()).context(NO_MAP)?;
                let maps = maps.to_device(Device::Cpu).to_kind(Kind::Float);
                ensure!(
                    maps.sum(Kind::Float).double_value(&[]).is_finite(),
                    "the encoder's feature map is not finite"
                );

                for (row, image) in (0..).zip(batch) {
                    let number = image.0 as usize;
                    let mask = split.labels[number].class_map();
                    hashes += hash_of(number, &mask);
                    look(&MappedImage {
                        number,
                        image: images.get(row),
                        patches: maps.get(row).flatten(1, 2).tr(),
                        side: maps.size()[2] as usize,
                        mask,
                    });
                }
                crate::progress::made();
            }
            Ok(())
        })?;
        let hash = pass.group.combine(&[hashes], ReduceOp::Sum)?[0];
        Ok(Seen { hash, sketches })
    }

    pub(super) fn fingerprint(&self) -> i64 {
        let settings = (self.classes.len() << 16 | self.n_folds) as i64;
        self.training.images.fingerprint() ^ (self.held_out.images.fingerprint() >> 1) ^ settings
    }
}

fn without_pixels(split: &str) -> PassError {
    PassError::Failed(anyhow!(
        "no pixel of the probe's {split} images has a class; m2t data check shows what the annotations hold"
    ))
}

/// Has 32 bits, so that a sum over images does not overflow.
fn hash_of(number: usize, mask: &[u16]) -> i64 {
    let mix = |hash: u32, class: &u16| {
        (hash ^ u32::from(*class))
            .wrapping_mul(0x0100_0193)
            .rotate_left(5)
    };
    mask.iter().fold(!(number as u32), mix).into()
}

// Keeps the duplicates of a photograph on one side, where m2t itself splits annotated images.
//
// Exports of labelling tools often have several versions of each photograph. A probe that has learnt the mask of one would
// look too good on the others.

/// For each held-out image, the first one that shows the same photograph; `None` if the probe has learnt from that photograph.
struct Photographs(Vec<Option<usize>>);

impl Photographs {
    fn distinct(n_images: usize) -> Self {
        Self((0..n_images).map(Some).collect())
    }

    /// `firsts` has the first duplicate of each image. The probe learns from `n_known` images, and the others are held out.
    ///
    /// If most images are alike, as the frames of a fixed camera are, too few would remain. They then count as distinct.
    fn among(firsts: &[usize], n_known: usize) -> Self {
        let held_out = &firsts[n_known..];
        let own = Self(held_out.iter().map(|first| first.checked_sub(n_known)).collect());

        let sizes = own.0.iter().flatten().counts();
        let largest = firsts.iter().counts().into_values().max().unwrap_or(0);
        if sizes.len() < 2 || 2 * largest > firsts.len() {
            return Self::distinct(held_out.len());
        }
        own
    }

    /// Returns the fold of each image, which is 0 without folds.
    fn folds(&self, n_folds: usize) -> Vec<usize> {
        let members = self.0.iter().flatten().map(|&photograph| Member {
            class: 0,
            folder: None,
            photograph,
        });
        let grouping = Grouping::new(&members.collect_vec());

        if n_folds > 0 && grouping.has_groups() {
            return grouping.folds(n_folds);
        }
        (0..self.0.len()).map(|image| image % n_folds.max(1)).collect()
    }

    /// Returns the images of each photograph that is held out. An image without a label is left out.
    fn groups(&self, has_label: impl Fn(usize) -> bool) -> Vec<Vec<usize>> {
        let mut groups = vec![Vec::new(); self.0.len()];
        for (image, first) in self.0.iter().enumerate() {
            if let Some(first) = first.filter(|_| has_label(image)) {
                groups[first].push(image);
            }
        }

        groups.retain(|group| !group.is_empty());
        groups
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_share_a_fold() {
        let firsts = Vec::from_iter((0..20).map(|image| image - image % 2));
        let folds = Photographs::among(&firsts, 0).folds(5);
        assert!(folds.chunks(2).all(|pair| pair[0] == pair[1]), "{folds:?}");
        assert_eq!(folds.iter().unique().count(), 5);
    }

    #[test]
    fn a_duplicate_of_a_known_image_is_not_held_out() {
        let photographs = Photographs::among(&[0, 1, 0, 3, 3, 5, 6, 7], 2);
        assert_eq!(
            photographs.groups(|image| image != 5),
            [vec![1, 2], vec![3], vec![4]]
        );
    }

    #[test]
    fn images_that_are_all_alike_count_as_distinct() {
        assert_eq!(Photographs::among(&[0; 4], 0).folds(2), [0, 1, 0, 1]);
        assert_eq!(Photographs::among(&[0; 4], 2).groups(|_| true), [[0], [1]]);
    }
}

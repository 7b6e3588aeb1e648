//! Weighted vote of nearest neighbours, as in arXiv 1805.01978 (Non-Parametric Instance Discrimination).
//!
//! The k training images with the largest cosine vote for their classes, each with the weight exp(cosine/T).
//! Each device searches its own training images. The owner of the held-out chunk then counts the votes.

use std::cmp::Ordering;

use itertools::Itertools;
use m2t_common::evaluation::KnnSettings;
use m2t_common::sampler::Sample;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Device, Kind, Tensor};

use super::accuracy::Accuracy;
use super::{ChunkFeatures, DeviceFeatures, Evaluator};
use crate::embedding::resnet::CHUNK;
use crate::model::to_vec;

/// A training image near a held-out one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Neighbour {
    pub cosine: f64,
    /// Index of the training image.
    pub image: u64,
}

/// Searches the training images of all devices.
pub struct NeighbourSearch<'a> {
    evaluator: &'a Evaluator,
    features: &'a DeviceFeatures,
    group: &'a dyn Collective,
    blocks: Vec<MemoryBlock>,
    k: usize,
}

/// Training images that one product searches.
struct MemoryBlock {
    /// [m, D], float32.
    rows: Tensor,
    images: Vec<u64>,
    /// `[m]`: whether an image cannot be decoded, and so is no neighbour.
    is_damaged: Tensor,
}

impl MemoryBlock {
    fn of(chunks: &[ChunkFeatures]) -> Self {
        let rows = match chunks {
            [only] => only.rows.shallow_clone(),
            _ => Tensor::cat(&chunks.iter().map(|chunk| &chunk.rows).collect::<Vec<_>>(), 0),
        };
        let labelled = chunks
            .iter()
            .flat_map(|chunk| (chunk.chunk * CHUNK..).zip(&chunk.labels.0));
        let (images, is_damaged): (_, Vec<bool>) =
            labelled.map(|(image, label)| (image, label.is_none())).unzip();
        Self {
            is_damaged: Tensor::from_slice(&is_damaged).to_device(rows.device()),
            rows: rows.to_kind(Kind::Float).contiguous(),
            images,
        }
    }
}

impl<'a> NeighbourSearch<'a> {
    pub fn new(evaluator: &'a Evaluator, features: &'a DeviceFeatures, group: &'a dyn Collective) -> Self {
        let k = u64::from(evaluator.settings.k).min(evaluator.memory.n_images());
        // A CPU multiplies chunk by chunk, so that no bit depends on the placement.
        let is_on_gpu = features.memory.iter().any(|chunk| chunk.rows.device().is_cuda());
        let n_chunks = if is_on_gpu { features.memory.len() } else { 1 };
        Self {
            blocks: features.memory.chunks(n_chunks).map(MemoryBlock::of).collect(),
            evaluator,
            features,
            group,
            k: usize::try_from(k).unwrap_or(usize::MAX),
        }
    }

    /// Classifies the held-out images of this device's chunks. Every device of the group must call this.
    pub fn tally(&self) -> Result<Accuracy, TorchError> {
        let mut accuracy = Accuracy::none(self.evaluator.n_classes);
        let label_of = |near: &Neighbour| self.evaluator.memory.label(Sample(near.image));
        self.for_each(|nearest, label| {
            accuracy.count(&vote(nearest, label_of, self.evaluator.settings), label);
        })?;
        Ok(accuracy)
    }

    /// Calls `look` with the neighbours and the label of each held-out image of this device that decodes. Every device
    /// of the group must call this.
    pub fn for_each(&self, mut look: impl FnMut(&[Neighbour], u32)) -> Result<(), TorchError> {
        for chunk in 0..self.evaluator.held_out.n_chunks() {
            let own = self.features.held_out.iter().find(|own| own.chunk == chunk);
            // Only the chunk's owner has its features. The other devices add zeros, which does not round.
            let size = [self.evaluator.held_out.n_in(chunk) as i64, self.features.width];
            let mut rows = Tensor::zeros(size, (Kind::Float, Device::Cpu));
            if let Some(own) = own {
                rows.copy_(&own.rows.to_device(Device::Cpu));
            }
            self.group.all_reduce_blocking(&mut rows, ReduceOp::Sum)?;
            let nearest = self.gathered(&self.own_nearest(&rows))?;
            let labels = own.map_or(&[][..], |own| &own.labels.0);
            for (near, label) in nearest.iter().zip(labels) {
                if let Some(label) = label {
                    look(near, *label);
                }
            }
        }
        Ok(())
    }

    /// Searches this device's images.
    fn own_nearest(&self, rows: &Tensor) -> Vec<Vec<Neighbour>> {
        let mut nearest = vec![Vec::new(); rows.size()[0] as usize];
        for block in &self.blocks {
            let mut cosines = rows.to_device(block.rows.device()).matmul(&block.rows.tr()); // [n, m]
            if cosines.device().is_cuda() {
                let cosines = cosines.masked_fill_(&block.is_damaged, f64::NEG_INFINITY);
                for (nears, found) in nearest.iter_mut().zip(largest(&cosines, self.k, &block.images)) {
                    let found = found.into_iter().filter(|near| near.cosine > f64::NEG_INFINITY);
                    *nears = self.k_nearest(nears.drain(..).chain(found));
                }
            } else {
                let is_damaged: Vec<bool> = to_vec(&block.is_damaged);
                let cosines: Vec<f32> = to_vec(&cosines);
                for (nears, row) in nearest.iter_mut().zip(cosines.chunks(block.images.len())) {
                    self.insert_nearer(nears, row, &block.images, &is_damaged);
                }
            }
        }
        nearest
    }

    /// Gathers the neighbours as a sum that cannot round: each device fills its own part of a zero vector.
    fn gathered(&self, mine: &[Vec<Neighbour>]) -> Result<Vec<Vec<Neighbour>>, TorchError> {
        let (n, size, k) = (mine.len(), self.group.size(), self.k);
        let mut cosines = vec![0f64; n * size * k];
        let mut images = vec![0i64; n * size * k]; // index + 1, or 0 for none
        for (row, nears) in mine.iter().enumerate() {
            let at = (row * size + self.group.index()) * k;
            for (i, near) in nears.iter().enumerate() {
                cosines[at + i] = near.cosine;
                images[at + i] = i64::try_from(near.image).unwrap_or(i64::MAX - 1) + 1;
            }
        }
        let cosines = self.group.combine(&cosines, ReduceOp::Sum)?;
        let images = self.group.combine(&images, ReduceOp::Sum)?;
        let neighbour = |at: usize| {
            let (cosine, image) = (cosines[at], images[at].unsigned_abs().checked_sub(1)?);
            Some(Neighbour { cosine, image })
        };
        let of_row = |row| self.k_nearest((row * size * k..(row + 1) * size * k).filter_map(neighbour));
        Ok((0..n).map(of_row).collect())
    }

    fn k_nearest(&self, all: impl Iterator<Item = Neighbour>) -> Vec<Neighbour> {
        all.sorted_by(by_distance).take(self.k).collect()
    }

    /// Keeps `nearest` sorted, and at most k long. Most images lie beyond the k-th, and cost one comparison.
    fn insert_nearer(
        &self,
        nearest: &mut Vec<Neighbour>,
        cosines: &[f32],
        images: &[u64],
        is_damaged: &[bool],
    ) {
        let kth = nearest.last().filter(|_| nearest.len() == self.k);
        let least = kth.map_or(f64::NEG_INFINITY, |near| near.cosine);
        for (at, &cosine) in cosines.iter().enumerate() {
            let cosine = f64::from(cosine);
            if cosine >= least && !is_damaged[at] {
                let near = Neighbour {
                    cosine,
                    image: images[at],
                };
                nearest.insert(
                    nearest.partition_point(|other| by_distance(other, &near).is_lt()),
                    near,
                );
                nearest.truncate(self.k);
            }
        }
    }
}

/// Puts the nearest first, and equally near images by index.
fn by_distance(one: &Neighbour, other: &Neighbour) -> Ordering {
    let by_cosine = other.cosine.total_cmp(&one.cosine);
    by_cosine.then(one.image.cmp(&other.image))
}

/// Returns the classes by descending weight. Among equal weights, the nearest neighbour's class is first.
pub fn vote(nearest: &[Neighbour], label_of: impl Fn(&Neighbour) -> u32, settings: KnnSettings) -> Vec<u32> {
    let mut weights: Vec<(u32, f64)> = Vec::new();
    // exp(cosine/T) may overflow for a small T. Only ratios of weights matter.
    let largest = nearest.first().map_or(0.0, |near| near.cosine);
    for near in nearest {
        let label = label_of(near);
        let weight = ((near.cosine - largest) / settings.temperature).exp();
        match weights.iter_mut().find(|(seen, _)| *seen == label) {
            Some((_, sum)) => *sum += weight,
            None => weights.push((label, weight)),
        }
    }
    weights.sort_by(|one, other| other.1.total_cmp(&one.1)); // stable
    weights.into_iter().map(|(label, _)| label).collect()
}

/// Returns the `k` largest of each row of `cosines` [n, m], whose columns belong to `images`.
pub fn largest(cosines: &Tensor, k: usize, images: &[u64]) -> Vec<Vec<Neighbour>> {
    let k = k.min(images.len());
    let (values, columns) = cosines.to_kind(Kind::Double).topk(k as i64, 1, true, true);
    let (values, columns): (Vec<f64>, Vec<i64>) = (to_vec(&values), to_vec(&columns));
    let neighbour = |at: usize| Neighbour {
        cosine: values[at],
        image: images[columns[at] as usize],
    };
    let of_row = |row| (row * k..(row + 1) * k).map(neighbour).collect();
    (0..cosines.size()[0] as usize).map(of_row).collect()
}

//! Weighted vote of nearest neighbours, as in arXiv 1805.01978 (Non-Parametric Instance Discrimination).
//!
//! The k training images with the largest cosine vote for their classes, each with the weight exp(cosine/T).
//! Each device searches its own training images. The owner of the held-out chunk then counts the votes.

use m2t_common::evaluation::KnnSettings;
use m2t_common::sampler::Sample;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Device, Kind, Tensor};

use super::accuracy::Accuracy;
use super::chunk_share::{ChunkShare, integers};
use super::{ChunkFeatures, DeviceFeatures, Evaluator};
use crate::encoder::CHUNK;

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
    pub fn new(evaluator: &'a Evaluator, features: &'a DeviceFeatures) -> Self {
        let k = u64::from(evaluator.settings.k).min(evaluator.memory.n_images());
        // A CPU multiplies chunk by chunk, so that no bit depends on the placement.
        let is_on_gpu = features.memory.iter().any(|chunk| chunk.rows.device().is_cuda());
        let n_chunks = if is_on_gpu { features.memory.len() } else { 1 };
        Self {
            blocks: features.memory.chunks(n_chunks).map(MemoryBlock::of).collect(),
            evaluator,
            features,
            k: usize::try_from(k).unwrap_or(usize::MAX),
        }
    }

    /// Classifies the held-out images of this device's chunks. Every device of the group must call this.
    pub fn tally(&self, share: &ChunkShare<'_>) -> Result<Accuracy, TorchError> {
        let mut accuracy = Accuracy::default();
        for chunk in 0..self.evaluator.held_out.n_chunks() {
            let own = self.features.held_out.iter().find(|own| own.chunk == chunk);
            let nearest = self.nearest(share.devices.group, chunk, own.map(|own| &own.rows))?;
            let labels = own.map_or(&[][..], |own| &own.labels.0);
            for (near, label) in nearest.iter().zip(labels) {
                let label_of = |near: &Neighbour| self.evaluator.memory.label(Sample(near.image));
                if let Some(label) = label {
                    accuracy.count(&vote(near, label_of, self.evaluator.settings), *label);
                }
            }
        }
        Ok(accuracy)
    }

    /// Returns the neighbours of a chunk's images. Only the chunk's owner passes their features as `own`.
    fn nearest(
        &self,
        group: &dyn Collective,
        chunk: u64,
        own: Option<&Tensor>,
    ) -> Result<Vec<Vec<Neighbour>>, TorchError> {
        let n = self.evaluator.held_out.n_in(chunk);
        // The other devices add zeros, which does not round.
        let blank = || Tensor::zeros([n as i64, self.features.width], (Kind::Float, Device::Cpu));
        let mut rows = own.map_or_else(blank, |rows| on_cpu(rows).copy());
        group.all_reduce_blocking(&mut rows, ReduceOp::Sum)?;
        let mine = self.own_nearest(&rows, n);
        let mut all = self.gathered(group, &mine)?;
        for nears in &mut all {
            order(nears);
            nears.truncate(self.k);
        }
        Ok(all)
    }

    /// Searches this device's images.
    fn own_nearest(&self, rows: &Tensor, n: usize) -> Vec<Vec<Neighbour>> {
        let mut nearest = vec![Vec::new(); n];
        for block in &self.blocks {
            let mut cosines = rows.to_device(block.rows.device()).matmul(&block.rows.tr()); // [n, m]
            let cosines = cosines
                .masked_fill_(&block.is_damaged, f64::NEG_INFINITY)
                .to_kind(Kind::Double);
            let k = (self.k as i64).min(cosines.size()[1]);
            let (values, places) = cosines.topk(k, 1, true, true);
            let values: Vec<f64> = Vec::try_from(values.flatten(0, -1)).expect("cosines are float64");
            let places = integers(&places.flatten(0, -1));
            let k = usize::try_from(k).unwrap_or_default();
            for (i, nears) in nearest.iter_mut().enumerate() {
                let found = (i * k..(i + 1) * k).filter(|at| values[*at] > f64::NEG_INFINITY);
                nears.extend(found.map(|at| Neighbour {
                    cosine: values[at],
                    image: block.images[places[at].unsigned_abs() as usize],
                }));
                order(nears);
                nears.truncate(self.k);
            }
        }
        nearest
    }

    /// Gathers the neighbours as a sum that cannot round: each device fills its own part of a zero vector.
    fn gathered(
        &self,
        group: &dyn Collective,
        mine: &[Vec<Neighbour>],
    ) -> Result<Vec<Vec<Neighbour>>, TorchError> {
        let (n, size, k) = (mine.len(), group.size(), self.k);
        let mut cosines = vec![0f64; n * size * k];
        let mut images = vec![0i64; n * size * k]; // index + 1, or 0 for none
        for (row, nears) in mine.iter().enumerate() {
            let at = (row * size + group.index()) * k;
            for (i, near) in nears.iter().enumerate() {
                cosines[at + i] = near.cosine;
                images[at + i] = i64::try_from(near.image).unwrap_or(i64::MAX - 1) + 1;
            }
        }
        let (mut cosines, mut images) = (Tensor::from_slice(&cosines), Tensor::from_slice(&images));
        group.all_reduce_blocking(&mut cosines, ReduceOp::Sum)?;
        group.all_reduce_blocking(&mut images, ReduceOp::Sum)?;
        let cosines: Vec<f64> = Vec::try_from(cosines).expect("cosines are float64");
        let images = integers(&images);
        let of_row = |row: usize| {
            let range = row * size * k..(row + 1) * size * k;
            range
                .filter(|at| images[*at] > 0)
                .map(|at| Neighbour {
                    cosine: cosines[at],
                    image: images[at].unsigned_abs() - 1,
                })
                .collect()
        };
        Ok((0..n).map(of_row).collect())
    }
}

/// Sorts the nearest first, and equally near images by index.
fn order(nears: &mut [Neighbour]) {
    nears.sort_by(|one, other| {
        other
            .cosine
            .total_cmp(&one.cosine)
            .then(one.image.cmp(&other.image))
    });
}

/// Returns the classes by descending weight. Among equal weights, the nearest neighbour's class is first.
pub fn vote(nearest: &[Neighbour], label_of: impl Fn(&Neighbour) -> u32, settings: KnnSettings) -> Vec<u32> {
    let mut weights: Vec<(u32, f64)> = Vec::new();
    // exp(cosine/T) may overflow for a small T. Only ratios of weights matter.
    let largest = nearest.first().map_or(0.0, |near| near.cosine);
    for near in nearest {
        let (label, weight) = (
            label_of(near),
            ((near.cosine - largest) / settings.temperature).exp(),
        );
        match weights.iter_mut().find(|(seen, _)| *seen == label) {
            Some((_, sum)) => *sum += weight,
            None => weights.push((label, weight)),
        }
    }
    weights.sort_by(|one, other| other.1.total_cmp(&one.1)); // stable
    weights.into_iter().map(|(label, _)| label).collect()
}

fn on_cpu(rows: &Tensor) -> Tensor {
    rows.to_device(Device::Cpu).to_kind(Kind::Float).contiguous()
}

/// Scales each row to unit length.
pub fn unit(features: &Tensor) -> Tensor {
    let length = features
        .norm_scalaropt_dim(2.0, [1].as_slice(), true)
        .clamp_min(1e-12);
    features / length
}

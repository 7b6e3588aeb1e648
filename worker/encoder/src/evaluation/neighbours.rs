//! Weighted vote of nearest neighbours, as in arXiv 1805.01978 (Non-Parametric Instance Discrimination).
//!
//! The k training images with the largest cosine vote for their classes, each with the weight exp(cosine/T).
//! Each device searches its own training images. The owner of the held-out chunk then counts the votes.
//!
//! The features stay in the memory of the host. A GPU searches them block by block, so they need not fit into its own.

use std::cmp::Ordering;

use itertools::Itertools;
use m2t_common::recipe::KnnSettings;
use m2t_common::recipe::sampler::Sample;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use tch::{Device, Kind, Tensor};

use crate::embedding::{CHUNK, Chunk, ChunkImages, ChunkLabels, PassError};
use crate::model::{linear, to_vec};
use crate::progress;

/// Chunks of training images, and held-out images, in one product.
const BLOCK_CHUNKS: usize = 64;
const BLOCK_QUERIES: usize = 1024;
/// Chunks of held-out images for which the blocks of training images are made once.
const ROUND_CHUNKS: usize = 256;

/// An encoder's unit-length features of this device's chunks.
#[derive(Debug)]
pub struct DeviceFeatures {
    pub width: i64,
    /// Of images with known classes.
    pub memory: Vec<ChunkFeatures>,
    pub held_out: Vec<ChunkFeatures>,
    /// Those classes, also of the images that other devices have.
    pub classes: Vec<u32>,
    /// On all devices.
    pub n_held_out: u64,
}

#[derive(Debug)]
pub struct ChunkFeatures {
    pub chunk: u64,
    /// [n, D], on the CPU.
    pub rows: Tensor,
    /// The device that has computed them, and that searches them.
    pub device: Device,
    pub labels: ChunkLabels,
}

impl ChunkFeatures {
    pub(super) fn of(chunk: &Chunk, loaded: &ChunkImages, rows: &Tensor) -> Self {
        Self {
            chunk: chunk.number,
            rows: rows.to_device(Device::Cpu),
            device: rows.device(),
            labels: loaded.labels.clone(),
        }
    }
}

impl DeviceFeatures {
    /// Fails if the features of known images are not finite. A device without a chunk gets the width from the others.
    pub fn new(
        [memory, held_out]: [Vec<ChunkFeatures>; 2],
        classes: Vec<u32>,
        n_held_out: u64,
        group: &dyn Collective,
    ) -> Result<Self, PassError> {
        let width = memory
            .iter()
            .chain(&held_out)
            .next()
            .map_or(0, |features| features.rows.size()[1]);
        let mut is_broken = false;
        for of in &memory {
            is_broken |= of.labels.known(&of.rows).0.isfinite().all().int64_value(&[]) == 0;
            progress::made();
        }

        let all = group.combine(&[width, is_broken.into()], ReduceOp::Max)?;
        if all[1] > 0 {
            return Err(PassError::Useless(anyhow::anyhow!(
                "the features of the encoder are not finite"
            )));
        }

        Ok(Self {
            width: all[0],
            memory,
            held_out,
            classes,
            n_held_out,
        })
    }

    /// Returns the device that has computed the features of the known images.
    pub fn device(&self) -> Device {
        self.memory.first().map_or(Device::Cpu, |chunk| chunk.device)
    }
}

/// Gives every device the float32 rows of all devices' `chunks` of `n_images`, on the CPU, with the images that they are
/// of. Those that cannot be decoded have none. The rows travel as a sum with zeros.
pub fn on_every_device(
    chunks: &[ChunkFeatures],
    n_images: u64,
    group: &dyn Collective,
) -> Result<(Tensor, Vec<Sample>), TorchError> {
    let own_width = chunks.first().map_or(0, |of| of.rows.size()[1]);
    let width = group.combine(&[own_width], ReduceOp::Max)?[0];

    // The last column is 1 for an image that was decoded.
    let mut all = Tensor::zeros([n_images as i64, width + 1], tch::kind::FLOAT_CPU);
    for ChunkFeatures {
        chunk, rows, labels, ..
    } in chunks
    {
        let places = labels.decoded(*chunk).map(|image| image.0 as i64).collect_vec();
        let known = labels.known(rows).0.to_kind(Kind::Float);
        let marked = known.pad([0, 1], "constant", 1.0);
        let _ = all.index_copy_(0, &Tensor::from_slice(&places), &marked);
        progress::made();
    }

    if n_images > 0 {
        group.all_reduce_blocking(&mut all, ReduceOp::Sum)?;
    }

    let decoded = all.select(1, width).nonzero().squeeze_dim(1);
    let images = to_vec::<i64>(&decoded)
        .into_iter()
        .map(|image| Sample(image.cast_unsigned()));
    Ok((
        all.narrow(1, 0, width).index_select(0, &decoded),
        images.collect(),
    ))
}

/// A training image near a held-out one.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Neighbour {
    pub cosine: f64,
    /// Index of the training image.
    pub image: u64,
}

/// Searches the training images of all devices.
pub struct NeighbourSearch<'a> {
    features: &'a DeviceFeatures,
    group: &'a dyn Collective,
    device: Device,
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
        let rows = Tensor::cat(&chunks.iter().map(|chunk| &chunk.rows).collect::<Vec<_>>(), 0);
        let rows = rows.to_device(chunks[0].device);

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
    pub fn new(features: &'a DeviceFeatures, k: u32, group: &'a dyn Collective) -> Self {
        let k = features.classes.len().min(k as usize);
        Self {
            device: features.device(),
            features,
            group,
            k,
        }
    }

    /// Calls `look` with the neighbours and the label of each held-out image of this device that decodes. Every device
    /// of the group must call this.
    pub fn for_each(&self, mut look: impl FnMut(&[Neighbour], u32)) -> Result<(), TorchError> {
        let all = Vec::from_iter(0..self.features.n_held_out.div_ceil(CHUNK));
        for round in all.chunks(ROUND_CHUNKS) {
            let rows: Vec<Tensor> = round
                .iter()
                .map(|chunk| self.held_out_rows(*chunk))
                .try_collect()?;
            let found = self.own_nearest(&Tensor::cat(&rows, 0));

            for (chunk, found) in round.iter().zip(found.chunks(CHUNK as usize)) {
                let labels = self.own_held_out(*chunk).map_or(&[][..], |own| &own.labels.0);
                for (near, label) in self.gathered(found)?.iter().zip(labels) {
                    if let Some(label) = label {
                        look(near, *label);
                    }
                }
                progress::made();
            }
        }
        Ok(())
    }

    fn own_held_out(&self, chunk: u64) -> Option<&ChunkFeatures> {
        self.features.held_out.iter().find(|own| own.chunk == chunk)
    }

    /// Only the chunk's owner has its features. The other devices add zeros, which does not round.
    fn held_out_rows(&self, chunk: u64) -> Result<Tensor, TorchError> {
        let n_images = (self.features.n_held_out - chunk * CHUNK).min(CHUNK);
        let mut rows = Tensor::zeros([n_images as i64, self.features.width], tch::kind::FLOAT_CPU);
        if let Some(own) = self.own_held_out(chunk) {
            rows.copy_(&own.rows);
        }

        self.group.all_reduce_blocking(&mut rows, ReduceOp::Sum)?;
        Ok(rows)
    }

    /// Searches this device's images. On a CPU, no bit of a cosine depends on the blocks, and so none on the placement.
    fn own_nearest(&self, rows: &Tensor) -> Vec<Vec<Neighbour>> {
        let mut nearest = vec![Vec::new(); rows.size()[0] as usize];
        let queries = rows.to_device(self.device).split(BLOCK_QUERIES as i64, 0);
        for block in self.features.memory.chunks(BLOCK_CHUNKS).map(MemoryBlock::of) {
            for (rows, nearest) in queries.iter().zip(nearest.chunks_mut(BLOCK_QUERIES)) {
                self.search_block(&block, rows, nearest);
                progress::made();
            }
        }
        nearest
    }

    fn search_block(&self, block: &MemoryBlock, rows: &Tensor, nearest: &mut [Vec<Neighbour>]) {
        let mut cosines = linear(rows, &block.rows, None); // [n, m]
        let cosines = cosines.masked_fill_(&block.is_damaged, f64::NEG_INFINITY);

        // Only the nearest of a large block leave a GPU. The sort is stable, so ties go to the first images.
        let (cosines, columns): (Vec<f32>, Option<Vec<i64>>) =
            if self.device.is_cuda() && block.images.len() > self.k {
                let (sorted, columns) = cosines.sort_stable(true, 1, true);
                let first = |all: Tensor| all.narrow(1, 0, self.k as i64);
                (to_vec(&first(sorted)), Some(to_vec(&first(columns))))
            } else {
                (to_vec(&cosines), None)
            };

        let n_columns = cosines.len() / nearest.len();
        for (row, (nears, cosines)) in nearest.iter_mut().zip(cosines.chunks(n_columns)).enumerate() {
            let column = |at: usize| {
                columns
                    .as_ref()
                    .map_or(at, |all| all[row * n_columns + at] as usize)
            };
            self.insert_nearer(nears, cosines, |at| block.images[column(at)]);
        }
    }

    /// Gathers the neighbours as a sum that cannot round: each device fills its own part of a zero vector.
    fn gathered(&self, mine: &[Vec<Neighbour>]) -> Result<Vec<Vec<Neighbour>>, TorchError> {
        let n = mine.len();
        let size = self.group.size();
        let k = self.k;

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

        let mut nearest = Vec::with_capacity(n);
        for row in 0..n {
            let all = (row * size * k..(row + 1) * size * k).filter_map(|at| {
                Some(Neighbour {
                    cosine: cosines[at],
                    image: images[at].unsigned_abs().checked_sub(1)?,
                })
            });
            nearest.push(self.k_nearest(all));
        }
        Ok(nearest)
    }

    fn k_nearest(&self, all: impl Iterator<Item = Neighbour>) -> Vec<Neighbour> {
        all.sorted_by(by_distance).take(self.k).collect()
    }

    /// Keeps `nearest` sorted, and at most k long. Most images lie beyond the k-th, and cost one comparison.
    fn insert_nearer(&self, nearest: &mut Vec<Neighbour>, cosines: &[f32], image: impl Fn(usize) -> u64) {
        let kth = |nearest: &[Neighbour]| nearest.get(self.k - 1).map_or(f64::MIN, |near| near.cosine);
        let mut least = kth(nearest);

        // This crate is only lightly optimised, and an iterator's calls would take a quarter of the search.
        let mut at = 0;
        while at < cosines.len() {
            let cosine = f64::from(cosines[at]);
            if cosine >= least {
                let near = Neighbour {
                    cosine,
                    image: image(at),
                };
                nearest.insert(
                    nearest.partition_point(|other| by_distance(other, &near).is_lt()),
                    near,
                );
                nearest.truncate(self.k);
                least = kth(nearest);
            }
            at += 1;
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

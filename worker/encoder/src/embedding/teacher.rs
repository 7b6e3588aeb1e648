//! The frozen teacher of a distillation, and the targets that it gives the student.
//!
//! A teacher is a network, or a table with the features of one. The target is the features of a view's
//! [window](m2t_data::augment::ViewWindow) minus their mean over a fixed sample of the training images, at unit length.
//! With a loss on patches, each patch of the view has such a target too, from the feature map of the window.

mod fill;
mod network;
mod patches;

use std::cell::RefCell;

use anyhow::{Context, ensure};
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::recipe::Distillation;
use m2t_common::recipe::sampler::Sample;
use m2t_data::Index;
use m2t_data::loader::CenterCrop;
use m2t_torch::TorchError;
use m2t_torch::collective::{Collective, ReduceOp};
use m2t_torch::stream::upload_tensor;
use m2t_weights::features::{FeatureTable, Naming};
use tch::{Device, Kind, Tensor};

use super::encoder::Embedder;
use super::images::{Chunk, ChunkImages, ImageSet, LoadChunk, SampleTile};
use crate::model::unit;
use crate::{progress, state};
pub use network::CachedNetwork;

/// Training images whose mean is subtracted. Part of the result.
const N_CENTRING: u64 = 1024;

pub struct Teacher {
    source: Source,
    index: Index,
    kind: Kind,
    width: i64,
    /// The first elements of a record that have a mean: the features, and those of an average patch.
    n_averaged: i64,
    mean: RefCell<Option<Mean>>,
}

/// The mean of the features that is subtracted from all.
pub struct Mean {
    /// On the CPU: `[z]`, and then the mean of any patches.
    pub features: Tensor,
    pub n_images: i64,
}

enum Source {
    Network(Box<CachedNetwork>),
    /// With the naming of the training images.
    Table(Box<FeatureTable>, Naming),
}

/// A table that has the images of an evaluation.
struct JudgedTable<'a> {
    table: &'a FeatureTable,
    training: &'a Naming,
    held_out: Option<Naming>,
    /// An evaluation looks at the images too, to find copies.
    view: CenterCrop,
}

impl Teacher {
    /// Opens the teacher in the output folder, which only a generation names.
    pub fn open(
        config: &GenerationConfig,
        distill: &Distillation,
        train: &Index,
        device: Device,
    ) -> anyhow::Result<Self> {
        let recipe = &config.recipe;
        let (source, width) = if distill.framing().is_some() {
            let network = CachedNetwork::open(config, distill, train, device)?;
            let (width, _) = network.encoder.shape();
            (Source::Network(Box::new(network)), width)
        } else {
            let table = FeatureTable::open(&config.output, distill, &recipe.inputs.teacher, progress::made)?;
            let naming = table.naming(train)?;
            let width = table.width() as i64;
            (Source::Table(Box::new(table), naming), width)
        };

        let low_dim = recipe.model.low_dim;
        ensure!(
            width == i64::from(low_dim),
            "the teacher has {width} features, but the recipe says low_dim = {low_dim}; set it to {width}"
        );

        Ok(Self {
            source,
            index: train.clone(),
            kind: state::kind(recipe),
            width,
            n_averaged: width + if distill.has_patches() { patches::WIDTH } else { 0 },
            mean: RefCell::default(),
        })
    }

    /// Returns `None` for a table.
    pub fn network(&self) -> Option<&CachedNetwork> {
        match &self.source {
            Source::Network(network) => Some(network),
            Source::Table(..) => None,
        }
    }

    /// Returns the targets [n, z] of tiles of training images. Given the `centres` of their views' patches, each row continues with the
    /// targets of those.
    pub fn targets(
        &self,
        tiles: &[SampleTile],
        centres: Option<&Tensor>,
        load: LoadChunk<'_>,
    ) -> anyhow::Result<Tensor> {
        let mut rows = Vec::new();
        for (row, tile) in self.features(tiles, load)?.into_iter().zip(tiles) {
            let path = || self.index.root().join(self.index.entry(tile.sample).path());
            rows.push(
                row.with_context(|| format!("{} changed while it was read; restore it", path().display()))?,
            );
        }

        let records = Tensor::stack(&rows, 0);
        let mean = self.mean(load)?.features;
        let (
            Some(&CachedNetwork {
                maps: Some(maps),
                device,
                ..
            }),
            Some(centres),
        ) = (self.network(), centres)
        else {
            return Ok(unit(&(records - mean)));
        };

        // A GPU gets the maps while they are small.
        let [records, mean] =
            [records, mean].map(|whole| upload_tensor(&whole, device).tensor_split_indices([self.width], -1));
        let of_patches = maps.targets(&records[1], &mean[1], &upload_tensor(centres, device));
        Ok(Tensor::cat(&[unit(&(&records[0] - &mean[0])), of_patches], 1))
    }

    /// Returns the samples whose features are worth computing ahead, in a run that trains on `n_seen` images over all
    /// epochs.
    pub fn wanted(&self, n_seen: u64) -> Vec<Sample> {
        match self.index.n_samples() {
            n if sees_most(n_seen, n) => (0..n).map(Sample).collect(),
            _ => self.index.some(N_CENTRING),
        }
    }

    /// Whether `n_tiles` tiles of elongated images are worth computing ahead, in such a run.
    pub fn wants_tiles(&self, n_tiles: u64, n_seen: u64) -> bool {
        n_tiles > 0 && sees_most(n_seen, n_tiles.max(self.index.n_samples()))
    }

    /// Returns what can be judged of the teacher on the training images and on `held_out`; `None` if a table lacks those
    /// for any device, whose machines may call their folder differently. `view` is the run's. Every device of the group
    /// must call this.
    pub fn for_evaluation(
        &self,
        held_out: &ImageSet,
        view: CenterCrop,
        group: &dyn Collective,
    ) -> Result<Option<Box<dyn Embedder + '_>>, TorchError> {
        let judged = self.judged(held_out, view);
        let any_lacks = group.combine(&[i64::from(judged.is_none())], ReduceOp::Max)?[0] > 0;

        Ok(judged.filter(|_| !any_lacks))
    }

    fn judged(&self, held_out: &ImageSet, view: CenterCrop) -> Option<Box<dyn Embedder + '_>> {
        match &self.source {
            Source::Network(network) => {
                held_out.index().note_contents();
                Some(Box::new(&**network))
            }
            Source::Table(table, training) => {
                let mut naming = None;
                if held_out.is_held_out {
                    match table.held_out_naming(held_out.index(), training) {
                        Ok(found) => naming = Some(found?),
                        Err(error) => {
                            tracing::warn!("the teacher is not evaluated: {error}");
                            return None;
                        }
                    }
                }

                Some(Box::new(JudgedTable {
                    table,
                    training,
                    held_out: naming,
                    view,
                }))
            }
        }
    }

    /// Returns the features `[z]` of each tile, on the CPU; `None` if its image cannot be decoded.
    fn features(&self, tiles: &[SampleTile], load: LoadChunk<'_>) -> anyhow::Result<Vec<Option<Tensor>>> {
        match &self.source {
            Source::Network(network) => network.features(tiles, load),
            Source::Table(table, naming) => {
                let mut rows = Vec::new();
                for tile in tiles {
                    let found = row(table, naming, &self.index, tile.sample)?;
                    rows.push(found.map(|row| row.to_kind(self.kind)));
                }
                Ok(rows)
            }
        }
    }

    pub fn has_mean(&self) -> bool {
        self.mean.borrow().is_some()
    }

    pub fn set_mean(&self, mean: Mean) {
        self.mean.replace(Some(mean));
    }

    /// Returns the mean of no images.
    pub fn blank_mean(&self) -> Mean {
        Mean {
            features: Tensor::zeros([self.n_averaged], (self.kind, Device::Cpu)),
            n_images: 0,
        }
    }

    /// Computes the mean, unless this device has one.
    pub fn mean(&self, load: LoadChunk<'_>) -> anyhow::Result<Mean> {
        if let Some(mean) = &*self.mean.borrow() {
            return Ok(Mean {
                features: mean.features.shallow_clone(),
                n_images: mean.n_images,
            });
        }

        // Each image gives one tile, and the next image the next one.
        let numbered = self.index.some(N_CENTRING).into_iter().zip(0..);
        let tiles = Vec::from_iter(numbered.map(|(sample, number)| SampleTile { sample, number }));
        let rows = self.features(&tiles, load)?;
        let n_damaged = rows.iter().filter(|row| row.is_none()).count();
        let rows: Vec<Tensor> = rows.into_iter().flatten().collect();
        let root = self.index.root().display();
        ensure!(
            !rows.is_empty(),
            "no image of {root} can be decoded; m2t data check names them"
        );
        if n_damaged > 0 {
            tracing::warn!(
                "the mean of the teacher's features lacks {n_damaged} of its images on this machine, so its targets differ slightly from those of an intact copy; m2t data check {root} names them"
            );
        }

        let mean = Tensor::stack(&rows, 0)
            .narrow(1, 0, self.n_averaged)
            .mean_dim(0, false, Kind::Double);
        self.set_mean(Mean {
            features: mean.to_kind(self.kind),
            n_images: rows.len() as i64,
        });
        self.mean(load)
    }
}

impl Embedder for JudgedTable<'_> {
    fn view(&self) -> CenterCrop {
        self.view
    }

    fn embed_chunk(&self, chunk: &Chunk, loaded: &ChunkImages) -> anyhow::Result<Tensor> {
        let naming = match &self.held_out {
            Some(naming) if chunk.set.is_held_out => naming,
            _ => self.training,
        };
        let index = chunk.set.index();

        let mut rows = Vec::new();
        for (sample, label) in chunk.samples().zip(&loaded.labels.0) {
            let lacking = || {
                format!(
                    "the teacher has no row for {}",
                    index.entry(sample).path().display()
                )
            };
            rows.push(match label {
                Some(_) => row(self.table, naming, index, sample)?.with_context(lacking)?,
                None => Tensor::zeros([self.table.width() as i64], tch::kind::FLOAT_CPU),
            });
        }
        Ok(Tensor::stack(&rows, 0))
    }
}

/// Whether `n_seen` views show most of `n_targets` targets. An epoch leaves out less than a batch.
fn sees_most(n_seen: u64, n_targets: u64) -> bool {
    n_seen >= n_targets - n_targets / 8
}

fn row(
    table: &FeatureTable,
    naming: &Naming,
    index: &Index,
    sample: Sample,
) -> anyhow::Result<Option<Tensor>> {
    let bytes = table.row(naming, index.entry(sample))?;
    Ok(bytes.map(|bytes| Tensor::from_data_size(&bytes, &[table.width() as i64], Kind::Float)))
}

//! A teacher that is a network. It has one view of an image, whose features are cached, and computed whenever the caches
//! lack them. On a CPU, no bit of them depends on which other images were missing.

use itertools::Itertools;
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{CpuKernels, Distillation};
use m2t_data::loader::CenterCrop;
use m2t_data::{Content, Index};
use m2t_torch::cuda;
use tch::{Device, Kind, Tensor};

use crate::embedding::cache::{CacheSettings, FeatureCache};
use crate::embedding::encoder::{Embedder, Encoder};
use crate::embedding::images::{CHUNK, Chunk, ChunkImages, ImageSet, LoadChunk};
use crate::model::encoder::kernels_on;
use crate::progress;

/// In place of an epoch, records say how their images are numbered: as the run's samples, or within some other set. Their
/// contents keep the images of such sets apart.
pub(super) const TRAINING: u64 = 0;
const OTHER: u64 = 1;

/// An image's number and, if that is known, its content.
pub(super) type Image = (Sample, Option<Content>);

pub struct CachedNetwork {
    pub(super) encoder: Encoder,
    pub(super) index: Index,
    /// That of the run, and then that of the machine if it has one.
    pub(super) caches: Vec<FeatureCache>,
    /// The name of the features in the cache of the machine.
    on_machine: String,
    device: Device,
    /// Most images of a forward pass.
    batch: i64,
    uses_tf32: bool,
}

impl CachedNetwork {
    pub(super) fn open(
        config: &GenerationConfig,
        distill: &Distillation,
        train: &Index,
        device: Device,
    ) -> anyhow::Result<Self> {
        let recipe = &config.recipe;
        let encoder = Encoder::open_teacher(recipe, distill, &config.output, device)?;
        let (width, kind) = encoder.shape();
        let threads = recipe.training.threads_per_device;
        let is_exact = !device.is_cuda() || recipe.run.deterministic;
        let uses_tf32 = device.is_cuda() && recipe.run.uses_tf32();

        // Another seed or length has the same features.
        let has_own_kernels = kernels_on(device, recipe.training.cpu_kernels) == CpuKernels::M2t;
        let kernels = if has_own_kernels { " m2t" } else { "" };
        let arithmetic = format!("{kind:?} {} {threads}{kernels}", device.is_cuda());
        let name = serde_json::to_string(&(distill, &recipe.images, recipe.measured, arithmetic))?;
        // Machines of all kinds may share a home folder.
        let libtorch = m2t_torch::facts::libtorch();
        let processor = m2t_system::instruction_set();
        let on_machine = format!(
            "{name} {} {} {processor} {is_exact} {uses_tf32}",
            libtorch.release, libtorch.instruction_set
        );

        let of_run = CacheSettings::of(config);
        let mut caches = vec![FeatureCache::of(of_run, &name, train, width, kind)];
        if let Some(settings) = CacheSettings::of_machine(config).filter(|_| config.n_mismatches == 0) {
            caches.push(FeatureCache::of(settings, &on_machine, train, width, kind));
        }

        let network = Self {
            batch: if is_exact {
                encoder.exact_batch()
            } else {
                CHUNK as i64
            },
            index: train.clone(),
            encoder,
            caches,
            on_machine,
            device,
            uses_tf32,
        };

        if config.n_mismatches > 0 {
            network.discard_cache_of_machine(config);
        }
        Ok(network)
    }

    /// A faulty device may have filled it, and later runs would inherit that.
    pub fn discard_cache_of_machine(&self, config: &GenerationConfig) {
        if let Some(settings) = CacheSettings::of_machine(config) {
            // Waits for the records that are still being written.
            self.caches.iter().for_each(FeatureCache::look_again);
            FeatureCache::discard(settings, &self.on_machine, &self.index);
        }
    }

    /// Computes the largest batch, to see whether it fits into the device's memory.
    pub fn try_a_batch(&self) -> anyhow::Result<()> {
        let side = i64::from(self.encoder.view.pixels);
        let images = Tensor::zeros([self.batch, 3, side, side], (Kind::Float, Device::Cpu));
        self.compute(&images).map(drop)
    }

    /// Returns the features `[z]` of each training image, on the CPU; `None` if it cannot be decoded.
    pub(super) fn features(
        &self,
        samples: &[Sample],
        load: LoadChunk<'_>,
    ) -> anyhow::Result<Vec<Option<Tensor>>> {
        let images = samples
            .iter()
            .map(|sample| (*sample, self.index.content(*sample)))
            .collect_vec();
        let mut rows = self.cached(TRAINING, &images);

        let missing: Vec<usize> = rows.iter().positions(Option::is_none).collect();
        let set = ImageSet::all(&self.index.pick(missing.iter().map(|place| samples[*place]))).quiet();
        for (number, places) in (0..).zip(missing.chunks(CHUNK as usize)) {
            let chunk = set.chunk(number, self.encoder.view);
            for (place, row) in places.iter().zip(self.of_loaded(&chunk, &load(&chunk)?)?) {
                rows[*place] = row;
            }
        }
        Ok(rows)
    }

    /// Images that were just read may turn out to be cached, because only now their content is known.
    pub(super) fn of_loaded(
        &self,
        chunk: &Chunk,
        loaded: &ChunkImages,
    ) -> anyhow::Result<Vec<Option<Tensor>>> {
        let index = chunk.set.index();
        let own: Option<Vec<Sample>> = chunk
            .samples()
            .map(|sample| index.number_in(&self.index, sample))
            .collect();
        let (numbering, numbers) = match own {
            Some(own) => (TRAINING, own),
            None => (
                OTHER,
                chunk.samples().map(|sample| index.unpicked(sample)).collect(),
            ),
        };
        let images = numbers
            .into_iter()
            .zip(chunk.samples().map(|sample| index.content(sample)))
            .collect_vec();

        let mut rows = self.cached(numbering, &images);
        let is_new = |place: &usize| rows[*place].is_none() && loaded.labels.0[*place].is_some();
        let new = (0..images.len()).filter(is_new).collect_vec();
        if !new.is_empty() {
            let views = new
                .iter()
                .map(|place| loaded.images.get(*place as i64))
                .collect_vec();
            let features = self.compute(&Tensor::stack(&views, 0))?;

            let named = new.iter().map(|place| images[*place]).collect_vec();
            for cache in &self.caches {
                cache.insert_as(numbering, &named, &features, &vec![0; named.len()]);
            }

            for (place, row) in new.into_iter().zip(features.unbind(0)) {
                rows[place] = Some(row);
            }
        }
        Ok(rows)
    }

    /// Returns the features of those images whose content is known, and has a record.
    fn cached(&self, numbering: u64, images: &[Image]) -> Vec<Option<Tensor>> {
        let records = self.records(numbering, images, |image| image.1.is_some());
        records.into_iter().map(|record| Some(record?.1)).collect()
    }

    /// Returns the first record that a cache has of each image that is wanted.
    pub(super) fn records(
        &self,
        numbering: u64,
        images: &[Image],
        is_wanted: impl Fn(&Image) -> bool,
    ) -> Vec<Option<(Content, Tensor)>> {
        let mut records = Vec::from_iter(images.iter().map(|_| None));
        for cache in &self.caches {
            let open = (0..images.len())
                .filter(|place| records[*place].is_none() && is_wanted(&images[*place]))
                .collect_vec();
            if !open.is_empty() {
                let found = cache.rows(numbering, &open.iter().map(|place| images[*place]).collect_vec());
                for (place, record) in open.into_iter().zip(found) {
                    records[place] = record;
                }
            }
        }

        records
    }

    /// Returns the features of images [n, 3, H, W], on the CPU.
    fn compute(&self, images: &Tensor) -> anyhow::Result<Tensor> {
        let of_all = || {
            let batches = images.split(self.batch, 0);
            let features = batches.iter().map(|some| self.of_batch(some)).collect_vec();
            Tensor::cat(&features, 0).to_device(Device::Cpu)
        };

        Ok(if self.uses_tf32 {
            cuda::with_tf32_products(of_all)?
        } else {
            of_all()
        })
    }

    fn of_batch(&self, images: &Tensor) -> Tensor {
        progress::made();

        // cuDNN tunes itself anew for each size of a batch, so there are few. A copy is aligned in memory wherever the
        // images lay, and some kernels round by that.
        let n = images.size()[0];
        let n_added = if self.device.is_cuda() {
            n.unsigned_abs().next_power_of_two() as i64 - n
        } else {
            0
        };
        let padded = Tensor::cat(&[images, &images.narrow(0, 0, n_added)], 0);
        self.encoder.features(&padded).narrow(0, 0, n)
    }
}

impl Embedder for &CachedNetwork {
    fn view(&self) -> CenterCrop {
        self.encoder.view
    }

    fn embed_chunk(&self, chunk: &Chunk, loaded: &ChunkImages) -> anyhow::Result<Tensor> {
        let (width, kind) = self.encoder.shape();
        let rows = self.of_loaded(chunk, loaded)?.into_iter();
        let rows = rows.map(|row| row.unwrap_or_else(|| Tensor::zeros([width], (kind, Device::Cpu))));
        Ok(Tensor::stack(&rows.collect_vec(), 0).to_device(self.device))
    }
}

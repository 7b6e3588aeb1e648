//! The frozen teacher of a distillation, and the targets that it gives the student.
//!
//! The teacher sees the centre of an image. The target is its features minus their mean over a fixed sample of the
//! training images, at unit length. Features are cached, and computed whenever the cache lacks them. A CPU computes one
//! image at a time, so that no bit depends on which others were missing.

use std::cell::OnceCell;

use anyhow::{Context, ensure};
use itertools::Itertools;
use m2t_common::recipe::Distillation;
use m2t_common::sampler::{Permutation, Sample};
use m2t_common::trainer_protocol::GenerationConfig;
use m2t_data::augment::Normalization;
use m2t_data::loader::CenterCrop;
use m2t_data::{Content, Index};
use tch::{Device, Kind, Tensor};

use crate::embedding::cache::{CacheSettings, FeatureCache};
use crate::embedding::encoder as pretrained;
use crate::embedding::resnet::{CHUNK, ChunkImages, Embedder, ImageSet, LoadChunk};
use crate::model::unit;
use crate::progress;
use crate::state;

/// The cache takes the first images of the data set that fit into so many bytes.
const CACHE_BYTES: u64 = 8 << 30;
/// Training images whose mean is subtracted. Part of the result.
const N_CENTRING: u64 = 1024;
/// The teacher has one view of an image in all epochs.
const EPOCH: u64 = 0;

pub struct FrozenTeacher {
    /// How it sees images.
    pub crop: CenterCrop,
    network: Box<dyn Embedder + Send>,
    index: Index,
    cache: FeatureCache,
    kind: Kind,
    device: Device,
    /// Images of a forward pass.
    batch: i64,
    mean: OnceCell<Tensor>,
}

impl FrozenTeacher {
    pub fn open(
        config: &GenerationConfig,
        distill: &Distillation,
        index: &Index,
        device: Device,
    ) -> anyhow::Result<Self> {
        let recipe = &config.recipe;
        let (own, network) = pretrained::teacher(recipe, distill, &config.output, device)?;
        let (width, low_dim) = (network.width(), recipe.model.low_dim);
        ensure!(
            width == i64::from(low_dim),
            "the teacher has {width} features, but the recipe says low_dim = {low_dim}; set it to {width}"
        );
        let kind = state::kind(recipe);
        // Another seed or length has the same features.
        let arithmetic = format!(
            "{kind:?} {} {}",
            device.is_cuda(),
            recipe.training.threads_per_device
        );
        let name = serde_json::to_string(&(distill, &recipe.images, recipe.measured, arithmetic))?;
        let is_exact = !device.is_cuda() || recipe.run.deterministic;
        Ok(Self {
            crop: CenterCrop {
                pixels: distill.pixels,
                normalization: Normalization::of(&own.augment),
                ..CenterCrop::of(recipe)
            },
            cache: FeatureCache::of(CacheSettings::of(config), &name, index, width, kind),
            index: index.clone(),
            batch: if is_exact { 1 } else { CHUNK as i64 },
            mean: OnceCell::new(),
            network,
            kind,
            device,
        })
    }

    /// Returns the targets [n, z] of training images, on the CPU.
    pub fn targets(&self, samples: &[Sample], load: LoadChunk<'_>) -> anyhow::Result<Tensor> {
        let decoded = |(row, sample): (Option<Tensor>, &Sample)| {
            let path = || self.index.root().join(self.index.entry(*sample).path());
            row.with_context(|| format!("{} changed while it was read; restore it", path().display()))
        };
        let rows = self.features(samples, load)?.into_iter().zip(samples);
        let rows: Vec<Tensor> = rows.map(decoded).try_collect()?;
        Ok(unit(&(Tensor::stack(&rows, 0) - self.mean(load)?)))
    }

    /// Returns the samples whose features are worth computing ahead, in a run that trains on `n_seen` images over all
    /// epochs.
    pub fn wanted(&self, n_seen: u64) -> Vec<Sample> {
        let mut samples = match self.index.n_samples() {
            // An epoch leaves out less than a batch.
            n if n_seen >= n - n / 8 => (0..n).map(Sample).collect(),
            _ => self.centring(),
        };
        samples.retain(|sample| self.fits(*sample));
        samples
    }

    /// Returns the features `[z]` of each image, on the CPU; `None` if it cannot be decoded.
    pub fn features(&self, samples: &[Sample], load: LoadChunk<'_>) -> anyhow::Result<Vec<Option<Tensor>>> {
        let mut rows = self.cached(samples);
        let missing: Vec<usize> = rows.iter().positions(Option::is_none).collect();
        let picked = self.index.pick(missing.iter().map(|place| samples[*place]));
        let images = ImageSet::all(&picked, self.crop).quiet();
        for (chunk, places) in (0..).zip(missing.chunks(CHUNK as usize)) {
            let some = places.iter().map(|place| samples[*place]).collect_vec();
            for (place, row) in places.iter().zip(self.of_loaded(&some, &load(&images, chunk)?)) {
                rows[*place] = row;
            }
        }
        Ok(rows)
    }

    /// Images that were just read may turn out to be cached, because only now their content is known.
    fn of_loaded(&self, samples: &[Sample], loaded: &ChunkImages) -> Vec<Option<Tensor>> {
        let mut rows = self.cached(samples);
        let is_new = |place: &usize| rows[*place].is_none() && loaded.labels.0[*place].is_some();
        let new = (0..samples.len()).filter(is_new).collect_vec();
        if !new.is_empty() {
            let images = new
                .iter()
                .map(|place| loaded.images.get(*place as i64))
                .collect_vec();
            let features = self.embed(&Tensor::stack(&images, 0)).to_device(Device::Cpu);
            let contents = new
                .iter()
                .map(|place| (samples[*place], self.content(samples[*place])));
            self.keep(&contents.collect_vec(), &features);
            for (place, row) in new.into_iter().zip(features.unbind(0)) {
                rows[place] = Some(row);
            }
        }
        rows
    }

    pub fn cached(&self, samples: &[Sample]) -> Vec<Option<Tensor>> {
        self.cache.rows(EPOCH, samples)
    }

    pub fn are_cached(&self, samples: &[Sample]) -> Vec<bool> {
        self.cache.contains(EPOCH, samples)
    }

    /// Returns `None` if the image has not been read yet, or if the cache has no room for it.
    pub fn content(&self, sample: Sample) -> Option<Content> {
        self.index.content(sample).filter(|_| self.fits(sample))
    }

    /// Caches the features [n, z] of those images that have a content.
    pub fn keep(&self, images: &[(Sample, Option<Content>)], features: &Tensor) {
        self.cache
            .insert_as(EPOCH, images, features, &vec![0; images.len()]);
    }

    /// Finds all that other devices have cached until now.
    pub fn look_again(&self) {
        self.cache.look_again();
    }

    pub fn kind(&self) -> Kind {
        self.kind
    }

    fn fits(&self, sample: Sample) -> bool {
        sample.0 < CACHE_BYTES / self.cache.record() as u64
    }

    /// Every device computes the same.
    fn mean(&self, load: LoadChunk<'_>) -> anyhow::Result<&Tensor> {
        if let Some(mean) = self.mean.get() {
            return Ok(mean);
        }
        let rows: Vec<Tensor> = self
            .features(&self.centring(), load)?
            .into_iter()
            .flatten()
            .collect();
        let root = self.index.root().display();
        ensure!(
            !rows.is_empty(),
            "no image of {root} can be decoded; m2t data check names them"
        );
        let mean = Tensor::stack(&rows, 0).mean_dim(0, false, Kind::Double);
        Ok(self.mean.get_or_init(|| mean.to_kind(self.kind)))
    }

    fn centring(&self) -> Vec<Sample> {
        let n_samples = self.index.n_samples();
        let permutation = Permutation::new(n_samples, 0, 0);
        (0..N_CENTRING.min(n_samples))
            .map(|place| Sample(permutation.at(place)))
            .collect()
    }
}

impl Embedder for FrozenTeacher {
    fn width(&self) -> i64 {
        self.network.width()
    }

    fn embed(&self, images: &Tensor) -> Tensor {
        let embed = |some: &Tensor| {
            progress::made();
            // A copy is aligned in memory wherever the images lay, and some kernels round by that.
            self.network.embed(&some.copy())
        };
        Tensor::cat(&images.split(self.batch, 0).iter().map(embed).collect_vec(), 0)
    }

    fn embed_chunk(&self, images: &Tensor, set: &ImageSet, chunk: u64) -> Tensor {
        let own = |number| set.index().number_in(&self.index, Sample(number));
        let samples: Option<Vec<Sample>> = set.range(chunk).map(own).collect();
        let rows: Option<Vec<Tensor>> =
            samples.and_then(|samples| self.cached(&samples).into_iter().collect());
        rows.map_or_else(
            || self.embed(images),
            |rows| Tensor::stack(&rows, 0).to_device(self.device),
        )
    }
}

impl std::fmt::Debug for FrozenTeacher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("FrozenTeacher")
            .field("crop", &self.crop)
            .finish_non_exhaustive()
    }
}

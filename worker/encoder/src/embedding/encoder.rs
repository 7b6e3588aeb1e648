//! An encoder: a network with fixed weights, and how it sees images.

use std::sync::Arc;

use m2t_common::Recipe;
use m2t_common::network::Network;
use m2t_common::recipe::sampler::Sample;
use m2t_common::recipe::{EncoderKind, View};
use m2t_data::Index;
use m2t_data::loader::CenterCrop;
use tch::{Device, Kind, Tensor};

use super::frozen::FrozenEncoder;
use super::images::{CHUNK, Chunk, ChunkImages, ImageSet};
use super::pass::{Pass, PassError};
use crate::state::{State, StatisticsSet};

/// Whatever has features of images.
pub trait Embedder {
    fn view(&self) -> CenterCrop;
    /// Returns the features [n, d] of a chunk that was loaded in that view. Those of a damaged image mean nothing.
    fn embed_chunk(&self, chunk: &Chunk, loaded: &ChunkImages) -> anyhow::Result<Tensor>;
    /// Returns the network behind the features, for an evaluation of its feature map.
    fn encoder(&self) -> Option<&Encoder> {
        None
    }
}

#[derive(Debug)]
pub struct Encoder {
    /// Without one, the pixels are the features.
    pub(super) frozen: Option<FrozenEncoder>,
    pub view: CenterCrop,
}

impl Encoder {
    /// Returns an encoder of `state`. It shares the state's memory, so it must not outlive the next step.
    pub fn of_state(recipe: &Recipe, state: &State, side: EncoderKind, statistics: &StatisticsSet) -> Self {
        Self {
            frozen: Some(FrozenEncoder::of(recipe, state, side, statistics)),
            view: CenterCrop::of(recipe),
        }
    }

    pub fn network(&self) -> Option<&Arc<Network>> {
        self.frozen.as_ref().map(FrozenEncoder::network)
    }

    /// Appends the mean of a ViT's patch tokens to its features, if a head with `n_inputs` takes both.
    pub fn widen_to(&mut self, n_inputs: i64) {
        if let Some(frozen) = &mut self.frozen {
            let model = &frozen.network().model;
            frozen.has_patch_mean = model.is_vit() && n_inputs == 2 * model.feature_width();
        }
    }

    /// Returns the channels and the side of the feature map, if there is one.
    pub fn map_shape(&self) -> Option<[usize; 2]> {
        let parts = self.network()?.map_shapes(self.view.pixels);
        let side = parts.iter().map(|part| part.side as usize).max()?;
        Some([parts.iter().map(|part| part.width as usize).sum(), side])
    }

    /// Returns d, the number of features, and their element type.
    pub fn shape(&self) -> (i64, Kind) {
        match &self.frozen {
            Some(frozen) => frozen.shape(),
            None => (3 * i64::from(self.view.pixels).pow(2), Kind::Float),
        }
    }

    /// Computes features [n, d] from images [n, 3, H, W] of any type on any device.
    pub fn features(&self, images: &Tensor) -> Tensor {
        match &self.frozen {
            Some(frozen) => frozen.features(images),
            None => images.flatten(1, -1),
        }
    }

    /// Returns the features [n, d] before any projector, and the feature map [n, C, s, s]; `None` if the encoder has no map.
    pub fn features_and_map(&self, images: &Tensor) -> Option<[Tensor; 2]> {
        self.frozen.as_ref()?.features_and_map(images)
    }

    /// Returns the patch features [n, rows, columns, C] of images [n, 3, H, W]; `None` if the encoder has no map.
    pub fn patches(&self, images: &Tensor) -> Option<Tensor> {
        self.frozen.as_ref()?.patches(images)
    }

    /// Returns how many images it computes at a time if no bit of one may depend on the others.
    pub fn exact_batch(&self) -> i64 {
        self.frozen
            .as_ref()
            .and_then(|frozen| frozen.exact_batch)
            .unwrap_or(1)
    }

    /// Whether both have the same weights and statistics.
    pub fn is_same(&self, other: &Self) -> bool {
        matches!((&self.frozen, &other.frozen), (Some(own), Some(other)) if own.is_same(other))
    }

    /// Copies the network to `device`; see [`FrozenEncoder::cast`].
    pub fn cast(self, activations: Kind, statistics: Kind, device: Device) -> Self {
        Self {
            frozen: self
                .frozen
                .map(|frozen| frozen.cast(activations, statistics, device)),
            ..self
        }
    }

    /// Gives a randomly initialised network the statistics of the images of `train`. Every device must call this.
    pub fn calibrate(&mut self, train: &Index, pass: Pass<'_>) -> Result<(), PassError> {
        // Neighbouring files have the same class, so the images are sampled from the whole set.
        self.calibrate_on(&ImageSet::sampled(train, Recipe::CALIBRATION_IMAGES), pass)
    }

    /// Like [`Self::calibrate`], with these images.
    pub fn calibrate_on(&mut self, some: &ImageSet, pass: Pass<'_>) -> Result<(), PassError> {
        self.calibrate_on_each(&[whole_chunks(some)], pass)
    }

    /// Like [`Self::calibrate`], with these training `views` of the images. There must be at least one.
    pub fn calibrate_on_views(
        &mut self,
        train: &Index,
        views: Vec<(usize, View)>,
        pass: Pass<'_>,
    ) -> Result<(), PassError> {
        let some = whole_chunks(&ImageSet::sampled(
            train,
            Recipe::CALIBRATION_IMAGES / views.len() as u64,
        ));
        let sets = Vec::from_iter(
            views
                .into_iter()
                .map(|(number, view)| some.augmented(number, view)),
        );
        self.calibrate_on_each(&sets, pass)
    }

    fn calibrate_on_each(&mut self, sets: &[ImageSet], pass: Pass<'_>) -> Result<(), PassError> {
        let calibrate = |frozen: &mut FrozenEncoder| frozen.calibrate(sets, self.view, pass);
        self.frozen.as_mut().map_or(Ok(()), calibrate)
    }
}

impl Embedder for Encoder {
    fn encoder(&self) -> Option<&Encoder> {
        Some(self)
    }

    fn view(&self) -> CenterCrop {
        self.view
    }

    fn embed_chunk(&self, _: &Chunk, loaded: &ChunkImages) -> anyhow::Result<Tensor> {
        Ok(self.features(&loaded.images))
    }
}

/// Leaves out a last, partial chunk, which may be too small to have a variance.
fn whole_chunks(images: &ImageSet) -> ImageSet {
    let n_used = (images.n_images() / CHUNK * CHUNK).max(images.n_images().min(CHUNK));
    images.pick((0..n_used).map(Sample)).quiet()
}

//! A pretrained model that `m2t knn`, `probe` and `features` take in place of a run, or that a run distils.

use std::path::Path;

use anyhow::ensure;
use m2t_common::Recipe;
use m2t_common::evaluation::EncoderKind;
use m2t_common::recipe::{Distillation, Dtype};
use m2t_weights::import::frozen::{self, FrozenNetwork};
use m2t_weights::import::teacher;
use m2t_weights::import::vit::Vit;
use m2t_weights::snapshot::NamedBytes;
use tch::{Device, Kind, Tensor};

use crate::embedding::resnet::{Embedder, FrozenEncoder};
use crate::model::vit;
use crate::state;

/// Images per forward pass of a ViT, whose activations then stay in the processor's cache.
const VIT_BATCH: i64 = 8;

pub struct Pretrained {
    /// Says how the model sees images.
    pub recipe: Recipe,
    pub encoder: Box<dyn Embedder>,
    /// Such as `resnet50`, or `vit`.
    pub arch: String,
    /// Digest of the file.
    pub blake3: String,
}

impl Pretrained {
    /// Reads the model that `path` names, for images of `pixels` or else of its own size. Tells the user its warnings.
    pub fn read(path: &Path, pixels: Option<u32>) -> anyhow::Result<Self> {
        let initial = |recipe: &Recipe| Ok(state::initial_snapshot(recipe)?);
        let model = frozen::read(path, state::spec, initial, |bytes| tensor(&bytes))?;
        let mut recipe = model.recipe;
        recipe.training.pixels = pixels.unwrap_or(recipe.training.pixels);
        let (arch, encoder): (_, Box<dyn Embedder>) = match model.network {
            FrozenNetwork::Resnet(snapshot) => {
                let encoder = FrozenEncoder::restored(&recipe, &snapshot, path, EncoderKind::Teacher)?;
                (recipe.model.arch.to_string(), Box::new(encoder))
            }
            FrozenNetwork::Vit(vit) => {
                let patch = vit::patch_pixels(&vit);
                ensure!(
                    i64::from(recipe.training.pixels) >= patch,
                    "{} cuts images into patches of {patch} pixels; give at least --pixels {patch}",
                    path.display()
                );
                ("vit".to_owned(), vit)
            }
        };
        for warning in &model.warnings {
            m2t_program::log::warn_user(warning);
        }
        if pixels.is_none() && !model.states_pixels {
            m2t_program::log::warn_user(&format!(
                "{} does not state its image size, so m2t assumes {} pixels; --pixels gives another",
                path.display(),
                recipe.training.pixels
            ));
        }
        Ok(Self {
            recipe,
            encoder,
            arch,
            blake3: model.blake3,
        })
    }
}

/// Reads a run's copy of its frozen teacher, to compute on `device` in the type of the run's state. The recipe that it
/// returns has the teacher's normalisation.
pub fn teacher(
    run: &Recipe,
    distill: &Distillation,
    folder: &Path,
    device: Device,
) -> anyhow::Result<(Recipe, Box<dyn Embedder + Send>)> {
    let initial = |recipe: &Recipe| Ok(state::initial_snapshot(recipe)?);
    let there = |bytes| tensor(&bytes).to_kind(state::kind(run)).to_device(device);
    let (mut recipe, network) = teacher::read(folder, distill, initial, there)?;
    match network {
        FrozenNetwork::Vit(vit) => Ok((recipe, vit)),
        FrozenNetwork::Resnet(snapshot) => {
            let encoder = FrozenEncoder::restored(&recipe, &snapshot, folder, EncoderKind::Teacher)?;
            if run.training.dtype == Dtype::Float64 {
                recipe.training.dtype = Dtype::Float64;
            }
            let encoder = encoder.cast(&recipe, device);
            Ok((recipe, Box::new(encoder)))
        }
    }
}

impl Embedder for Vit<Tensor> {
    fn width(&self) -> i64 {
        vit::width(self)
    }

    fn embed(&self, images: &Tensor) -> Tensor {
        let like = &self.class_token;
        let batches = images
            .to_device(like.device())
            .to_kind(like.kind())
            .split(VIT_BATCH, 0);
        let features = batches.iter().map(|batch| vit::features(self, batch));
        tch::no_grad(|| Tensor::cat(&features.collect::<Vec<_>>(), 0))
    }
}

fn tensor(floats: &NamedBytes) -> Tensor {
    let size: Vec<i64> = floats.shape.iter().map(|side| *side as i64).collect();
    Tensor::from_data_size(&floats.bytes, &size, Kind::Float)
}

//! The linear evaluation: one or several [`LinearHeads`] on frozen features, with cross entropy.

use std::path::Path;
use std::sync::{Arc, OnceLock};

use anyhow::{Context, bail, ensure};
use m2t_common::Rank;
use m2t_common::network::Network;
use m2t_common::protocol::trainer::GenerationConfig;
use m2t_common::recipe::sampler::{Sample, ViewCycle};
use m2t_common::recipe::{EncoderKind, LinearHead, Recipe};
use m2t_data::Index;
use m2t_data::loader::CenterCrop;
use m2t_encoder::embedding::cache::{CacheSettings, FeatureCache};
use m2t_encoder::embedding::{Choice, Encoder, Opened, Origin, Pass, PassError};
use m2t_encoder::model::labels;
use m2t_encoder::model::linear_heads::LinearHeads;
use m2t_encoder::model::norm::Statistics;
use m2t_encoder::state::{State, StatisticsSet, activations, kind};
use m2t_torch::stream::start_download;
use m2t_weights::health::{Defect, DefectKind};
use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use super::batch_statistics::{StatisticsChange, StatisticsChanges};
use super::{Backward, Candidates, ImageLosses, Loading, Objective, SliceOutput, StepModel};
use crate::training::slice_images::{SliceImages, generated_views};

#[derive(Debug)]
pub struct LinearProbe {
    heads: LinearHeads,
    pub encoder: Encoder,
    side: EncoderKind,
    /// Features of earlier epochs, if the recipe repeats views.
    cache: OnceLock<Arc<FeatureCache>>,
    /// Features for the cache that are on their way from a GPU.
    downloads: Mutex<Vec<NewFeatures>>,
}

#[derive(Debug)]
struct NewFeatures {
    epoch: u64,
    samples: Vec<Sample>,
    rows: Tensor,
    classes: Vec<u32>,
}

impl LinearProbe {
    pub fn new(recipe: &Recipe, linear: &LinearHead, encoder: Encoder) -> Self {
        Self {
            heads: LinearHeads::of(recipe, linear),
            encoder,
            side: linear.side,
            cache: OnceLock::new(),
            downloads: Mutex::default(),
        }
    }

    /// Loads the encoder of the evaluation in `output`. Fails if the head does not fit it or the data.
    pub fn open(
        recipe: &Recipe,
        output: &Path,
        linear: &LinearHead,
        train: &Index,
        device: Device,
    ) -> anyhow::Result<Self> {
        let n_classes = train.classes().count();
        ensure!(
            n_classes as u64 == u64::from(linear.classes),
            "{} has {n_classes} classes, but the recipe says linear.classes = {}; set it to {n_classes}",
            train.root().display(),
            linear.classes
        );

        let encoder = open_encoder(recipe, output, linear, train, device)?;
        Ok(Self::new(recipe, linear, encoder))
    }

    /// Returns each head's logits [n, classes] of features [n, d], normalised with the given running statistics.
    pub fn logits(&self, state: &State, statistics: &Statistics, features: &Tensor) -> Vec<Tensor> {
        tch::no_grad(|| self.heads.logits(features, &state.student.views, statistics))
    }

    /// Kernels round by the size of a batch. Where bits repeat, features for the cache are therefore computed in batches of a
    /// rank's size, whichever slice has an image first.
    fn training_features(&self, images: &Tensor, recipe: &Recipe) -> Tensor {
        let n = images.size()[0];
        let b = i64::from(recipe.training.batch_per_rank());
        let repeats_bits = recipe.run.repeats_bits(images.device().is_cuda());
        if n == b || self.cache.get().is_none() || !repeats_bits {
            return self.encoder.features(images);
        }
        features_in_batches(&self.encoder, images, b)
    }
}

impl Objective for LinearProbe {
    fn encoder(&self) -> Option<&Arc<Network>> {
        self.encoder.network()
    }

    fn loading(&self, config: &GenerationConfig, index: &Index) -> Loading {
        let recipe = &config.recipe;
        let (width, kind) = self.encoder.shape();
        let open = || {
            let settings = CacheSettings::of(config);
            Arc::new(FeatureCache::of(settings, &recipe.digest().0, index, width, kind))
        };

        let repeats_views = recipe.view_cycle() != ViewCycle::default();
        if !repeats_views {
            return Loading::of_views(1);
        }
        Loading {
            n_views: 1,
            precomputed: self.cache.get_or_init(open).precomputed(),
        }
    }

    /// Returns the features [B, d] and int64 labels `[B]`.
    fn inputs(&self, images: &SliceImages<'_>) -> Vec<Tensor> {
        let cache = self.cache.get();
        if let (Some(cache), Some(known)) = (cache, &images.loaded.precomputed) {
            return cache.tensors(known).into();
        }

        let features = self.training_features(&images.view(0), images.recipe);
        let classes = images.classes();
        if cache.is_some() {
            self.downloads.lock().push(NewFeatures {
                epoch: images.view_epoch(),
                samples: images.loaded.samples.clone(),
                rows: start_download(&features),
                classes: classes.clone(),
            });
        }
        vec![features, labels(&classes)]
    }

    fn after_wait(&self) {
        let Some(cache) = self.cache.get() else { return };
        for new in self.downloads.lock().drain(..) {
            cache.insert(new.epoch, &new.samples, &new.rows, &new.classes);
        }
    }

    fn generated_inputs(&self, recipe: &Recipe, device: Device) -> Vec<Tensor> {
        let features = self
            .encoder
            .features(&generated_views(recipe, Rank(0), device)[0]);
        vec![
            features,
            labels(&vec![0; recipe.training.batch_per_rank() as usize]),
        ]
    }

    fn forward_backward(
        &self,
        model: &StepModel<'_>,
        inputs: &[Tensor],
        backward: Backward<'_>,
    ) -> SliceOutput {
        let before = &model.statistics.student;
        let (logits, running) = self.heads.train(&inputs[0], model.student, before, model.step);
        let loss = match &logits[..] {
            [only] => cross_entropy(only, &inputs[1]),
            several => sum_of_heads(several, &inputs[1]),
        };

        // A linear head has no teacher, so these are empty.
        let teacher = StatisticsChange::Replace(model.statistics.teacher.map(Tensor::copy));
        SliceOutput {
            loss: backward.last(&loss),
            statistics: StatisticsChanges::of(running, teacher),
            features: None,
        }
    }

    fn candidates<'a>(&'a self, state: &'a State, statistics: &'a StatisticsSet) -> Candidates<'a> {
        let logits =
            move |images: &Tensor| self.logits(state, &statistics.student, &self.encoder.features(images));
        Candidates::Classifiers(self.side, Box::new(logits))
    }
}

/// Loads the encoder that a linear recipe names. Fails if the recipe was written for another checkpoint.
fn open_encoder(
    recipe: &Recipe,
    output: &Path,
    linear: &LinearHead,
    train: &Index,
    device: Device,
) -> anyhow::Result<Encoder> {
    let folder = m2t_run_files::linear::encoder(output, recipe);
    let choice = Choice {
        side: Some(linear.side),
        kernels: recipe.training.cpu_kernels,
        ..Choice::default()
    };
    let Opened {
        mut encoder,
        origin: Origin::Checkpoint(manifest),
        defect,
        ..
    } = Encoder::open_run(&folder, choice).context("cannot read the encoder to evaluate")?
    else {
        bail!("{} is no checkpoint", folder.display());
    };

    ensure!(
        manifest.state_digest == linear.digest,
        "{} has the state {}, but the evaluation was started with {}; use the same checkpoint",
        folder.display(),
        manifest.state_digest,
        linear.digest
    );
    let theirs = &manifest.recipe.model;
    let ours = &recipe.model;
    ensure!(
        theirs.encoder_sets() == ours.encoder_sets(),
        "the encoder of {} is {theirs:?}, but the recipe says {ours:?}; change the recipe",
        folder.display()
    );

    encoder.view = CenterCrop::of(recipe);
    if linear.side == EncoderKind::Random {
        match encoder.calibrate(train, Pass::alone()) {
            // Callers recognise unreadable data by the type of this error, which the wrapper would hide.
            Err(PassError::Failed(error)) => return Err(error),
            result => result?,
        }
    }

    // No step would be finite, and the run would pause.
    let pixels = recipe.training.pixels.into();
    let image = Tensor::ones([1, 3, pixels, pixels], tch::kind::FLOAT_CPU);
    if encoder.features(&image).isfinite().all().int64_value(&[]) == 0 {
        let text = "the encoder has diverged; its features are not finite; hint: use an earlier checkpoint";
        let defect = defect.unwrap_or_else(|| Defect::new(DefectKind::Diverged, text.to_owned()));
        m2t_common::refuse!("{}", defect.warning(&recipe.inputs.encoder));
    }

    encoder.widen_to(ours.feature_width() * (1 + i64::from(linear.patches)));
    // With activations of 16 bits, normalisation stays in float32.
    Ok(encoder.cast(activations(recipe), kind(recipe), device))
}

/// Computes features in batches of exactly `b` images, of which the last is padded.
fn features_in_batches(encoder: &Encoder, images: &Tensor, b: i64) -> Tensor {
    let n = images.size()[0];
    let padded = Tensor::cat(&vec![images; (b / n + 2) as usize], 0);
    let batches = (0..n)
        .step_by(b as usize)
        .map(|first| padded.narrow(0, first, b).copy());
    let features = Vec::from_iter(batches.map(|batch| encoder.features(&batch)));
    Tensor::cat(&features, 0).narrow(0, 0, n)
}

/// Gives each head the gradient of its own loss. The value is the lowest loss, because the highest learning rates are meant to fail.
fn sum_of_heads(logits: &[Tensor], labels: &Tensor) -> ImageLosses {
    let all = widened(&Tensor::stack(logits, 0)).log_softmax(2, None); // [heads, B, classes]
    let places = labels
        .view([1, -1, 1])
        .expand([logits.len() as i64, -1, 1], false);
    let by_image = -all.gather(2, &places, false).squeeze_dim(2); // [heads, B]

    let by_head = by_image.mean_dim(1, false, None);
    let (lowest, best) = by_head.detach().min_dim(0, true);
    ImageLosses {
        mean: (&by_head - by_head.detach()).sum(None) + lowest.squeeze(),
        by_image: by_image.detach().index_select(0, &best).squeeze_dim(0),
    }
}

/// Losses are computed in float32 at least.
fn widened(logits: &Tensor) -> Tensor {
    match logits.kind() {
        Kind::BFloat16 | Kind::Half => logits.to_kind(Kind::Float),
        _ => logits.shallow_clone(),
    }
}

fn cross_entropy(logits: &Tensor, labels: &Tensor) -> ImageLosses {
    let logits = widened(logits);
    let log_probabilities = logits.detach().log_softmax(1, None);
    ImageLosses {
        mean: logits.cross_entropy_for_logits(labels),
        by_image: -log_probabilities
            .gather(1, &labels.unsqueeze(1), false)
            .squeeze_dim(1),
    }
}

#[cfg(test)]
mod tests {
    use m2t_common::recipe::resolve::{RecipeSource, resolve};

    use super::*;

    #[test]
    fn cached_features_do_not_depend_on_the_size_of_the_slice() {
        let sets = ["arch=resnet18", "channels=16", "pixels=16", "batch=24"].map(str::to_owned);
        let recipe = resolve(RecipeSource::Preset("8x_v100_100e"), &sets, Some(1)).unwrap();
        let state = State::initial(
            &recipe,
            &m2t_encoder::state::spec(&recipe),
            &[Rank(0)],
            Device::Cpu,
        );
        let encoder = Encoder::of_state(
            &recipe,
            &state,
            EncoderKind::Teacher,
            state.statistics.for_rank(Rank(0)),
        );
        let images = &generated_views(&recipe, Rank(0), Device::Cpu)[0];

        let of_ranks = Vec::from_iter(images.split(4, 0).iter().map(|rank| encoder.features(rank)));
        for n in [2, 5, 21] {
            let found = features_in_batches(&encoder, &images.narrow(0, 3, n), 4);
            assert!(found.equal(&Tensor::cat(&of_ranks, 0).narrow(0, 3, n)), "{n}");
        }
    }

    #[test]
    fn cross_entropy_keeps_the_loss_of_each_image() {
        let logits = Tensor::from_slice2(&[[0.5f32, 0.5], [0.75, 0.25]]).log();
        let found = cross_entropy(&logits, &labels(&[0, 1])).by_image;
        assert!(found.allclose(&Tensor::from_slice(&[2f32, 4.0]).log(), 1e-6, 0.0, false));
    }
}

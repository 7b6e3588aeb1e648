//! Encoders with fixed weights and statistics, and the images they are evaluated on.
//!
//! All evaluations and linear heads share this code, so an encoder has the same features everywhere.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use anyhow::{Context, ensure};
use m2t_common::Rank;
use m2t_common::evaluation::EncoderKind;
use m2t_common::recipe::{LinearHead, Recipe};
use m2t_common::sampler::{Permutation, Sample};
use m2t_data::Index;
use m2t_data::loader::{CenterCrop, center_views};
use m2t_weights::layout::{Parameter, ParameterRole};
use m2t_weights::snapshot::Snapshot;
use parking_lot::Mutex;
use tch::{Device, Kind, Tensor};

use crate::model::norm::{FrozenNorm, Statistics, TeacherNorm};
use crate::model::{Network, Normalise};
use crate::state::checkpoint;
use crate::state::{State, StatisticsSet, activations, kind};

/// Images per forward pass. Part of the result, because libtorch may sum other batch sizes in another order.
pub const CHUNK: u64 = 64;
/// Training images from which a randomly initialised encoder gets its statistics.
const CALIBRATION: u64 = 2048;

/// A network that evaluations can judge.
pub trait Embedder {
    /// Returns d, the number of features.
    fn width(&self) -> i64;
    /// Computes features [n, d] from float32 images [n, 3, H, W].
    fn embed(&self, images: &Tensor) -> Tensor;
    /// The same for `images` that are a chunk of `set`, whose features may be known.
    fn embed_chunk(&self, images: &Tensor, _set: &ImageSet, _chunk: u64) -> Tensor {
        self.embed(images)
    }
}

impl Embedder for FrozenEncoder {
    fn width(&self) -> i64 {
        self.network.width
    }

    fn embed(&self, images: &Tensor) -> Tensor {
        self.features(images)
    }
}

#[derive(Debug)]
pub struct FrozenEncoder {
    network: Network,
    weights: Vec<Tensor>,
    statistics: Statistics,
    activations: Kind,
    device: Device,
}

impl FrozenEncoder {
    /// Returns the encoder of `state`. It shares the state's memory, so it must not outlive the next step.
    pub fn of(recipe: &Recipe, state: &State, side: EncoderKind, history: &StatisticsSet) -> Self {
        let network = Network::new(&recipe.model);
        let (parameters, statistics) = match side {
            EncoderKind::Student => (&state.student, &history.student),
            EncoderKind::Teacher | EncoderKind::Random | EncoderKind::Untouched | EncoderKind::Frozen => {
                (&state.teacher, &history.teacher)
            }
        };
        Self {
            weights: parameters.views.iter().map(Tensor::detach).collect(),
            statistics: statistics.map(Tensor::shallow_clone),
            activations: kind(recipe),
            device: state.device(),
            network,
        }
    }

    /// Returns an encoder of the checkpoint in `folder`, on the CPU. With per-rank statistics it has those of rank 0,
    /// as in every evaluation. A random one must then be [`Self::calibrated`].
    pub fn restored(
        recipe: &Recipe,
        snapshot: &Snapshot,
        folder: &Path,
        side: EncoderKind,
    ) -> anyhow::Result<Self> {
        let state = if side == EncoderKind::Random {
            State::initial(recipe, &[Rank(0)], Device::Cpu)
        } else {
            State::restored(recipe, snapshot).with_context(|| folder.display().to_string())?
        };
        Ok(Self::of(recipe, &state, side, state.statistics.for_rank(Rank(0))))
    }

    /// Loads the encoder that a linear recipe names. Fails if the recipe was written for another checkpoint.
    pub fn of_linear(
        recipe: &Recipe,
        linear: &LinearHead,
        train: &Index,
        device: Device,
    ) -> anyhow::Result<Self> {
        let folder = checkpoint::find(&recipe.run.encoder);
        let (manifest, snapshot) =
            checkpoint::read(&folder).context("cannot read the encoder to evaluate")?;
        ensure!(
            manifest.state_digest == linear.digest,
            "{} has the state {}, but the evaluation was started with {}; use the same checkpoint",
            folder.display(),
            manifest.state_digest,
            linear.digest
        );
        let (theirs, ours) = (&manifest.recipe.model, &recipe.model);
        ensure!(
            (theirs.arch, theirs.channels, theirs.stem) == (ours.arch, ours.channels, ours.stem),
            "the encoder of {} is {theirs:?}, but the recipe says {ours:?}; change the recipe",
            folder.display()
        );
        let mut encoder = Self::restored(&manifest.recipe, &snapshot, &folder, linear.side)?;
        if linear.side == EncoderKind::Random {
            encoder = encoder.calibrated(train, CenterCrop::of(recipe))?;
        }
        Ok(encoder.cast(recipe, device))
    }

    /// Copies the encoder to `device`, with convolutions in the type of the recipe's activations.
    pub fn cast(self, recipe: &Recipe, device: Device) -> Self {
        let prefix = self.network.encoder_extent;
        let parameters = self.network.layout.parameters[..prefix.n_parameters].iter();
        // With bfloat16 activations, normalisation stays in float32.
        let (activations, statistics) = (activations(recipe), kind(recipe));
        let there = |(own, parameter): (&Tensor, &Parameter)| {
            let kind = match parameter.role {
                ParameterRole::Convolution => activations,
                ParameterRole::NormWeight | ParameterRole::NormBias => statistics,
                _ => own.kind(),
            };
            own.to_kind(kind).to_device(device)
        };
        Self {
            weights: self.weights.iter().zip(parameters).map(there).collect(),
            statistics: self.statistics.map(|x| x.to_kind(statistics).to_device(device)),
            network: self.network,
            activations,
            device,
        }
    }

    /// Whether both encoders have the same weights and statistics.
    pub fn is_same(&self, other: &Self) -> bool {
        let extent = self.network.encoder_extent;
        let mut weights = self.weights.iter().zip(&other.weights).take(extent.n_parameters);
        let of_encoder = |all: &Tensor| all.narrow(0, 0, extent.n_channels);
        weights.all(|(own, others)| own.equal(others))
            && of_encoder(&self.statistics.mean).equal(&of_encoder(&other.statistics.mean))
            && of_encoder(&self.statistics.var).equal(&of_encoder(&other.statistics.var))
    }

    /// Returns the number of features, and their element type.
    pub fn shape(&self) -> (i64, Kind) {
        (self.network.width, self.activations)
    }

    /// Computes features [n, d] from images [n, 3, H, W] of any type on any device.
    pub fn features(&self, images: &Tensor) -> Tensor {
        let statistics = &self.statistics;
        self.forward(images, &mut FrozenNorm { statistics })
    }

    fn forward(&self, images: &Tensor, norm: &mut impl Normalise) -> Tensor {
        let images = images.to_device(self.device).to_kind(self.activations);
        tch::no_grad(|| self.network.features(&images, &self.weights, norm))
    }

    /// Returns mean and biased variance of the input of each normalisation, over batches of equal size. The passes
    /// normalise by the encoder's own statistics.
    pub fn moments(&self, batches: &[Tensor]) -> Statistics {
        let mut means = Vec::new();
        let mut variances = Vec::new();
        for images in batches {
            let mut norm = TeacherNorm::new(&self.statistics, 0.0);
            let _ = self.forward(images, &mut norm);
            let batch = norm.into_moments().batch;
            means.push(batch.mean.to_kind(Kind::Double));
            variances.push(batch.var.to_kind(Kind::Double));
        }
        let average = |rows: &Tensor| rows.mean_dim(0, false, None);
        let means = Tensor::stack(&means, 0); // [batches, ΣC]
        let mean = average(&means);
        let variance = average(&(Tensor::stack(&variances, 0) + (means - &mean).square()));
        let kind = self.statistics.mean.kind();
        self.statistics
            .with_values(mean.to_kind(kind), variance.to_kind(kind))
    }

    /// Sets the statistics to the mean over chunks of training images, each normalised by its own statistics.
    pub fn calibrated(mut self, train: &Index, crop: CenterCrop) -> anyhow::Result<Self> {
        let mut total = self.statistics.map(Tensor::zeros_like);
        // Neighbouring files have the same class, so the images are sampled from the whole set.
        let look = ImageSet::sampled(train, CALIBRATION, crop);
        // A partial chunk may be too small to have a variance.
        let n_chunks = (look.n_images() / CHUNK).max(1);
        for chunk in 0..n_chunks {
            let ChunkImages { images, labels, .. } = look.images(chunk)?;
            let mut norm = TeacherNorm::new(&self.statistics, 1.0);
            let _ = self.forward(&labels.known(&images).0, &mut norm);
            let batch = norm.into_moments().batch;
            total.mean += batch.mean;
            total.var += batch.var;
        }
        self.statistics = total.map(|sum| sum / n_chunks as f64);
        Ok(self)
    }
}

/// Images of a folder as evaluations see them: cropped at the centre, in chunks of [`CHUNK`].
#[derive(Clone, Debug)]
pub struct ImageSet {
    index: Index,
    crop: CenterCrop,
    /// Damaged images that the log has named; `None` if it names none.
    named: Option<Arc<Mutex<BTreeSet<Sample>>>>,
}

/// Loads a chunk of images. May wait until they can be read.
pub type LoadChunk<'a> = &'a dyn Fn(&ImageSet, u64) -> anyhow::Result<ChunkImages>;

/// Images of a chunk.
#[derive(Debug)]
pub struct ChunkImages {
    /// float32 [n, 3, H, W]. Zeros stand for an image that cannot be decoded.
    pub images: Tensor,
    pub labels: ChunkLabels,
    /// A positive hash of each image's pixels; `None` if the image cannot be decoded.
    pub hashes: Vec<Option<i64>>,
}

/// Label of each image of a chunk; `None` if the image cannot be decoded.
#[derive(Clone, Debug)]
pub struct ChunkLabels(pub Vec<Option<u32>>);

impl ChunkLabels {
    /// Selects the rows of the images that were decoded, and returns them with their labels.
    pub fn known(&self, rows: &Tensor) -> (Tensor, Vec<u32>) {
        let known = (0i64..).zip(&self.0);
        let (places, labels): (Vec<i64>, Vec<u32>) = known
            .filter_map(|(place, label)| Some((place, (*label)?)))
            .unzip();
        let places = Tensor::from_slice(&places).to_device(rows.device());
        (rows.index_select(0, &places), labels)
    }
}

impl ImageSet {
    /// Takes all images in index order.
    pub fn all(index: &Index, crop: CenterCrop) -> Self {
        Self {
            index: index.clone(),
            crop,
            named: Some(Arc::default()),
        }
    }

    /// Takes at most `n` images from all classes, always the same ones.
    pub fn sampled(index: &Index, n: u64, crop: CenterCrop) -> Self {
        let permutation = Permutation::new(index.n_samples(), 0, 0);
        let some = (0..n.min(index.n_samples())).map(|i| Sample(permutation.at(i)));
        Self::all(&index.pick(some), crop)
    }

    /// Leaves out damaged images without a word, for training images, which training itself reports.
    pub fn quiet(self) -> Self {
        Self { named: None, ..self }
    }

    /// Returns the same images at another size, or with another normalisation.
    pub fn cropped(&self, crop: CenterCrop) -> Self {
        Self { crop, ..self.clone() }
    }

    pub fn index(&self) -> &Index {
        &self.index
    }

    pub fn root(&self) -> &Path {
        self.index.root()
    }

    pub fn n_images(&self) -> u64 {
        self.index.n_samples()
    }

    /// The last chunk may be shorter.
    pub fn n_chunks(&self) -> u64 {
        self.n_images().div_ceil(CHUNK)
    }

    /// Number of images in a chunk.
    pub fn n_in(&self, chunk: u64) -> usize {
        self.range(chunk).count()
    }

    /// Returns the numbers of the images in a chunk.
    pub fn range(&self, chunk: u64) -> std::ops::Range<u64> {
        chunk * CHUNK..self.n_images().min((chunk + 1) * CHUNK)
    }

    /// Loads the images of a chunk. Names those that cannot be decoded in the log. An error names the first
    /// unreadable file.
    pub fn images(&self, chunk: u64) -> anyhow::Result<ChunkImages> {
        let (n, side) = (self.n_in(chunk) as i64, i64::from(self.crop.pixels));
        let loaded = center_views(&self.index, self.range(chunk), self.crop)?;
        let mut labels: Vec<Option<u32>> = self.labels(chunk).into_iter().map(Some).collect();
        for (image, file) in &loaded.damaged {
            labels[(image.0 - self.range(chunk).start) as usize] = None;
            if self
                .named
                .as_ref()
                .is_some_and(|named| named.lock().insert(*image))
            {
                let (path, reason) = (self.root().join(&file.path), &file.reason);
                tracing::warn!(
                    "leaving out {}, which cannot be decoded: {reason}",
                    path.display()
                );
            }
        }
        let images = Tensor::from_slice(&loaded.views).view([n, 3, side, side]);
        let views = (0..).zip(&labels);
        let hashes = views.map(|(i, label)| label.map(|_| hash_of(&images.get(i))));
        Ok(ChunkImages {
            hashes: hashes.collect(),
            images,
            labels: ChunkLabels(labels),
        })
    }

    pub fn label(&self, image: Sample) -> u32 {
        self.index.entry(image).class
    }

    pub fn labels(&self, chunk: u64) -> Vec<u32> {
        self.range(chunk).map(|image| self.label(Sample(image))).collect()
    }

    /// Returns a hash of the images' names and sizes, with which devices compare their images.
    pub fn fingerprint(&self) -> i64 {
        let mut hasher = blake3::Hasher::new();
        for entry in self.index.entries() {
            hasher.update(entry.path().as_os_str().as_encoded_bytes());
            hasher.update(&[0]);
            hasher.update(&entry.size.to_le_bytes());
        }
        let mut first = [0; 8];
        hasher.finalize_xof().fill(&mut first);
        i64::from_le_bytes(first) >> 1
    }
}

fn hash_of(view: &Tensor) -> i64 {
    let hash = blake3::hash(&m2t_torch::bytes_of(view));
    let first = hash.as_bytes().first_chunk().expect("a hash has 32 bytes");
    (u64::from_le_bytes(*first) >> 1 | 1).cast_signed()
}

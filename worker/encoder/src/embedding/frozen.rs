//! An encoder with fixed weights and statistics: that of a state, or a pretrained one.

use std::io;
use std::sync::{Arc, OnceLock};

use m2t_common::network::Network;
use m2t_common::network::heads::{Head, Heads};
use m2t_common::network::layout::{NormId, ParameterRole};
use m2t_common::recipe::{CpuKernels, EncoderKind, Recipe};
use m2t_data::loader::CenterCrop;
use m2t_torch::collective::ReduceOp;
use m2t_weights::import::pretrained::Pretrained;
use m2t_weights::snapshot::NamedBytes;
use tch::{Device, Kind, Tensor};

use super::images::{CHUNK, ImageSet};
use super::pass::{Pass, PassError};
use crate::model::encoder::{Encoded, GraphEncoder, tensor_of};
use crate::model::norm::{FrozenNorm, Statistics, TeacherNorm};
use crate::model::{self, Normalise, head};
use crate::state::{State, StatisticsSet, kind};

/// Pixels of a pass for each thread. With more, the activations leave the processor's cache; with fewer, rearranging the weights takes long.
const CACHED_PIXELS: i64 = 8 * 224 * 224;

#[derive(Debug)]
pub struct FrozenEncoder {
    encoder: GraphEncoder,
    with_map: OnceLock<GraphEncoder>,
    /// Those of the encoder, then those of the projector.
    weights: Vec<Tensor>,
    statistics: Statistics,
    activations: Kind,
    device: Device,
    projector: Option<Head>,
    /// Whether the mean of the feature map follows the features.
    pub(super) has_patch_mean: bool,
    /// How many images it computes at a time, if no bit of one depends on the others then.
    pub(super) exact_batch: Option<i64>,
}

impl FrozenEncoder {
    /// Returns the encoder of `state`. It shares the state's memory, so it must not outlive the next step.
    pub fn of(recipe: &Recipe, state: &State, side: EncoderKind, history: &StatisticsSet) -> Self {
        let network = state
            .spec
            .network
            .as_ref()
            .expect("only a linear head has no encoder");
        let (parameters, statistics) = match side {
            EncoderKind::Student => (&state.student, &history.student),
            _ => (&state.teacher, &history.teacher),
        };

        Self {
            encoder: GraphEncoder::new(Arc::clone(network), recipe.training.cpu_kernels),
            weights: parameters.views.iter().map(Tensor::detach).collect(),
            statistics: statistics.map(Tensor::shallow_clone),
            activations: kind(recipe),
            device: state.device(),
            with_map: OnceLock::new(),
            projector: None,
            has_patch_mean: false,
            exact_batch: None,
        }
    }

    /// Reads one tensor at a time. A state would hold the weights several times.
    pub(super) fn load(model: &Pretrained, kernels: CpuKernels, options: (Kind, Device)) -> io::Result<Self> {
        let layout = &model.network.layout;
        let tensors = model.weights().map(|read| Ok(read?.1));
        let statistics = Statistics::new(layout, layout.prefix(), options);
        let mut loaded = Self::of_tensors(&model.network, kernels, tensors, statistics)?;

        if model.origin.is_published_vit {
            loaded.encoder = loaded.encoder.batch_invariant();
            // So many share the time that it takes to rearrange the weights.
            loaded.exact_batch = Some(if kernels == CpuKernels::Libtorch { 1 } else { 8 });
        }
        Ok(loaded)
    }

    /// Takes the parameters, and then the values for `statistics`, whose type and device it gets.
    pub(super) fn of_tensors(
        network: &Arc<Network>,
        kernels: CpuKernels,
        tensors: impl Iterator<Item = io::Result<NamedBytes>>,
        statistics: Statistics,
    ) -> io::Result<Self> {
        let kind = statistics.mean.kind();
        let device = statistics.mean.device();

        let mut weights = Vec::new();
        for read in tensors {
            let mut weight = tensor_of(&read?);
            // The order in memory selects the kernel, which should be that of training.
            if weight.dim() == 4 {
                let mut as_in_state = model::view(&weight.flatten(0, -1).empty_like(), 0, &weight.size());
                as_in_state.copy_(&weight);
                weight = as_in_state;
            }
            weights.push(weight.to_kind(kind).to_device(device));
        }

        let n_norms = statistics.widths().len();
        let stored = weights.split_off(weights.len() - 2 * n_norms);
        let targets = (0..n_norms).flat_map(|norm| statistics.layer(NormId(norm)));
        for (mut target, values) in targets.zip(&stored) {
            target.copy_(values);
        }

        Ok(Self {
            encoder: GraphEncoder::new(Arc::clone(network), kernels),
            weights,
            statistics,
            activations: kind,
            device,
            with_map: OnceLock::new(),
            projector: None,
            has_patch_mean: false,
            exact_batch: None,
        })
    }

    /// Appends the projector of the state from which it was made.
    pub(super) fn add_projector(&mut self, recipe: &Recipe) {
        let heads = Heads::new(&recipe.model, self.network().layout.clone());
        self.projector = Some(heads.projector);
    }

    pub fn network(&self) -> &Arc<Network> {
        self.encoder.network()
    }

    /// Copies the encoder to `device`, with convolutions in the type `activations`, and normalisation in `statistics`.
    pub fn cast(self, activations: Kind, statistics: Kind, device: Device) -> Self {
        let parameters = &self.network().layout.parameters;
        let n_used = self.projector.map_or(parameters.len(), |Head { last, .. }| {
            last.norm.map_or(last.linear.bias, |norm| norm.bias).0 + 1
        });
        let weights = self.weights[..n_used].iter().enumerate().map(|(number, own)| {
            let kind = match parameters.get(number).map(|parameter| parameter.role) {
                Some(ParameterRole::Convolution | ParameterRole::ConvolutionBias) => activations,
                Some(ParameterRole::NormWeight | ParameterRole::NormBias | ParameterRole::Other) => {
                    statistics
                }
                _ => own.kind(),
            };
            own.to_kind(kind).to_device(device)
        });

        Self {
            weights: weights.collect(),
            statistics: self.statistics.map(|x| x.to_kind(statistics).to_device(device)),
            activations,
            device,
            ..self
        }
    }

    /// Whether both encoders have the same weights and statistics.
    pub fn is_same(&self, other: &Self) -> bool {
        let extent = self.network().layout.prefix();
        let mut weights = self.weights.iter().zip(&other.weights).take(extent.n_parameters);
        let of_encoder = |all: &Tensor| all.narrow(0, 0, extent.n_channels);
        weights.all(|(own, others)| own.equal(others))
            && of_encoder(&self.statistics.mean).equal(&of_encoder(&other.statistics.mean))
            && of_encoder(&self.statistics.var).equal(&of_encoder(&other.statistics.var))
    }

    /// Returns the number of features, and their element type.
    pub fn shape(&self) -> (i64, Kind) {
        let width = match self.projector {
            Some(head) => self.weights[head.last.linear.bias.0].size()[0],
            None => self.network().model.feature_width() * (1 + i64::from(self.has_patch_mean)),
        };
        (width, self.activations)
    }

    /// Computes features [n, d] from images [n, 3, H, W] of any type on any device.
    pub fn features(&self, images: &Tensor) -> Tensor {
        if self.has_patch_mean {
            let [features, map] = self.features_and_map(images).expect("a ViT has a feature map");
            return Tensor::cat(&[features, map.mean_dim([2, 3].as_slice(), false, None)], 1);
        }

        let statistics = &self.statistics;
        let forward = |images: Tensor| self.forward(&images, &mut FrozenNorm { statistics });
        Tensor::cat(&Vec::from_iter(self.batches(images).into_iter().map(forward)), 0)
    }

    /// Returns the encoder's features [n, d] and its whole map [n, C, s, s]; `None` if it has no map.
    pub fn features_and_map(&self, images: &Tensor) -> Option<[Tensor; 2]> {
        let mut features = Vec::new();
        let mut maps = Vec::new();
        for images in self.batches(images) {
            let encoded = self.encode_with_map(&images);
            maps.push(model::joined_map(&encoded.map)?);
            features.push(encoded.features);
        }
        Some([
            Tensor::cat(&features, 0),
            Tensor::cat(&maps, 0).permute([0, 3, 1, 2]),
        ])
    }

    /// Returns the last part of the map, [n, rows, columns, C], which the features are pooled from; `None` if it has no map.
    pub fn patches(&self, images: &Tensor) -> Option<Tensor> {
        let batches = self.batches(images).into_iter();
        let maps: Option<Vec<_>> = batches
            .map(|images| self.encode_with_map(&images).map.pop())
            .collect();
        Some(Tensor::cat(&maps?, 0))
    }

    fn encode_with_map(&self, images: &Tensor) -> Encoded {
        let encoder = self.with_map.get_or_init(|| self.encoder.with_map());
        let statistics = &self.statistics;
        tch::no_grad(|| encoder.encode(images, &self.weights, &mut FrozenNorm { statistics }))
    }

    fn batches(&self, images: &Tensor) -> Vec<Tensor> {
        let images = images.to_device(self.device).to_kind(self.activations);
        let n_pixels = images.size()[2] * images.size()[3];
        let n_cached = (CACHED_PIXELS * i64::from(tch::get_num_threads()) / n_pixels).max(1);
        let size = match self.exact_batch {
            Some(_) if self.device.is_cuda() => CHUNK as i64,
            Some(size) => size,
            None if self.encoder.has_own_kernels(&images) && n_cached < images.size()[0] => n_cached,
            None => return vec![images],
        };

        // A copy is aligned in memory wherever the image lay, and some kernels round by that.
        images.split(size, 0).iter().map(Tensor::copy).collect()
    }

    fn forward(&self, images: &Tensor, norm: &mut impl Normalise) -> Tensor {
        let images = images.to_device(self.device).to_kind(self.activations);
        tch::no_grad(|| {
            let features = self.encoder.forward(&images, &self.weights, norm);
            match self.projector {
                Some(projector) => head::forward(projector, &features, &self.weights, norm),
                None => features,
            }
        })
    }

    /// Returns mean and biased variance of the input of each normalisation, over batches of equal size. The passes
    /// normalise by the encoder's own statistics.
    pub fn moments(&self, batches: &[Tensor]) -> Statistics {
        let mut means = Vec::new();
        let mut variances = Vec::new();
        for images in batches {
            let batch = self.of_batch(images, 0.0);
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

    /// Sets the statistics to the mean over the chunks of equally large `sets`, each normalised by its own statistics. The result does not
    /// depend on the number of devices.
    pub(super) fn calibrate(
        &mut self,
        sets: &[ImageSet],
        view: CenterCrop,
        pass: Pass<'_>,
    ) -> Result<(), PassError> {
        let n_chunks = sets[0].n_chunks() as i64;
        let size = [sets.len() as i64 * n_chunks, 2, self.statistics.mean.size()[0]];
        let mut by_chunk = Tensor::zeros(size, (self.statistics.mean.kind(), Device::Cpu));
        let mut n_own = 0i64;
        pass.for_each_chunk(&Vec::from_iter(sets), view, |set, chunk, loaded| {
            let (decoded, labels) = loaded.labels.known(&loaded.images);
            if labels.len() > 1 {
                let batch = self.of_batch(&decoded, 1.0);
                by_chunk
                    .get(set as i64 * n_chunks + chunk.number as i64)
                    .copy_(&Tensor::stack(&[batch.mean, batch.var], 0));
                n_own += 1;
            }
            Ok(())
        })?;

        let n_batches = pass.group.combine(&[n_own], ReduceOp::Sum)?[0];
        if n_batches == 0 {
            return Ok(());
        }

        // The other devices add zeros to a chunk's row, which is exact.
        pass.group.all_reduce_blocking(&mut by_chunk, ReduceOp::Sum)?;
        let total: Tensor = by_chunk.unbind(0).into_iter().sum();
        let average = (total / n_batches as f64).to_device(self.device); // [2, ΣC]
        self.statistics = self.statistics.with_values(average.get(0), average.get(1));
        Ok(())
    }

    /// Returns the statistics of `images`, in a pass whose normalisation gives them this `weight`.
    fn of_batch(&self, images: &Tensor, weight: f64) -> Statistics {
        let mut norm = TeacherNorm::new(&self.statistics, weight);
        let _ = self.forward(images, &mut norm);
        norm.into_moments().batch
    }
}

//! A built-in network or a backbone, with fixed weights and statistics.

use m2t_common::recipe::{EncoderKind, Recipe};
use m2t_data::loader::CenterCrop;
use m2t_torch::collective::ReduceOp;
use m2t_weights::layout::{LayoutPrefix, ParameterRole};
use tch::{Device, Kind, Tensor};

use super::images::ImageSet;
use super::pass::{Pass, PassError};
use crate::model::norm::{FrozenNorm, Statistics, TeacherNorm};
use crate::model::{Network, Normalise};
use crate::state::{State, StatisticsSet, kind};

#[derive(Debug)]
pub struct FrozenConvnet {
    network: Network,
    weights: Vec<Tensor>,
    statistics: Statistics,
    activations: Kind,
    device: Device,
    /// The projector's number of outputs, if it follows the encoder.
    pub(super) projected: Option<i64>,
}

impl FrozenConvnet {
    /// Returns the encoder of `state`. It shares the state's memory, so it must not outlive the next step.
    pub fn of(recipe: &Recipe, state: &State, side: EncoderKind, history: &StatisticsSet) -> Self {
        let network = Network::new(recipe);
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
            projected: None,
            network,
        }
    }

    /// Copies the encoder to `device`, with convolutions in the type `activations`, and normalisation in `statistics`.
    pub fn cast(self, activations: Kind, statistics: Kind, device: Device) -> Self {
        let parameters = self.network.layout.parameters[..self.extent().n_parameters].iter();
        let weights = self.weights.iter().zip(parameters).map(|(own, parameter)| {
            let kind = match parameter.role {
                ParameterRole::Convolution | ParameterRole::ConvolutionBias => activations,
                ParameterRole::NormWeight | ParameterRole::NormBias | ParameterRole::Other => statistics,
                _ => own.kind(),
            };
            own.to_kind(kind).to_device(device)
        });
        let weights = weights.collect();

        Self {
            weights,
            statistics: self.statistics.map(|x| x.to_kind(statistics).to_device(device)),
            network: self.network,
            projected: self.projected,
            activations,
            device,
        }
    }

    fn extent(&self) -> LayoutPrefix {
        self.projected
            .map_or(self.network.encoder_extent, |_| self.network.teacher)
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
        (self.projected.unwrap_or(self.network.width), self.activations)
    }

    /// Computes features [n, d] from images [n, 3, H, W] of any type on any device.
    pub fn features(&self, images: &Tensor) -> Tensor {
        let statistics = &self.statistics;
        self.forward(images, &mut FrozenNorm { statistics })
    }

    fn forward(&self, images: &Tensor, norm: &mut impl Normalise) -> Tensor {
        let images = images.to_device(self.device).to_kind(self.activations);
        tch::no_grad(|| match self.projected {
            Some(_) => self.network.projection(&images, &self.weights, norm),
            None => self.network.features(&images, &self.weights, norm),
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

    /// Sets the statistics to the mean over the chunks of `images`, each normalised by its own statistics. The result does not
    /// depend on the number of devices.
    pub(super) fn calibrate(
        &mut self,
        images: &ImageSet,
        view: CenterCrop,
        pass: Pass<'_>,
    ) -> Result<(), PassError> {
        let size = [images.n_chunks() as i64, 2, self.statistics.mean.size()[0]];
        let mut by_chunk = Tensor::zeros(size, (self.statistics.mean.kind(), Device::Cpu));
        let mut n_own = 0i64;
        pass.for_each_chunk(&[images], view, |_, chunk, loaded| {
            let (decoded, labels) = loaded.labels.known(&loaded.images);
            if labels.len() > 1 {
                let batch = self.of_batch(&decoded, 1.0);
                by_chunk
                    .get(chunk.number as i64)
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

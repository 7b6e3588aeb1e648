//! A pretrained ViT with fixed weights. It needs no training state, which would hold the weights several times.

use m2t_common::recipe::CpuKernels;
use m2t_weights::encoder::EncoderGraphs;
use m2t_weights::import::frozen::NamedModel;
use m2t_weights::layout::ParameterLayout;
use tch::{Device, Kind, Tensor};

use super::images::CHUNK;
use crate::model::encoder::{GraphEncoder, tensor_of};
use crate::model::norm::{FrozenNorm, Statistics};

#[derive(Debug)]
pub(super) struct FrozenVit {
    encoder: GraphEncoder,
    weights: Vec<Tensor>,
    device: Device,
    pub(super) kind: Kind,
    pub(super) width: i64,
    /// How many images it computes at a time if no bit of one may depend on the others.
    pub(super) exact_batch: i64,
}

impl FrozenVit {
    pub(super) fn load(
        model: NamedModel,
        kernels: CpuKernels,
        kind: Kind,
        device: Device,
    ) -> std::io::Result<Self> {
        let mut weights = Vec::new();
        for read in model.weights() {
            weights.push(tensor_of(&read?.1).to_kind(kind).to_device(device));
        }

        Ok(Self {
            width: model.backbone.summary.width.into(),
            encoder: GraphEncoder::new(EncoderGraphs::Backbone(model.backbone), kernels).batch_invariant(),
            // So many share the time that it takes to rearrange the weights.
            exact_batch: if kernels == CpuKernels::M2t { 8 } else { 1 },
            weights,
            device,
            kind,
        })
    }

    pub(super) fn features(&self, images: &Tensor) -> Tensor {
        let no_norms = ParameterLayout::default();
        let statistics = &Statistics::new(&no_norms, no_norms.prefix(), (self.kind, self.device));

        // A copy is aligned in memory wherever the image lay, and some kernels round by that.
        let batch = if self.device.is_cuda() {
            CHUNK as i64
        } else {
            self.exact_batch
        };
        let batches = images.to_device(self.device).to_kind(self.kind).split(batch, 0);
        let features = batches.iter().map(|batch| {
            self.encoder
                .forward(&batch.copy(), &self.weights, &mut FrozenNorm { statistics })
        });
        tch::no_grad(|| Tensor::cat(&Vec::from_iter(features), 0))
    }
}

//! The networks: encoder, projector and predictor, and how each normalises.
//!
//! A network is plain data: its parameters ([`m2t_weights::layout`]) and the order in which they are applied. Student and
//! teacher are the same [`Network`] with different weights and a different [`Normalise`]. The teacher stops
//! before the predictor. Shapes: B images per rank, C channels, d features, h hidden, z projected.

pub mod encoder;
pub mod head;
pub mod initial;
pub mod norm;
mod product;
pub mod view;

use m2t_common::network::Model;
use m2t_common::recipe::{CpuKernels, EncoderStatistics, Recipe};
use m2t_weights::backbone::Backbone;
use m2t_weights::encoder::EncoderGraphs;
use m2t_weights::layout::{LayoutPrefix, ParameterLayout};
use tch::Tensor;
use tch::kind::Element;

use encoder::GraphEncoder;
use head::Head;
pub use norm::Normalise;

#[derive(Debug)]
pub struct Network {
    /// d, the number of features.
    pub width: i64,
    pub layout: ParameterLayout,
    /// Everything before the predictor.
    pub teacher: LayoutPrefix,
    pub encoder_extent: LayoutPrefix,
    /// The layout of a student without a predictor.
    pub without_predictor: ParameterLayout,
    encoder: GraphEncoder,
    projector: Head,
    predictor: Head,
}

impl Network {
    /// Whether this process has read the recipe's backbone, or needs none.
    pub fn is_known(recipe: &Recipe) -> bool {
        recipe.model.backbone.is_none() || Backbone::of(&recipe.model).is_some()
    }

    /// The network must be [known](Self::is_known).
    pub fn new(recipe: &Recipe) -> Self {
        Self::of(&recipe.model, recipe.training.cpu_kernels)
    }

    fn of(model: &Model, kernels: CpuKernels) -> Self {
        let graphs = EncoderGraphs::of(model);
        let mut layout = graphs.layout();
        let encoder = GraphEncoder::new(graphs, kernels);
        let encoder_extent = layout.prefix();

        let [hidden, low] = [model.hidden_dim, model.low_dim].map(i64::from);
        let width = model.feature_width();
        let projector = Head::new(&mut layout, [0, 1, 3], [width, hidden, low]);
        let teacher = layout.prefix();
        let without_predictor = layout.clone();

        let predictor = Head::new(&mut layout, [4, 5, 7], [low, hidden, low]);
        Self {
            width,
            layout,
            teacher,
            encoder_extent,
            without_predictor,
            encoder,
            projector,
            predictor,
        }
    }

    /// Returns the first layers, whose statistics the recipe fixes: the encoder, or none.
    pub fn with_fixed_statistics(&self, recipe: &Recipe) -> LayoutPrefix {
        match recipe.training.warm_start.encoder_statistics {
            EncoderStatistics::Fixed => self.encoder_extent,
            EncoderStatistics::Batch | EncoderStatistics::Matched => ParameterLayout::default().prefix(),
        }
    }

    /// Returns the student's prediction [B, z], of unit length, in the kind of the state.
    pub fn predict(&self, images: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let features = self.features(images, weights, norm); // [B, d]
        let projection = self.projector.forward(&features, weights, norm); // [B, z]
        let output = self.predictor.forward(&projection, weights, norm); // [B, z]
        unit(&output.to_kind(self.projector.state_kind(weights)))
    }

    /// Returns the projection [B, z], of unit length, in the kind of the state.
    pub fn project(&self, images: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        unit(
            &self
                .projection(images, weights, norm)
                .to_kind(self.projector.state_kind(weights)),
        )
    }

    /// Returns the projector's output [B, z].
    pub fn projection(&self, images: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let features = self.features(images, weights, norm); // [B, d]
        self.projector.forward(&features, weights, norm)
    }

    /// Returns the encoder's features [B, d].
    pub fn features(&self, images: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        self.encoder.forward(images, weights, norm)
    }
}

/// Divides each row by its L2 norm, as `torch.nn.functional.normalize` does.
pub fn unit(x: &Tensor) -> Tensor {
    x / x.norm_scalaropt_dim(2.0, [1].as_slice(), true).clamp_min(1e-12)
}

/// Converts classes to int64 `[n]`, as the loss expects them.
pub fn labels(classes: &[u32]) -> Tensor {
    Tensor::from_slice(&classes.iter().map(|class| i64::from(*class)).collect::<Vec<_>>())
}

/// Copies the elements to the host.
pub fn to_vec<T: Element + Copy>(tensor: &Tensor) -> Vec<T> {
    Vec::try_from(tensor.flatten(0, -1)).expect("a vector of numbers converts")
}

#[cfg(test)]
mod tests {
    use m2t_common::network::{Arch, Stem};

    use super::*;

    fn model(arch: Arch) -> Model {
        Model {
            arch,
            channels: 64,
            stem: Stem::Imagenet,
            hidden_dim: 4096,
            low_dim: 256,
            backbone: None,
        }
    }

    fn published(arch: Arch) -> Network {
        Network::of(&model(arch), CpuKernels::Libtorch)
    }

    fn n_elements(network: &Network, n_parameters: usize) -> i64 {
        network.layout.parameters[..n_parameters]
            .iter()
            .map(m2t_weights::layout::Parameter::len)
            .sum()
    }

    #[test]
    fn encoders_have_torchvisions_sizes() {
        for (arch, expected) in [
            (Arch::Resnet18, 11_176_512),
            (Arch::Resnet34, 21_284_672),
            (Arch::Resnet50, 23_508_032),
            (Arch::Resnet101, 42_500_160),
            (Arch::Resnet152, 58_143_808),
            (Arch::MobilenetV3Large, 4_202_032),
            (Arch::MobilenetV3Small, 1_517_856),
        ] {
            let network = published(arch);
            assert_eq!(
                n_elements(&network, network.encoder_extent.n_parameters),
                expected,
                "{arch:?}"
            );
        }
    }

    #[test]
    fn identity_blocks_are_those_without_a_convolution_in_their_shortcut() {
        let names = |arch| -> Vec<String> {
            let network = published(arch);
            let flat = initial::parameters(&network.layout, 0, (tch::Kind::Float, tch::Device::Cpu));
            initial::zero_branches(&model(arch), &network.layout, &flat);
            let weights = network
                .layout
                .parameters
                .iter()
                .filter(|p| p.name.ends_with(".weight"));
            let zeros = weights.filter(|p| view::parameter(&flat, p).abs().max().double_value(&[]) == 0.0);
            zeros.map(|p| p.name.clone()).collect()
        };
        let blocks = ["1.0", "1.1", "2.1", "3.1", "4.1"];
        assert_eq!(
            names(Arch::Resnet18),
            blocks.map(|block| format!("layer{block}.bn2.weight"))
        );
        let of_resnet50 = names(Arch::Resnet50);
        assert_eq!((of_resnet50.len(), &*of_resnet50[0]), (12, "layer1.1.bn3.weight"));
    }

    #[test]
    fn the_published_network_has_the_published_sizes() {
        let network = published(Arch::Resnet50);
        let student = n_elements(&network, network.layout.parameters.len());
        let teacher = n_elements(&network, network.teacher.n_parameters);
        assert_eq!((student, teacher), (35_067_456, 32_957_760));
        assert_eq!(2 * network.teacher.n_channels, 61_312); // mean and variance of each channel
        let names: Vec<&str> = network
            .layout
            .parameters
            .iter()
            .map(|p| p.name.as_str())
            .collect();
        for name in [
            "conv1.weight",
            "bn1.bias",
            "layer1.0.downsample.1.weight",
            "layer4.2.conv3.weight",
            "fc.7.bias",
        ] {
            assert!(names.contains(&name), "{name}");
        }
    }

    #[test]
    fn the_teacher_is_a_prefix_and_every_parameter_is_aligned() {
        let network = published(Arch::Resnet18);
        let last_of_teacher = &network.layout.parameters[network.teacher.n_parameters - 1];
        assert_eq!(last_of_teacher.name, "fc.3.bias");
        assert!(network.layout.parameters.iter().all(|p| p.offset % 16 == 0));
    }
}

//! The networks: encoder, projector and predictor, and how each normalises.
//!
//! A network is plain data: its parameters ([`m2t_common::network::layout`]) and the order in which they are applied. Student and
//! teacher are the same [`Networks`] with different weights and a different [`Normalise`]. The teacher stops
//! before the predictor. Shapes: B images per rank, C channels, d features, h hidden, z projected.

pub mod encoder;
pub mod head;
pub mod initial;
pub mod linear_heads;
pub mod norm;
mod product;

use std::sync::Arc;

use m2t_common::network::Network;
use m2t_common::network::heads::Heads;
use m2t_common::network::layout::Parameter;
use m2t_common::recipe::{CpuKernels, Dtype, Recipe};
use m2t_torch::stream::constant;
use m2t_weights::state_spec::{StateSpec, heads_of};
use tch::kind::Element;
use tch::{Kind, Tensor};

use encoder::{Dropped, GraphEncoder};
use product::operand;

pub use norm::Normalise;
pub use product::linear;

#[derive(Debug)]
pub struct Networks {
    pub heads: Heads,
    encoder: GraphEncoder,
    /// Of the state.
    kind: Kind,
}

impl Networks {
    /// `spec` is that of a recipe that pretrains an encoder.
    pub fn new(recipe: &Recipe, spec: &StateSpec) -> Self {
        let network = spec.network.as_ref().expect("only a linear head has no encoder");
        let encoder = GraphEncoder::new(Arc::clone(network), recipe.training.cpu_kernels);
        Self {
            heads: heads_of(recipe, network),
            kind: kind(recipe),
            encoder: if recipe.has_patch_loss() {
                encoder.with_map()
            } else {
                encoder
            },
        }
    }

    pub fn encoder(&self) -> &Arc<Network> {
        self.encoder.network()
    }

    /// Returns the output of a head in the kind of the state.
    pub fn widened(&self, output: &Tensor) -> Tensor {
        output.to_kind(self.kind)
    }

    /// Returns the projection [B, z], of unit length, in the kind of the state.
    pub fn project(&self, images: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let features = self.features(images, weights, norm); // [B, d]
        self.project_features(&features, weights, norm)
    }

    /// Like [`Self::project`], from the encoder's features [B, d].
    pub fn project_features(
        &self,
        features: &Tensor,
        weights: &[Tensor],
        norm: &mut impl Normalise,
    ) -> Tensor {
        let projection = head::forward(self.heads.projector, features, weights, norm);
        unit(&self.widened(&projection))
    }

    /// Returns the features [B, d], the projection [B, z] and a prediction for each patch [B·s·s, p]. The last two have unit length
    /// and the kind of the state.
    pub fn project_with_patches(
        &self,
        images: &Tensor,
        weights: &[Tensor],
        norm: &mut impl Normalise,
    ) -> [Tensor; 3] {
        let encoded = self.encoder.encode(images, weights, norm);
        let projection = head::forward(self.heads.projector, &encoded.features, weights, norm);
        let patches = head::predict_patches(&self.heads.patches, &encoded.map, weights, norm);
        let [projection, patches] =
            [projection, patches.flatten(0, 2)].map(|rows| unit(&self.widened(&rows)));
        [encoded.features, projection, patches]
    }

    /// Returns the encoder's features [B, d].
    pub fn features(&self, images: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        self.encoder.forward(images, weights, norm)
    }

    /// Like [`Self::features`], without what is `dropped`.
    pub fn features_dropping(
        &self,
        images: &Tensor,
        dropped: &Dropped,
        weights: &[Tensor],
        norm: &mut impl Normalise,
    ) -> Tensor {
        self.encoder
            .encode_dropping(images, dropped, weights, norm)
            .features
    }
}

/// Kind of the state's tensors.
pub fn kind(recipe: &Recipe) -> Kind {
    match recipe.training.dtype {
        Dtype::Float32 | Dtype::Bfloat16 | Dtype::Float16 => Kind::Float,
        Dtype::Float64 => Kind::Double,
    }
}

/// Divides each row by its L2 norm, as `torch.nn.functional.normalize` does.
pub fn unit(x: &Tensor) -> Tensor {
    x / x.norm_scalaropt_dim(2.0, [1].as_slice(), true).clamp_min(1e-12)
}

/// Returns `left`·`right`ᵀ for each pair of matrices: [k, m, t] and [k, n, t] give [k, m, n].
pub fn products_of_rows(kernels: CpuKernels, left: &Tensor, right: &Tensor) -> Tensor {
    if left.device().is_cuda() {
        return left.bmm(&right.transpose(1, 2));
    }

    let pairs = left.split(1, 0).into_iter().zip(right.unbind(0));
    let mut products =
        Vec::from_iter(pairs.map(|(left, right)| product::linear_by(kernels, &left, &right, None)));
    match products.len() {
        1 => products.remove(0),
        _ => Tensor::cat(&products, 0),
    }
}

/// Converts classes to int64 `[n]`, as the loss expects them.
pub fn labels(classes: &[u32]) -> Tensor {
    Tensor::from_slice(&classes.iter().map(|class| i64::from(*class)).collect::<Vec<_>>())
}

/// Copies the elements to the host.
pub fn to_vec<T: Element + Copy>(tensor: &Tensor) -> Vec<T> {
    Vec::try_from(tensor.flatten(0, -1)).expect("a vector of numbers converts")
}

// Resizes and joins the parts of a feature map, [B, H, W, C] each.

/// Returns all channels on the grid of the first part; `None` without a part.
pub fn joined_map(parts: &[Tensor]) -> Option<Tensor> {
    let side = parts.first()?.size()[1];
    Some(Tensor::cat(
        &Vec::from_iter(parts.iter().map(|part| resized_map(part, side))),
        3,
    ))
}

/// Interpolates bilinearly, with antialiasing. Matrix products do that, because their gradients are deterministic on GPUs.
pub fn resized_map(map: &Tensor, side: i64) -> Tensor {
    let (n, from, _, width) = map.size4().expect("a map has four dimensions");
    if from == side {
        return map.shallow_clone();
    }

    let values = operand(map);
    let matrix = constant(&weights(from, side), map.device())
        .view([1, side, from])
        .to_kind(values.kind());
    let rows = matrix
        .expand([n, -1, -1], false)
        .bmm(&values.reshape([n, from, from * width]));
    let cells = matrix
        .expand([n * side, -1, -1], false)
        .bmm(&rows.view([n * side, from, width]));
    cells.view([n, side, side, width]).to_kind(map.kind())
}

/// Returns the matrix [to, from] of a triangular filter.
fn weights(from: i64, to: i64) -> Vec<f64> {
    let ratio = from as f64 / to as f64;
    let mut matrix = Vec::new();
    for cell in 0..to {
        let centre = (cell as f64 + 0.5) * ratio - 0.5;
        let row = (0..from).map(|source| (1.0 - (source as f64 - centre).abs() / ratio.max(1.0)).max(0.0));
        let total: f64 = row.clone().sum();
        matrix.extend(row.map(|weight| weight / total));
    }
    matrix
}

// Views of parameters in a flat vector.

/// Returns the parameter's view of a flat vector.
pub fn view_of_parameter(flat: &Tensor, parameter: &Parameter) -> Tensor {
    view(flat, parameter.offset, &parameter.shape)
}

/// Returns a view of the elements from `offset` on, in this shape. Convolution weights are stored channels
/// last, `[out, k, k, in]`, so that convolutions need no conversion.
pub fn view(flat: &Tensor, offset: i64, shape: &[i64]) -> Tensor {
    let own = flat.narrow(0, offset, shape.iter().product());
    match *shape {
        [to, from, height, width] => own.view([to, height, width, from]).permute([0, 3, 1, 2]),
        _ => own.view(shape),
    }
}

#[cfg(test)]
mod tests {
    use m2t_common::network::{Arch, Model, ProjectorKind, Stem};

    use super::*;

    fn model(arch: Arch) -> Model {
        Model {
            arch,
            channels: 64,
            stem: Stem::Imagenet,
            hidden_dim: 4096,
            low_dim: 256,
            projector_layers: 2,
            projector_kind: ProjectorKind::Byol,
            backbone: None,
        }
    }

    fn published(arch: Arch) -> Heads {
        let model = model(arch);
        Heads::new(&model, Network::built_in(&model).unwrap().layout.clone())
    }

    fn n_elements(network: &Heads, n_parameters: usize) -> i64 {
        network.layout.parameters[..n_parameters]
            .iter()
            .map(m2t_common::network::layout::Parameter::len)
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
                n_elements(&network, network.encoder.n_parameters),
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
            let zeros = weights.filter(|p| view_of_parameter(&flat, p).abs().max().double_value(&[]) == 0.0);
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

    /// A factor on a branch equals that factor on the branch's last linear layer.
    #[test]
    fn stochastic_depth_scales_each_residual_branch_of_each_image() {
        for (arch, last_layers, n_branches) in [
            (Arch::VitTiny, &["output.dense.", "fc2."][..], 24),
            (Arch::ConvnextAtto, &["fc2.", "pwconv2."], 12),
        ] {
            let network = Network::built_in(&model(arch)).unwrap();
            let layout = &network.layout;
            let flat = initial::parameters(layout, 0, tch::kind::DOUBLE_CPU);
            let weights = Vec::from_iter(layout.parameters.iter().map(|own| view_of_parameter(&flat, own)));
            let graph = network.graph(32);
            assert_eq!(graph.residual_branches().len(), n_branches, "{arch}");

            // Branches are kept by both images, by either, and by none.
            let factors = Tensor::rand([2, n_branches as i64], tch::kind::DOUBLE_CPU) * 2.0;
            let _ = factors.get(0).slice(0, 1, None, 2).zero_();
            let _ = factors.get(1).slice(0, 2, None, 3).zero_();
            let dropped = Dropped {
                factors: Some(factors.copy()),
                kept_patches: None,
            };
            let mut scaled = Vec::from_iter(weights.iter().map(Tensor::copy));
            let names = graph.nodes.iter().filter_map(|node| node.tensor_name());
            let names = names.filter(|name| last_layers.iter().any(|layer| name.contains(layer)));
            for (number, name) in names.enumerate() {
                let place = layout.parameters.iter().position(|own| own.name.ends_with(name));
                scaled[place.unwrap()] *= factors.double_value(&[1, number as i64 / 2]);
            }

            let images = Tensor::randn([2, 3, 32, 32], tch::kind::DOUBLE_CPU);
            let statistics = norm::Statistics::new(layout, layout.prefix(), tch::kind::DOUBLE_CPU);
            let mut norm = norm::FrozenNorm {
                statistics: &statistics,
            };
            for kernels in [CpuKernels::Libtorch, CpuKernels::M2t2] {
                let encoder = GraphEncoder::new(Arc::clone(&network), kernels);
                let found = encoder
                    .encode_dropping(&images, &dropped, &weights, &mut norm)
                    .features;
                let expected = encoder.forward(&images, &scaled, &mut norm);
                let is_equal =
                    [0, 1].map(|image| found.get(image).allclose(&expected.get(image), 0.0, 1e-10, false));
                assert_eq!(is_equal, [false, true], "{arch} {kernels:?}");
            }
        }
    }

    #[test]
    fn kept_patches_keep_their_positions_and_dropped_ones_have_no_effect() {
        let learnt = Network::built_in(&model(Arch::VitTiny)).unwrap();
        let mut settings = serde_json::json!(learnt.named());
        settings["vit"]["config"]["model_type"] = "dinov3_vit".into();
        settings["vit"]["n_registers"] = 2.into();
        let rotary = Network::from_named(&serde_json::from_value(settings).unwrap()).unwrap();

        for (network, kernels) in [(learnt, CpuKernels::Libtorch), (rotary, CpuKernels::M2t2)] {
            let layout = &network.layout;
            let flat = initial::parameters(layout, 0, tch::kind::DOUBLE_CPU);
            let weights = Vec::from_iter(layout.parameters.iter().map(|own| view_of_parameter(&flat, own)));
            let statistics = norm::Statistics::new(layout, layout.prefix(), tch::kind::DOUBLE_CPU);
            let encoder = GraphEncoder::new(Arc::clone(&network), kernels);

            let factors = Tensor::ones([2, 24], tch::kind::DOUBLE_CPU);
            let _ = factors.get(0).slice(0, 2, None, 4).zero_();
            let features = |images: &Tensor, kept: Option<&[i64]>| {
                let dropped = Dropped {
                    kept_patches: kept.map(|kept| Tensor::from_slice(kept).view([2, -1])),
                    factors: Some(factors.copy()),
                };
                let mut norm = norm::FrozenNorm {
                    statistics: &statistics,
                };
                encoder
                    .encode_dropping(images, &dropped, &weights, &mut norm)
                    .features
            };

            let images = Tensor::randn([2, 3, 35, 35], tch::kind::DOUBLE_CPU);
            let shuffled = features(&images, Some(&[2, 0, 3, 1, 1, 3, 0, 2]));
            assert!(shuffled.allclose(&features(&images, None), 0.0, 1e-10, false));

            // Only the second image keeps patch 1.
            let changed = images.copy();
            let _ = changed.narrow(2, 0, 16).narrow(3, 16, 16).zero_();
            let [before, after] = [&images, &changed].map(|images| features(images, Some(&[2, 0, 1, 3])));
            assert_eq!(
                [0, 1].map(|image| before.get(image).equal(&after.get(image))),
                [true, false]
            );
        }
    }

    #[test]
    fn dropped_patches_cost_no_arithmetic() {
        use m2t_common::network::graph::cost::multiply_adds;

        let network = Network::built_in(&model(Arch::VitTiny)).unwrap();
        assert_eq!(
            multiply_adds(&network.graph_of_patches(64, 4)),
            multiply_adds(&network.graph(32))
        );
    }

    #[test]
    fn the_teacher_is_a_prefix_and_every_parameter_is_aligned() {
        let network = published(Arch::Resnet18);
        let last_of_teacher = &network.layout.parameters[network.teacher.n_parameters - 1];
        assert_eq!(last_of_teacher.name, "fc.3.bias");
        assert!(network.layout.parameters.iter().all(|p| p.offset % 16 == 0));
    }
}

#[cfg(test)]
mod feature_map_tests {
    use super::*;

    #[test]
    fn resizing_equals_the_interpolation_of_libtorch() {
        for [from, to] in [[7, 14], [3, 5], [1, 2], [37, 16]] {
            let map = Tensor::randn([2, 3, from, from], tch::kind::DOUBLE_CPU);
            let expected = map.internal_upsample_bilinear2d_aa([to; 2], false, None, None);
            let found = resized_map(&map.permute([0, 2, 3, 1]), to).permute([0, 3, 1, 2]);
            assert!(found.allclose(&expected, 0.0, 1e-12, false), "{from} to {to}");
        }
    }
}

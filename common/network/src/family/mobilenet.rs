//! MobileNetV3 ("Searching for MobileNetV3", arXiv 1905.02244, tables 1 and 2). Its features are those before the
//! classifier's last layer. `channels` / 64 scales all widths, as torchvision's `width_mult` does.

use super::layers::Activation::{HardSigmoid, HardSwish, Relu};
use super::layers::{Activation, ConvShape, Convolution, FamilyTraits, Layer, LayerName, PUBLISHED_CHANNELS};

pub(crate) const TRAITS: FamilyTraits = FamilyTraits {
    tag: "mobilenet",
    // Depthwise convolutions, norms and activations are bound by memory.
    slowness: 3.0,
    // The width of the features then tells the number of channels.
    channel_step: 8,
    // The tensors would not show the other stride.
    has_small_stem: false,
    distilled_pixels: 160,
    timm_classifier: "classifier",
    torchvision_classifier: "classifier.3",
    torchvision_epsilon: 1e-3,
};

pub(crate) struct MobilenetShape {
    /// As timm groups the blocks.
    stages: &'static [&'static [Block]],
    n_features: i64,
}

/// An inverted residual block: one row of the paper's tables.
#[derive(Clone, Copy)]
struct Block {
    kernel: i64,
    /// Channels of the depthwise convolution.
    inner: i64,
    /// Channels of the output.
    to: i64,
    /// Whether it has squeeze and excitation.
    has_gate: bool,
    activation: Activation,
    stride: i64,
}

#[rustfmt::skip]
pub(crate) const LARGE: MobilenetShape = MobilenetShape {
    stages: &[
        &[Block { kernel: 3, inner:  16, to:  16, has_gate: false, activation: Relu,      stride: 1 }],
        &[Block { kernel: 3, inner:  64, to:  24, has_gate: false, activation: Relu,      stride: 2 },
          Block { kernel: 3, inner:  72, to:  24, has_gate: false, activation: Relu,      stride: 1 }],
        &[Block { kernel: 5, inner:  72, to:  40, has_gate: true,  activation: Relu,      stride: 2 },
          Block { kernel: 5, inner: 120, to:  40, has_gate: true,  activation: Relu,      stride: 1 },
          Block { kernel: 5, inner: 120, to:  40, has_gate: true,  activation: Relu,      stride: 1 }],
        &[Block { kernel: 3, inner: 240, to:  80, has_gate: false, activation: HardSwish, stride: 2 },
          Block { kernel: 3, inner: 200, to:  80, has_gate: false, activation: HardSwish, stride: 1 },
          Block { kernel: 3, inner: 184, to:  80, has_gate: false, activation: HardSwish, stride: 1 },
          Block { kernel: 3, inner: 184, to:  80, has_gate: false, activation: HardSwish, stride: 1 }],
        &[Block { kernel: 3, inner: 480, to: 112, has_gate: true,  activation: HardSwish, stride: 1 },
          Block { kernel: 3, inner: 672, to: 112, has_gate: true,  activation: HardSwish, stride: 1 }],
        &[Block { kernel: 5, inner: 672, to: 160, has_gate: true,  activation: HardSwish, stride: 2 },
          Block { kernel: 5, inner: 960, to: 160, has_gate: true,  activation: HardSwish, stride: 1 },
          Block { kernel: 5, inner: 960, to: 160, has_gate: true,  activation: HardSwish, stride: 1 }],
    ],
    n_features: 1280,
};

#[rustfmt::skip]
pub(crate) const SMALL: MobilenetShape = MobilenetShape {
    stages: &[
        &[Block { kernel: 3, inner:  16, to:  16, has_gate: true,  activation: Relu,      stride: 2 }],
        &[Block { kernel: 3, inner:  72, to:  24, has_gate: false, activation: Relu,      stride: 2 },
          Block { kernel: 3, inner:  88, to:  24, has_gate: false, activation: Relu,      stride: 1 }],
        &[Block { kernel: 5, inner:  96, to:  40, has_gate: true,  activation: HardSwish, stride: 2 },
          Block { kernel: 5, inner: 240, to:  40, has_gate: true,  activation: HardSwish, stride: 1 },
          Block { kernel: 5, inner: 240, to:  40, has_gate: true,  activation: HardSwish, stride: 1 }],
        &[Block { kernel: 5, inner: 120, to:  48, has_gate: true,  activation: HardSwish, stride: 1 },
          Block { kernel: 5, inner: 144, to:  48, has_gate: true,  activation: HardSwish, stride: 1 }],
        &[Block { kernel: 5, inner: 288, to:  96, has_gate: true,  activation: HardSwish, stride: 2 },
          Block { kernel: 5, inner: 576, to:  96, has_gate: true,  activation: HardSwish, stride: 1 },
          Block { kernel: 5, inner: 576, to:  96, has_gate: true,  activation: HardSwish, stride: 1 }],
    ],
    n_features: 1024,
};

impl MobilenetShape {
    pub(crate) fn layers(&self, channels: u32) -> Vec<Layer> {
        let scaled =
            |width: i64| in_eights((width * i64::from(channels)) as f64 / f64::from(PUBLISHED_CHANNELS));

        let mut from = scaled(16);
        let first = ConvShape::new(3, from, 3, 2);
        let mut layers = vec![normalised(
            ["conv_stem", "bn1"].map(str::to_owned),
            "features.0",
            first,
            HardSwish,
        )];

        // torchvision numbers all blocks in one sequence.
        let mut place = 1;
        for (stage, blocks) in self.stages.iter().enumerate() {
            for (i, block) in blocks.iter().enumerate() {
                let block = Block {
                    inner: scaled(block.inner),
                    to: scaled(block.to),
                    ..*block
                };
                layers.extend(block.layers(
                    from,
                    &format!("blocks.{stage}.{i}"),
                    &format!("features.{place}"),
                ));
                from = block.to;
                place += 1;
            }
        }

        let last = ["conv", "bn1"].map(|name| format!("blocks.{}.0.{name}", self.stages.len()));
        let widened = ConvShape::new(from, 6 * from, 1, 1);
        let head = LayerName {
            is_linear_there: true,
            ..LayerName::new("conv_head".to_owned(), "classifier.0".to_owned())
        };
        layers.extend([
            normalised(last, &format!("features.{place}"), widened, HardSwish),
            Layer::AveragePool {
                name: "global_pool".to_owned(),
            },
            biased(head, [widened.to, scaled(self.n_features)], HardSwish),
        ]);
        layers
    }
}

impl Block {
    /// `name` is the block's in timm, and `there` in torchvision.
    fn layers(self, from: i64, name: &str, there: &str) -> Vec<Layer> {
        let Self {
            inner,
            to,
            activation,
            ..
        } = self;
        let widens = inner != from;
        let names =
            |convolution: &str, norm: usize| [format!("{name}.{convolution}"), format!("{name}.bn{norm}")];
        let next = |branch: &[Layer]| format!("{there}.block.{}", branch.len());

        let mut branch = Vec::new();
        if widens {
            let shape = ConvShape::new(from, inner, 1, 1);
            branch.push(normalised(names("conv_pw", 1), &next(&branch), shape, activation));
        }

        let n_norms = branch.len() + 2;
        let depthwise = ConvShape {
            groups: inner,
            ..ConvShape::new(inner, inner, self.kernel, self.stride)
        };
        branch.push(normalised(
            names("conv_dw", n_norms - 1),
            &next(&branch),
            depthwise,
            activation,
        ));

        if self.has_gate {
            branch.push(gate(format!("{name}.se"), &next(&branch), inner));
        }

        let last = names(if widens { "conv_pwl" } else { "conv_pw" }, n_norms);
        branch.push(normalised(
            last,
            &next(&branch),
            ConvShape::new(inner, to, 1, 1),
            Activation::None,
        ));

        if self.stride != 1 || from != to {
            return branch;
        }
        vec![Layer::Residual {
            name: name.to_owned(),
            branch,
            shortcut: None,
            activation: Activation::None,
        }]
    }
}

fn gate(name: String, there: &str, channels: i64) -> Layer {
    let squeezed = in_eights((channels / 4) as f64);
    let names =
        |own: &str, number: u8| LayerName::new(format!("{name}.{own}"), format!("{there}.fc{number}"));
    let layers = vec![
        Layer::AveragePool {
            name: format!("{name}.pool"),
        },
        biased(names("conv_reduce", 1), [channels, squeezed], Relu),
        biased(names("conv_expand", 2), [squeezed, channels], HardSigmoid),
    ];
    Layer::Gate { name, layers }
}

/// torchvision has convolution and norm in a sequence that is called `there`.
fn normalised([name, norm]: [String; 2], there: &str, shape: ConvShape, activation: Activation) -> Layer {
    Layer::Convolution(Convolution {
        name: LayerName::new(name, format!("{there}.0")),
        shape,
        norm: Some(LayerName::new(norm, format!("{there}.1"))),
        activation,
    })
}

fn biased(name: LayerName, [from, to]: [i64; 2], activation: Activation) -> Layer {
    Layer::Convolution(Convolution {
        name,
        shape: ConvShape::new(from, to, 1, 1),
        norm: None,
        activation,
    })
}

/// Returns the nearest positive multiple of 8, or the next one if that would lose more than a tenth.
fn in_eights(width: f64) -> i64 {
    let nearest = ((width / 8.0).round() as i64).max(1) * 8;
    nearest + if (nearest as f64) < 0.9 * width { 8 } else { 0 }
}

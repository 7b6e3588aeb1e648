//! The encoder: the layers that [`m2t_common::network`] describes, with their places among the parameters.

use m2t_common::network::{Activation, ConvShape, Convolution, Layer};
use m2t_common::recipe::CpuKernels;
use m2t_torch::norm::{Epilogue, fork};
use m2t_weights::layout::{ParameterId, ParameterLayout, ParameterRole};
use tch::Tensor;

use super::norm::{Norm, Normalise};
use super::product::{conv2d, linear, own_conv2d};

/// Maps images [B, 3, H, W] to features [B, d].
#[derive(Debug)]
pub struct Encoder(Vec<Part>);

/// See [`Layer`].
#[derive(Debug)]
enum Part {
    Convolution(Conv),
    MaxPool,
    /// Leaves [B, C].
    AveragePool(CpuKernels),
    Residual(Box<Residual>),
    Gate(Encoder),
}

#[derive(Debug)]
struct Conv {
    weight: ParameterId,
    shape: ConvShape,
    offset: Offset,
    activation: Activation,
    kernels: CpuKernels,
}

#[derive(Debug)]
enum Offset {
    Norm(Norm),
    /// Only after the pooling.
    Bias(ParameterId),
}

#[derive(Debug)]
struct Residual {
    /// The branch without its last convolution.
    first: Encoder,
    last: Conv,
    shortcut: Option<Conv>,
    activation: Activation,
}

impl Encoder {
    pub fn new(layers: &[Layer], kernels: CpuKernels, layout: &mut ParameterLayout) -> Self {
        let parts = layers.iter().map(|layer| Part::new(layer, kernels, layout));
        Self(parts.collect())
    }

    pub fn forward(&self, input: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let mut x = input.shallow_clone();
        for part in &self.0 {
            x = match part {
                Part::Convolution(conv) => conv.forward(&x, weights, norm),
                Part::MaxPool => x.max_pool2d([3, 3], [2, 2], [1, 1], [1, 1], false),
                // The gradient of a sum is a view, where that of a mean fills as much memory as x.
                Part::AveragePool(kernels) if kernels_on(x.device(), *kernels) == CpuKernels::M2t => {
                    x.sum_dim_intlist([2, 3].as_slice(), false, None) / (x.size()[2] * x.size()[3])
                }
                Part::AveragePool(_) => x.mean_dim([2, 3].as_slice(), false, None),
                Part::Residual(block) => block.forward(&x, weights, norm),
                Part::Gate(gate) => &x * gate.forward(&x, weights, norm).unsqueeze(2).unsqueeze(3),
            };
        }
        x
    }

    /// Returns the last BatchNorm weight of each block whose shortcut is its input. Zeros there make it the identity.
    pub fn branch_scales(&self) -> Vec<ParameterId> {
        let mut scales = Vec::new();
        for part in &self.0 {
            if let Part::Residual(block) = part
                && block.shortcut.is_none()
                && let Offset::Norm(norm) = block.last.offset
            {
                scales.push(norm.weight);
            }
        }
        scales
    }
}

impl Part {
    fn new(layer: &Layer, kernels: CpuKernels, layout: &mut ParameterLayout) -> Self {
        match layer {
            Layer::Convolution(convolution) => Self::Convolution(Conv::new(convolution, kernels, layout)),
            Layer::MaxPool => Self::MaxPool,
            Layer::AveragePool { .. } => Self::AveragePool(kernels),
            Layer::Gate { layers, .. } => Self::Gate(Encoder::new(layers, kernels, layout)),
            Layer::Residual {
                branch,
                shortcut,
                activation,
                ..
            } => {
                let [first @ .., Layer::Convolution(last)] = &branch[..] else {
                    unreachable!("a branch ends with a convolution");
                };

                // The order of these fields is that of their parameters in the layout.
                Self::Residual(Box::new(Residual {
                    first: Encoder::new(first, kernels, layout),
                    last: Conv::new(last, kernels, layout),
                    shortcut: shortcut
                        .as_ref()
                        .map(|shortcut| Conv::new(shortcut, kernels, layout)),
                    activation: *activation,
                }))
            }
        }
    }
}

impl Conv {
    fn new(convolution: &Convolution, kernels: CpuKernels, layout: &mut ParameterLayout) -> Self {
        let name = &convolution.name.own;
        let shape = convolution.shape;
        let weight = layout.parameter(
            format!("{name}.weight"),
            &shape.sides(),
            ParameterRole::Convolution,
        );
        let offset = match &convolution.norm {
            Some(norm) => Offset::Norm(Norm::new(layout, &norm.own, shape.to)),
            None => Offset::Bias(layout.parameter(
                format!("{name}.bias"),
                &[shape.to],
                ParameterRole::ConvolutionBias,
            )),
        };

        Self {
            weight,
            shape,
            offset,
            activation: convolution.activation,
            kernels,
        }
    }

    fn uses_own_kernels(&self, x: &Tensor) -> bool {
        kernels_on(x.device(), self.kernels) == CpuKernels::M2t
    }

    fn forward(&self, x: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        match (&self.offset, self.activation) {
            (Offset::Norm(_), Activation::Relu) => self.with_epilogue(x, weights, norm, Epilogue::Relu),
            (Offset::Norm(_), Activation::HardSwish) if self.uses_own_kernels(x) => {
                self.with_epilogue(x, weights, norm, Epilogue::HardSwish)
            }
            (_, other) => activate(self.with_epilogue(x, weights, norm, Epilogue::Nothing), other),
        }
    }

    /// Only a norm has an epilogue.
    fn with_epilogue(
        &self,
        x: &Tensor,
        weights: &[Tensor],
        norm: &mut impl Normalise,
        epilogue: Epilogue<'_>,
    ) -> Tensor {
        let weight = &weights[self.weight.0];
        let ConvShape { stride, kernel, .. } = self.shape;

        match self.offset {
            Offset::Norm(own) => {
                let y = if self.uses_own_kernels(x) {
                    own_conv2d(x, weight, stride)
                } else {
                    None
                };
                let y = y.unwrap_or_else(|| conv2d(x, weight, stride, kernel / 2));
                own.forward(y, weights, norm, epilogue)
            }
            Offset::Bias(bias) => linear(x, &weight.flatten(1, -1), &weights[bias.0]),
        }
    }
}

impl Residual {
    fn forward(&self, x: &Tensor, weights: &[Tensor], norm: &mut impl Normalise) -> Tensor {
        let y = self.first.forward(x, weights, norm);
        let x = fork(x).expect("any tensor can have a second use");
        let shortcut = match &self.shortcut {
            Some(shortcut) => shortcut.forward(&x, weights, norm),
            None => x,
        };

        match self.activation {
            Activation::Relu => self
                .last
                .with_epilogue(&y, weights, norm, Epilogue::AddRelu(&shortcut)),
            Activation::None if self.last.uses_own_kernels(&y) => {
                self.last
                    .with_epilogue(&y, weights, norm, Epilogue::Add(&shortcut))
            }
            other => activate(self.last.forward(&y, weights, norm) + shortcut, other),
        }
    }
}

fn activate(mut x: Tensor, activation: Activation) -> Tensor {
    match activation {
        Activation::None => x,
        Activation::Relu => x.relu(),
        Activation::HardSwish if x.requires_grad() => x.hardswish(),
        Activation::HardSwish => x.hardswish_(),
        Activation::HardSigmoid => x.hardsigmoid(),
    }
}

/// Returns the kernels that compute on a device, if the recipe asks for `of_cpus`.
pub fn kernels_on(device: tch::Device, of_cpus: CpuKernels) -> CpuKernels {
    if device.is_cuda() {
        CpuKernels::Libtorch
    } else {
        of_cpus
    }
}

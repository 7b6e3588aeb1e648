//! Computes the operators of a graph.
//!
//! With 16-bit images the types follow PyTorch's autocast: products take 16 bits, operators that need range or precision take
//! float32, and the others take the widest of their inputs. Every backward pass is deterministic where the run asks for that.

use m2t_common::network::graph::resizing::Resizing;
use m2t_common::network::graph::{Binary, Conv2d, Op, Pool, Unary, signed};
use m2t_common::recipe::CpuKernels;
use m2t_torch::norm::fork;
use m2t_torch::tokens::{self, Prologue};
use tch::{Kind, Tensor};

use crate::model::product::{
    conv2d, convolved, embed_patches, has_token_kernels, linear_after, linear_by, operand, own_conv2d,
};

/// CUDA's fused attention has a block for each sequence, along a side of its grid that ends here. A Swin has a sequence per window.
const MOST_SEQUENCES: i64 = 65_535;

/// How one forward pass computes.
#[derive(Clone, Copy)]
pub(super) struct Arithmetic {
    pub(super) n_images: i64,
    /// The type of products.
    narrow: Kind,
    /// float32, or float64.
    pub(super) wide: Kind,
    kernels: CpuKernels,
}

impl Arithmetic {
    pub(super) fn new(images: &Tensor, kernels: CpuKernels) -> Self {
        let narrow = images.kind();
        let wide = if narrow == Kind::Double {
            narrow
        } else {
            Kind::Float
        };
        Self {
            n_images: images.size()[0],
            narrow,
            wide,
            kernels,
        }
    }

    /// The last of `inputs` is the node's constant, if it has one: a stored tensor, indices, a matrix or the result.
    pub(super) fn compute(self, op: &Op, inputs: &[Tensor]) -> Tensor {
        let x = &inputs[0];
        let wide = |place: usize| inputs[place].to_kind(self.wide);
        let narrow = || self.narrowed(inputs);

        match *op {
            Op::Images | Op::BatchNorm { .. } => unreachable!("the plan has other actions for these"),
            Op::Tensor { per_image: None, .. } => x.shallow_clone(),
            Op::Tensor {
                per_image: Some(dim), ..
            } => Tensor::cat(&vec![x; self.n_images as usize], dim.into()),

            Op::Fork => fork(x).expect("any tensor can have a second use"),

            Op::Unary(_) if let [_, result] = inputs => result.shallow_clone(),
            Op::Unary(function) => self.unary(function, x),
            Op::Binary(function) => self.binary(function, x, &inputs[1]),
            Op::Elu => x.elu(),
            Op::LeakyRelu { slope } => x.prelu(&Tensor::full([1], slope, (x.kind(), x.device()))),
            Op::Clamp { min, max } => {
                wide(0).clamp(min.unwrap_or(f64::NEG_INFINITY), max.unwrap_or(f64::INFINITY))
            }
            Op::Hardtanh { min: 0.0, max: 6.0 } => x.relu6(),
            // Unlike a clamp, it has no gradient at its bounds.
            Op::Hardtanh { min, max } => x.masked_fill(&x.le(min), min).masked_fill(&x.ge(max), max),
            Op::Power { exponent } => wide(0).pow_tensor_scalar(exponent),
            Op::Where => wide(1).where_self(&x.ne(0), &wide(2)),

            Op::Reshape { ref shape } => x.reshape(self.sides(shape)),
            Op::Expand { ref shape } => x.expand(self.sides(shape), false),
            Op::Permute { ref order } => x.permute(signed(order)),
            Op::Slice {
                dim,
                start,
                end,
                step,
            } => x.slice(dim.into(), i64::from(start), i64::from(end), step.into()),
            Op::Take { dim, .. } => take(x, dim.into(), &inputs[1]),
            // No patch is taken twice, so the gradient is deterministic.
            Op::KeptPatches { .. } => {
                let places = inputs[1].unsqueeze(2).expand([-1, -1, x.size()[2]], false);
                x.expand([self.n_images, -1, -1], false).gather(1, &places, false)
            }
            Op::Resize { sides, method } => resize(&wide(0), sides, method, &inputs[1]),
            Op::Cat { dim } => Tensor::cat(inputs, dim.into()),
            Op::Pad { ref widths } => {
                x.constant_pad_nd(Vec::from_iter(widths.iter().rev().flat_map(|pair| signed(pair))))
            }

            Op::Sum { ref dims } => x.sum_dim_intlist(signed(dims), true, self.wide),
            Op::Mean { ref dims } if x.kind() == Kind::Half => x.mean_dim(signed(dims), true, None),
            Op::Mean { ref dims } => self.mean(x, &signed(dims)),
            Op::GlobalPool => self.mean(x, &[2, 3]),
            Op::Max { ref dims } => x.amax(signed(dims), true),
            Op::Norm { ref dims } => wide(0).norm_scalaropt_dim(2, signed(dims), true),
            Op::Softmax { dim } => x.softmax(dim.into(), self.wide),

            Op::Conv2d(settings) => self.convolve(&narrow(), settings),
            Op::Linear => {
                let inputs = narrow();
                linear_by(self.kernels, &inputs[0], &inputs[1], inputs.get(2))
            }
            // A module that has widened both factors wants to avoid an overflow.
            Op::Matmul if inputs.iter().all(|input| input.kind() == self.wide) => x.matmul(&inputs[1]),
            Op::Matmul => self.narrow_matmul(inputs),
            Op::Attention { scale } => self.attend(&narrow(), scale),
            Op::MaxPool(pool) => {
                let [kernel, stride, padding] = window(pool);
                x.max_pool2d(kernel, stride, padding, [1, 1], pool.ceil_mode)
            }
            Op::AvgPool(pool) => {
                let [kernel, stride, padding] = window(pool);
                x.avg_pool2d(
                    kernel,
                    stride,
                    padding,
                    pool.ceil_mode,
                    pool.count_include_pad,
                    None,
                )
            }

            Op::LayerNorm { epsilon } => {
                wide(0).layer_norm(inputs[1].size(), Some(wide(1)), Some(wide(2)), epsilon, true)
            }
            Op::GroupNorm { groups, epsilon } => {
                wide(0)
                    .contiguous()
                    .group_norm(groups.into(), Some(wide(1)), Some(wide(2)), epsilon, true)
            }
        }
    }

    pub(super) fn narrow_matmul(self, inputs: &[Tensor]) -> Tensor {
        let inputs = self.narrowed(inputs);
        operand(&inputs[0])
            .matmul(&operand(&inputs[1]))
            .to_kind(self.narrow)
    }

    pub(super) fn gelu_linear(self, inputs: &[Tensor]) -> Tensor {
        let inputs = self.narrowed(inputs);
        let x = &inputs[0];
        if has_token_kernels(self.kernels, x) || (x.device().is_cuda() && x.dim() >= 3) {
            return linear_after(Prologue::Gelu, x, &inputs[1], inputs.get(2));
        }
        linear_by(self.kernels, &x.gelu("none"), &inputs[1], inputs.get(2))
    }

    /// Returns the outputs of linear layers of one width. After their input, `inputs` has `n_operands` for each: a weight, and any bias.
    pub(super) fn linears(self, inputs: &[Tensor], n_operands: impl Iterator<Item = usize>) -> Vec<Tensor> {
        let inputs = self.narrowed(inputs);
        let width = inputs[1].size()[0];
        let no_bias = || Tensor::zeros([width], (self.narrow, inputs[0].device()));

        let mut weights = Vec::new();
        let mut biases = Vec::new();
        let mut rest = &inputs[1..];
        for n in n_operands {
            weights.push(&rest[0]);
            biases.push(rest[..n].get(1).map_or_else(no_bias, Tensor::shallow_clone));
            rest = &rest[n..];
        }

        let joined = linear_by(
            self.kernels,
            &inputs[0],
            &Tensor::cat(&weights, 0),
            Some(&Tensor::cat(&biases, 0)),
        );
        joined.split(width, -1)
    }

    /// CUDA's kernel computes in float32 whatever its input, so 16 bits need no cast. Only weight and bias are rounded then.
    pub(super) fn narrow_layer_norm(self, inputs: &[Tensor], epsilon: f64) -> Tensor {
        let x = &inputs[0];
        let wide = if x.device().is_cuda() { x.kind() } else { self.wide };
        Self { wide, ..self }
            .compute(&Op::LayerNorm { epsilon }, inputs)
            .to_kind(self.narrow)
    }

    fn narrowed(self, inputs: &[Tensor]) -> Vec<Tensor> {
        inputs.iter().map(|input| input.to_kind(self.narrow)).collect()
    }

    /// Gives libtorch one image at a time for those operators of a ViT whose rounding depends on the batch.
    pub(super) fn compute_by_image(self, op: &Op, inputs: &[Tensor]) -> Tensor {
        let (batches, weights) = match op {
            Op::Attention { .. } if has_token_kernels(self.kernels, &inputs[0]) => {
                return self.compute(op, inputs);
            }
            Op::Conv2d(_) | Op::Unary(Unary::Gelu | Unary::Silu) => inputs.split_at(1),
            Op::Attention { .. } => inputs.split_at(3),
            _ => return self.compute(op, inputs),
        };

        let mut results = Vec::new();
        for image in 0..self.n_images {
            // Some kernels round by where in a cache line their input begins.
            let mut own = Vec::from_iter(batches.iter().map(|x| aligned(x.narrow(0, image, 1), 64)));
            own.extend(weights.iter().map(Tensor::shallow_clone));
            results.push(self.compute(op, &own));
        }
        Tensor::cat(&results, 0)
    }

    fn unary(self, function: Unary, x: &Tensor) -> Tensor {
        let wide = || x.to_kind(self.wide);
        match function {
            Unary::Relu => x.relu(),
            Unary::Silu => x.silu(),
            Unary::Gelu => x.gelu("none"),
            Unary::GeluTanh => x.gelu("tanh"),
            Unary::Hardswish => x.hardswish(),
            Unary::Hardsigmoid => x.hardsigmoid(),
            Unary::Mish => x.mish(),
            Unary::Sigmoid => x.sigmoid(),
            Unary::Tanh => x.tanh(),
            Unary::Sqrt => x.sqrt(),
            Unary::Abs => x.abs(),
            Unary::Neg => x.neg(),
            Unary::Sin => x.sin(),
            Unary::Cos => x.cos(),
            Unary::Erf => x.erf(),
            Unary::Detach => x.detach(),
            Unary::Softplus => wide().softplus(),
            Unary::Exp => wide().exp(),
            Unary::Log => wide().log(),
            Unary::Rsqrt => wide().rsqrt(),
            Unary::Reciprocal => wide().reciprocal(),
            Unary::Float32 => wide(),
        }
    }

    fn binary(self, function: Binary, x: &Tensor, y: &Tensor) -> Tensor {
        match function {
            Binary::Add => x + y,
            Binary::Sub => x - y,
            Binary::Mul => x * y,
            Binary::Div => x / y,
            Binary::Pow => x.to_kind(self.wide).pow(&y.to_kind(self.wide)),
            Binary::Maximum => x.maximum(y),
            Binary::Minimum => x.minimum(y),
            Binary::Greater => x.gt_tensor(y).to_kind(self.narrow),
        }
    }

    fn mean(self, x: &Tensor, dims: &[i64]) -> Tensor {
        if self.kernels == CpuKernels::Libtorch {
            return x.mean_dim(dims, true, None);
        }

        // The gradient of a sum is a view, where that of a mean fills as much memory as x.
        let sum = x.sum_dim_intlist(dims, true, None);
        &sum / (x.numel() / sum.numel()) as i64
    }

    fn convolve(self, inputs: &[Tensor], settings: Conv2d) -> Tensor {
        let x = &inputs[0];
        let weight = &inputs[1];
        let bias = inputs.get(2);
        let [stride, padding, dilation] =
            [settings.stride, settings.padding, settings.dilation].map(|pair| pair.map(i64::from));
        let (_, from, height, width) = weight.size4().expect("the shapes are checked");

        let is_pointwise = [height, width] == [1, 1] && padding == [0, 0];
        if is_pointwise && settings.groups == 1 && bias.is_some() && x.size()[2..] == [1, 1] {
            return linear_by(self.kernels, &x.flatten(1, -1), &weight.flatten(1, -1), bias)
                .unsqueeze(2)
                .unsqueeze(3);
        }

        let has_patches =
            stride == [height, width] && padding == [0, 0] && dilation == [1, 1] && !is_pointwise;
        if has_patches && settings.groups == 1 && has_token_kernels(self.kernels, x) {
            return embed_patches(x, weight, bias);
        }

        let is_square = height == width && stride[0] == stride[1] && dilation == [1, 1];
        let is_centred = height % 2 == 1 && padding == [height / 2; 2];
        let is_dense_or_depthwise = settings.groups == 1 || (from == 1 && !is_pointwise);
        let is_biased_on_gpu = bias.is_some() && x.device().is_cuda();
        if is_square && is_centred && is_dense_or_depthwise && !is_biased_on_gpu {
            let own = match self.kernels {
                CpuKernels::M2t2 => own_conv2d(x, weight, stride[0]),
                CpuKernels::Libtorch => None,
            };
            let mut y = own.unwrap_or_else(|| conv2d(x, weight, stride[0], padding[0]));
            if let Some(bias) = bias {
                y += bias.view([-1, 1, 1]);
            }
            return y;
        }

        // This avoids the fault of oneDNN that `conv2d` describes.
        if is_pointwise && stride != [1, 1] {
            let mut inputs = Vec::from_iter(inputs.iter().map(Tensor::shallow_clone));
            inputs[0] = x.slice(2, None, None, stride[0]).slice(3, None, None, stride[1]);
            return self.convolve(
                &inputs,
                Conv2d {
                    stride: [1, 1],
                    ..settings
                },
            );
        }

        let input = convolved(x, weight, stride[1], padding[1]);
        let y = input.conv2d(
            &weight.to_kind(input.kind()),
            bias.map(|bias| bias.to_kind(input.kind())),
            stride,
            padding,
            dilation,
            settings.groups.into(),
        );
        y.to_kind(self.narrow)
    }

    fn attend(self, inputs: &[Tensor], scale: f64) -> Tensor {
        let is_gpu = inputs[0].device().is_cuda();
        let n_sequences = inputs[0].size()[0];
        if is_gpu && inputs[0].dim() == 4 && n_sequences > MOST_SEQUENCES {
            let attend_part = |first: i64| {
                let part = |x: &Tensor| match x.size()[..] {
                    [n, _, _, _] if n == n_sequences => x.slice(0, first, first + MOST_SEQUENCES, 1),
                    _ => x.shallow_clone(),
                };
                self.attend(&Vec::from_iter(inputs.iter().map(part)), scale)
            };
            let firsts = (0..n_sequences).step_by(MOST_SEQUENCES as usize);
            return Tensor::cat(&Vec::from_iter(firsts.map(attend_part)), 0);
        }

        let prepare = if is_gpu { for_fused_attention } else { operand };
        let [query, key, value] = [0, 1, 2].map(|place| prepare(&inputs[place]));
        let mask = inputs.get(3).map(prepare);

        let [queries, keys] = [&query, &key].map(Tensor::size);
        let is_plain =
            queries.len() == 4 && keys == value.size() && keys.len() == 4 && keys[..2] == queries[..2];
        if is_plain && mask.is_none() && scale as f32 > 0.0 && has_token_kernels(self.kernels, &inputs[0]) {
            return tokens::attend(&query, &key, &value, scale).expect("the shapes are checked");
        }

        // If only the mask needs a gradient, the fused forward pass saves no log-sum-exp, and its backward pass reads a null
        // pointer (pytorch#148476).
        let trains_mask = mask.as_ref().is_some_and(Tensor::requires_grad);
        if is_gpu && trains_mask && !inputs[..3].iter().any(Tensor::requires_grad) {
            let (attended, _) = Tensor::internal_scaled_dot_product_attention_math(
                &query, &key, &value, mask, 0.0, false, None, scale, false,
            );
            return attended;
        }

        Tensor::scaled_dot_product_attention(&query, &key, &value, mask, 0.0, false, scale, false)
            .to_kind(self.narrow)
    }

    fn sides(self, shape: &[i64]) -> Vec<i64> {
        shape
            .iter()
            .map(|&side| if side < 0 { -side * self.n_images } else { side })
            .collect()
    }
}

/// A graph omits a module's calls of `contiguous()`. But CUDA's fused attention is chosen only if the last stride of each input
/// is 1, and then fails unless every row begins at a multiple of 16 bytes.
fn for_fused_attention(x: &Tensor) -> Tensor {
    const ALIGNMENT: usize = 16;

    let mut strides = x.stride();
    let is_aligned =
        |stride: &i64| (*stride as usize * x.kind().elt_size_in_bytes()).is_multiple_of(ALIGNMENT);
    if strides.pop() == Some(1) && strides.iter().all(is_aligned) {
        aligned(x.shallow_clone(), ALIGNMENT)
    } else {
        aligned(x.contiguous(), ALIGNMENT)
    }
}

/// Copies `part` unless its address is a multiple of `n_bytes`.
fn aligned(part: Tensor, n_bytes: usize) -> Tensor {
    if part.data_ptr().addr().is_multiple_of(n_bytes) {
        part
    } else {
        part.copy()
    }
}

/// The gradient of libtorch's resizing is not deterministic on GPUs, so training takes the `matrix`.
fn resize(x: &Tensor, sides: [i64; 2], method: Resizing, matrix: &Tensor) -> Tensor {
    let [down, across] = sides.map(|side| method.scale(x.size()[2], side));
    match method {
        _ if x.requires_grad() => matrix.matmul(&x.matmul(&matrix.tr())),
        Resizing::Antialiased => x.internal_upsample_bicubic2d_aa(sides, false, None, None),
        Resizing::Offset => x.upsample_bicubic2d(sides, false, down, across),
        Resizing::Plain => x.upsample_bicubic2d(sides, false, None, None),
    }
}

/// Unlike indexing, an embedding always has a deterministic gradient on CPUs.
fn take(x: &Tensor, dim: i64, indices: &Tensor) -> Tensor {
    let moved = x.transpose(0, dim);
    let mut sides = moved.size();
    let rows = Tensor::embedding(&moved.reshape([sides[0], -1]), indices, -1, false, false);

    sides[0] = -1;
    rows.reshape(sides).transpose(0, dim)
}

fn window(pool: Pool) -> [[i64; 2]; 3] {
    [pool.kernel_size, pool.stride, pool.padding].map(|pair| pair.map(i64::from))
}

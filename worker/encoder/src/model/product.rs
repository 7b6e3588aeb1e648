//! Convolutions and linear layers.
//!
//! Without AVX-512, libtorch multiplies bfloat16 several times slower than float32. Such processors multiply the same
//! numbers in float32 and round the result, as bfloat16 instructions do. All processors do the same for float16.

use std::sync::LazyLock;

use itertools::iproduct;
use m2t_common::recipe::CpuKernels;
use m2t_torch::convolution::{Method, convolve};
use m2t_torch::tokens::{self, Prologue};
use tch::{Kind, Tensor};

use crate::progress;

static HAS_AVX512: LazyLock<bool> =
    LazyLock::new(|| m2t_torch::facts::libtorch().instruction_set == "AVX512");

static HAS_AMX: LazyLock<bool> = LazyLock::new(|| m2t_system::instruction_set().contains("AMX"));

/// With fewer channels, the transforms cost more than they save.
const LEAST_WINOGRAD_CHANNELS: i64 = 8;

/// A weight with fewer input channels than `x` makes it a grouped convolution.
pub(super) fn conv2d(x: &Tensor, weight: &Tensor, stride: i64, padding: i64) -> Tensor {
    let _first = progress::first_time(x.device(), (x.size(), weight.size(), x.kind(), stride));

    let mut input = convolved(x, weight, stride, padding);
    let mut weight = weight.to_kind(input.kind());
    if is_faster_as_product(&input, &weight, stride) {
        return as_product(&input, &weight, stride).to_kind(x.kind());
    }

    if let n_missing @ 1.. = n_missing_channels(&weight, stride) {
        let after_channels = [0, 0, 0, 0, 0, n_missing];
        input = input.constant_pad_nd(after_channels);
        weight = weight.constant_pad_nd(after_channels);
    }

    let groups = input.size()[1] / weight.size()[1];
    let y = input.conv2d(&weight, None::<Tensor>, [stride; 2], [padding; 2], [1, 1], groups);
    y.to_kind(x.kind())
}

/// Computes [`conv2d`] on a CPU, padded by half the kernel, unless libtorch is faster.
pub(super) fn own_conv2d(x: &Tensor, weight: &Tensor, stride: i64) -> Option<Tensor> {
    let method = fastest_method(x, weight, stride)?;
    let y = convolve(&operand(x), &operand(weight), stride, method).expect("the method suits the shapes");
    Some(y.to_kind(x.kind()))
}

/// With m2t's kernels, a linear layer on tokens, [B, …, C], is a 1×1 convolution.
pub(super) fn linear_by(kernels: CpuKernels, x: &Tensor, weight: &Tensor, bias: Option<&Tensor>) -> Tensor {
    if kernels == CpuKernels::Libtorch {
        return linear_of_libtorch(x, weight, bias);
    }
    if x.dim() < 3 || matches!(x.kind(), Kind::Float | Kind::BFloat16) {
        return linear(x, weight, bias);
    }

    let [pixels, weight] = [&x.flatten(0, -2), weight].map(|rows| operand(rows).unsqueeze(2).unsqueeze(3));
    let mut y = convolve(&pixels, &weight, 1, Method::Direct).expect("a layer has the width of its input");
    if let Some(bias) = bias {
        y += bias.view([-1, 1, 1]);
    }

    let mut sides = x.size();
    sides[x.dim() - 1] = -1;
    y.reshape(sides).to_kind(x.kind())
}

/// Whether the loops of [`tokens`] compute with `x`.
pub(super) fn has_token_kernels(kernels: CpuKernels, x: &Tensor) -> bool {
    kernels == CpuKernels::M2t2 && x.kind() == Kind::Float && x.dim() >= 3
}

pub(super) fn linear_after(prologue: Prologue, x: &Tensor, weight: &Tensor, bias: Option<&Tensor>) -> Tensor {
    tokens::linear(x, weight, bias, prologue).expect("a layer has the width of its input")
}

/// Computes a convolution whose stride is its kernel as a linear layer on the patches.
pub(super) fn embed_patches(x: &Tensor, weight: &Tensor, bias: Option<&Tensor>) -> Tensor {
    let (n, channels, height, width) = x.size4().expect("the shapes are checked");
    let (_, _, down, across) = weight.size4().expect("the shapes are checked");
    let [n_rows, n_columns] = [height / down, width / across];

    let covered = x.narrow(2, 0, n_rows * down).narrow(3, 0, n_columns * across);
    let grid = covered.reshape([n, channels, n_rows, down, n_columns, across]);
    let patches = grid.permute([0, 2, 4, 3, 5, 1]).flatten(3, -1); // [B, rows, columns, k·k·C]
    let weight = weight.permute([0, 2, 3, 1]).flatten(1, -1);
    linear_after(Prologue::Nothing, &patches, &weight, bias).permute([0, 3, 1, 2])
}

/// Neither the number of images nor a timing counts, so that an image has the same bits in every batch and on every day.
fn fastest_method(x: &Tensor, weight: &Tensor, stride: i64) -> Option<Method> {
    let (_, channels, height, width) = x.size4().ok()?;
    let (to, from, kernel, _) = weight.size4().ok()?;
    if x.kind() == Kind::BFloat16 || x.numel() == 0 {
        return None;
    }

    if from < channels {
        return (from == 1 && to == channels && matches!((kernel, stride), (3 | 5, 1 | 2) | (7, 1)))
            .then_some(Method::Depthwise);
    }

    // A tile of 4 × 4 outputs takes 36 multiplications, as many as 4 outputs take directly.
    let n_tiles = ((height + 3) / 4) * ((width + 3) / 4);
    if (kernel, stride) == (3, 1) && from >= LEAST_WINOGRAD_CHANNELS && height * width >= 6 * n_tiles {
        return Some(Method::Winograd);
    }

    // That product leaves out the taps that see only padding.
    let is_one_window = height <= stride && width <= stride;
    (!is_one_window || !is_faster_as_product(x, weight, stride)).then_some(Method::Direct)
}

/// Computes `x · weightᵀ + bias` on any device by the fastest path, with a backward pass.
///
/// On a CPU, no bit of a float32 result depends on the number of threads, or on the other rows of either factor.
pub fn linear(x: &Tensor, weight: &Tensor, bias: Option<&Tensor>) -> Tensor {
    let input = operand(x);
    if input.kind() != Kind::Float || x.device().is_cuda() || x.numel() == 0 || weight.numel() == 0 {
        return linear_of_libtorch(x, weight, bias);
    }
    let weight = operand(weight);
    if x.dim() > 2 {
        return linear_after(Prologue::Nothing, &input, &weight, bias.map(operand).as_ref())
            .to_kind(x.kind());
    }

    // The kernel rearranges its second factor, so that should be the smaller one.
    let mut y = if 4 * x.size()[0] <= weight.size()[0] {
        linear_after(Prologue::Nothing, &weight, &input, None)
            .tr()
            .contiguous()
    } else {
        linear_after(Prologue::Nothing, &input, &weight, None)
    };
    if let Some(bias) = bias {
        y += bias;
    }
    y.to_kind(x.kind())
}

fn linear_of_libtorch(x: &Tensor, weight: &Tensor, bias: Option<&Tensor>) -> Tensor {
    let y = operand(x).linear(&operand(weight), bias.map(operand));
    y.to_kind(x.kind())
}

/// Returns whether a convolution is a wide 3×3 one with at most 2×2 outputs, as in the last stages for small images.
/// oneDNN spends most of their time on rearranging the weights, and takes two to eighteen times as long as a product.
fn is_faster_as_product(x: &Tensor, weight: &Tensor, stride: i64) -> bool {
    let is_small = x.size()[2..].iter().all(|&side| side <= 2 * stride);
    let is_wide = matches!(weight.size()[..], [_, channels, 3, 3] if channels >= 128);
    is_small && is_wide && !x.device().is_cuda() && x.kind() != Kind::BFloat16
}

/// Computes a 3×3 convolution with a padding of 1 as a matrix product of its windows.
fn as_product(x: &Tensor, weight: &Tensor, stride: i64) -> Tensor {
    let (n, channels, height, width) = x
        .size4()
        .expect("an activation of the encoder has four dimensions");
    let [n_rows, n_columns] = [height, width].map(|side| (side - 1) / stride + 1);

    let mut taps = weight.permute([0, 2, 3, 1]); // [out, 3, 3, C]
    let x = x.permute([0, 2, 3, 1]); // [B, H, W, C]
    let windows = if (n_rows, n_columns) == (1, 1) {
        // The only window covers the whole input, and its other taps see the padding.
        taps = taps.narrow(1, 1, height).narrow(2, 1, width);
        x
    } else {
        let padded = x.constant_pad_nd([0, 0, 1, 1, 1, 1]).reshape([n, -1, channels]);
        let place =
            |(row, column, down, across)| (row * stride + down) * (width + 2) + column * stride + across;
        let places: Vec<i64> = iproduct!(0..n_rows, 0..n_columns, 0..3, 0..3)
            .map(place)
            .collect();
        padded.index_select(1, &Tensor::from_slice(&places))
    };

    let windows = windows.reshape([n * n_rows * n_columns, -1]);
    let y = linear(&windows, &taps.flatten(1, -1), None);
    y.view([n, n_rows, n_columns, -1]).permute([0, 3, 1, 2])
}

/// Returns how many input channels of zeros a convolution needs. They change no sum.
///
/// For the gradient of a strided 1×1 weight, oneDNN writes whole vectors of channels into a buffer that only holds
/// the real ones (<https://github.com/uxlfoundation/oneDNN/issues/6035>). It does not compute in float64.
fn n_missing_channels(weight: &Tensor, stride: i64) -> i64 {
    let is_onednn = !weight.device().is_cuda() && weight.kind() != Kind::Double;
    let n_lanes = if *HAS_AVX512 { 16 } else { 8 };
    match weight.size()[..] {
        [_, n_channels, 1, 1] if stride > 1 && is_onednn && weight.requires_grad() => {
            (n_lanes - n_channels).max(0)
        }
        _ => 0,
    }
}

/// Returns `x` in the type in which its device convolves it. `stride` and `padding` are those along the width.
///
/// oneDNN computes two kinds of convolution wrongly in bfloat16. If a padded input is narrower than the stride, the weight's
/// gradient has uninitialised values. With AMX, the output is wrong for large patches of a few channels.
pub(super) fn convolved(x: &Tensor, weight: &Tensor, stride: i64, padding: i64) -> Tensor {
    let (_, n_channels, _, kernel) = weight.size4().expect("a weight has four dimensions");
    let has_wrong_gradient = padding > 0 && x.size()[3] < stride;
    let has_few_channels = n_channels < 32 && n_channels % 2 == 0;
    let has_wrong_output = stride > 2 && has_few_channels && n_channels * kernel >= 64 && *HAS_AMX;

    if x.kind() == Kind::BFloat16 && !x.device().is_cuda() && (has_wrong_gradient || has_wrong_output) {
        return x.to_kind(Kind::Float);
    }
    operand(x)
}

/// Returns `x` in the type in which its device multiplies it.
pub(super) fn operand(x: &Tensor) -> Tensor {
    let is_slow = x.kind() == Kind::Half || (x.kind() == Kind::BFloat16 && !*HAS_AVX512);
    if is_slow && !x.device().is_cuda() {
        x.to_kind(Kind::Float)
    } else {
        x.shallow_clone()
    }
}

#[cfg(test)]
mod tests {
    use m2t_torch::profile::profiled;
    use tch::Device;

    use super::*;

    #[test]
    fn a_product_of_windows_equals_the_convolution_and_has_its_gradients() {
        let random =
            |size: [i64; 4]| Tensor::randn(size, (Kind::Double, Device::Cpu)).set_requires_grad(true);
        for (stride, height, width) in iproduct!(1..=2, 1..=4, 1..=4) {
            let x = random([3, 5, height, width]);
            let weight = random([4, 5, 3, 3]);
            let expected = x.conv2d(&weight, None::<Tensor>, [stride; 2], [1; 2], [1, 1], 1);
            let [found, expected] = [as_product(&x, &weight, stride), expected].map(|y| {
                let mut all = Tensor::run_backward(&[y.sin().sum(None)], &[&x, &weight], false, false);
                all.push(y);
                all
            });
            for (found, expected) in found.iter().zip(&expected) {
                assert_eq!(found.size(), expected.size());
                assert!(
                    found.allclose(expected, 0.0, 1e-12, false),
                    "{stride} {height} {width}"
                );
            }
        }
    }

    #[test]
    fn the_shape_alone_chooses_the_method() {
        use Method::{Depthwise, Direct, Winograd};
        for (channels, side, weight, stride, expected) in [
            (64, 32, [64, 64, 3, 3], 1, Some(Winograd)),
            (512, 3, [512, 512, 3, 3], 1, Some(Winograd)),
            (512, 2, [512, 512, 3, 3], 1, Some(Direct)),
            (512, 1, [512, 512, 3, 3], 1, None),
            (64, 32, [128, 64, 3, 3], 2, Some(Direct)),
            (3, 32, [64, 3, 3, 3], 1, Some(Direct)),
            (72, 8, [72, 1, 5, 5], 2, Some(Depthwise)),
            (72, 8, [72, 1, 7, 7], 1, Some(Method::Depthwise)),
            (72, 8, [72, 2, 3, 3], 1, None),
        ] {
            for (n, kind) in iproduct!([1, 9], [Kind::Float, Kind::Double, Kind::BFloat16]) {
                let [x, weight] =
                    [[n, channels, side, side], weight].map(|size| Tensor::empty(size, (kind, Device::Cpu)));
                assert_eq!(
                    fastest_method(&x, &weight, stride),
                    expected.filter(|_| kind != Kind::BFloat16),
                    "{x:?} {weight:?}"
                );
            }
        }
    }

    #[test]
    fn tiny_maps_and_large_patches_are_right_in_bfloat16() {
        let shapes = [
            (3, 2, 1, 1),
            (3, 2, 1, 2),
            (7, 4, 3, 3),
            (4, 4, 0, 12),
            (6, 6, 0, 18),
            (16, 16, 0, 48),
        ];
        for (n_channels, (kernel, stride, padding, side)) in iproduct!([3, 4, 7, 16, 24, 32], shapes) {
            let random = |size| Tensor::randn(size, (Kind::BFloat16, Device::Cpu)).permute([0, 3, 1, 2]);
            let x = random([5, side, side, n_channels]);
            let weight = random([32, kernel, kernel, n_channels]);

            let [narrow, double] = [Kind::BFloat16, Kind::Double].map(|kind| {
                let weight = weight.to_kind(kind).detach().set_requires_grad(true);
                conv2d(&x.to_kind(kind), &weight, stride, padding)
                    .square()
                    .sum(kind)
                    .backward();
                weight.grad().to_kind(Kind::Double)
            });
            let error = ((narrow - &double).norm() / double.norm()).double_value(&[]);
            assert!(error < 0.02, "{x:?} {weight:?}: {error}");
        }
    }

    #[test]
    fn narrow_strided_convolutions_have_the_gradients_of_float64() {
        for n_channels in [1, 2, 4, 7, 8, 12] {
            let random = |size| Tensor::randn(size, (Kind::Float, Device::Cpu)).permute([0, 3, 1, 2]);
            let x = random([16, 64, 64, n_channels]);
            let weight = random([2 * n_channels, 1, 1, n_channels]);
            let [single, double] = [Kind::Float, Kind::Double].map(|kind| {
                let leaves = [&x, &weight].map(|leaf| leaf.to_kind(kind).detach().set_requires_grad(true));
                conv2d(&leaves[0], &leaves[1], 2, 0).square().sum(kind).backward();
                leaves.map(|leaf| leaf.grad().to_kind(Kind::Double))
            });
            for (single, double) in single.iter().zip(&double) {
                let error = ((single - double).norm() / double.norm()).double_value(&[]);
                assert!(error < 1e-4, "{n_channels} channels: {error}");
            }
        }
    }

    #[test]
    fn bfloat16_reaches_onednn_on_every_processor() {
        let ones = |size| Tensor::ones(size, (Kind::BFloat16, Device::Cpu));
        let convolve = || conv2d(&ones([2, 8, 5, 5]), &ones([8, 8, 3, 3]), 1, 0);
        let (y, operations) = profiled(Device::Cpu, convolve).unwrap();
        assert_eq!((y.kind(), y), (Kind::BFloat16, ones([2, 8, 3, 3]) * 72));
        assert!(
            operations
                .iter()
                .any(|operation| operation.name == "aten::mkldnn_convolution")
        );
    }
}

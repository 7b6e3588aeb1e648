//! Convolutions and linear layers.
//!
//! Without AVX-512, libtorch multiplies bfloat16 several times slower than float32. Such processors multiply the same
//! numbers in float32 and round the result, as bfloat16 instructions do.

use std::sync::LazyLock;

use tch::{Kind, Tensor};

pub(super) fn conv2d(x: &Tensor, weight: &Tensor, stride: i64, padding: i64) -> Tensor {
    let (input, weight, bias) = (operand(x), operand(weight), None::<Tensor>);
    let y = input.conv2d(&weight, bias, [stride; 2], [padding; 2], [1, 1], 1);
    y.to_kind(x.kind())
}

pub(super) fn linear(x: &Tensor, weight: &Tensor, bias: &Tensor) -> Tensor {
    operand(x)
        .linear(&operand(weight), Some(operand(bias)))
        .to_kind(x.kind())
}

fn operand(x: &Tensor) -> Tensor {
    static HAS_AVX512: LazyLock<bool> =
        LazyLock::new(|| m2t_torch::facts::libtorch().instruction_set == "AVX512");
    if x.kind() == Kind::BFloat16 && !x.device().is_cuda() && !*HAS_AVX512 {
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

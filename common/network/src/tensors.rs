//! Tensors as bytes.

pub mod encoding;
pub mod source;

use std::ops::RangeInclusive;

use half::{bf16, f16};
use safetensors::Dtype;
use safetensors::tensor::TensorView;

#[derive(Clone, Debug, PartialEq)]
pub struct NamedBytes {
    pub dtype: Dtype,
    pub shape: Vec<usize>,
    /// In row-major order, little endian.
    pub bytes: Vec<u8>,
}

#[derive(Clone, Copy, Debug)]
pub struct TensorRef<'a> {
    pub name: &'a str,
    pub dtype: Dtype,
    pub shape: &'a [usize],
    /// In row-major order, little endian.
    pub bytes: &'a [u8],
}

impl NamedBytes {
    pub fn named<'a>(&'a self, name: &'a str) -> TensorRef<'a> {
        TensorRef {
            name,
            dtype: self.dtype,
            shape: &self.shape,
            bytes: &self.bytes,
        }
    }
}

impl From<TensorView<'_>> for NamedBytes {
    fn from(view: TensorView<'_>) -> Self {
        Self {
            dtype: view.dtype(),
            shape: view.shape().to_vec(),
            bytes: view.data().to_vec(),
        }
    }
}

// Converts the elements of tensors between the types of files and of states.

/// Converts to float32 or float64; `None` if the elements are not floats. Only float64 to float32 rounds.
pub fn converted(tensor: &NamedBytes, to: Dtype) -> Option<NamedBytes> {
    if tensor.dtype == to {
        return Some(tensor.clone());
    }

    let values = floats(tensor)?.into_iter();
    let bytes = match to {
        Dtype::F64 => values.flat_map(f64::to_le_bytes).collect(),
        Dtype::F32 => values.flat_map(|value| (value as f32).to_le_bytes()).collect(),
        _ => return None,
    };
    Some(NamedBytes {
        dtype: to,
        shape: tensor.shape.clone(),
        bytes,
    })
}

/// Returns a tensor in float64.
pub fn of_floats(shape: Vec<usize>, values: &[f64]) -> NamedBytes {
    let bytes = values.iter().flat_map(|value| value.to_le_bytes()).collect();
    NamedBytes {
        dtype: Dtype::F64,
        shape,
        bytes,
    }
}

/// Returns the elements, if they are floats.
pub fn floats(tensor: &NamedBytes) -> Option<Vec<f64>> {
    Some(match tensor.dtype {
        Dtype::F64 => read(&tensor.bytes, f64::from_le_bytes),
        Dtype::F32 => read(&tensor.bytes, |bytes| f32::from_le_bytes(bytes).into()),
        Dtype::F16 => read(&tensor.bytes, |bytes| f16::from_le_bytes(bytes).into()),
        Dtype::BF16 => read(&tensor.bytes, |bytes| bf16::from_le_bytes(bytes).into()),
        _ => return None,
    })
}

/// Returns the first float that is not in the `range`. Float32, which may be a gigabyte, is not converted for that.
pub fn first_outside(tensor: &NamedBytes, range: &RangeInclusive<f64>) -> Option<f64> {
    if tensor.dtype != Dtype::F32 {
        return floats(tensor)?.into_iter().find(|value| !range.contains(value));
    }
    // This crate is only lightly optimised, and an iterator's calls would take five times as long.
    let [lowest, highest] = [*range.start(), *range.end()];
    let mut rest = &tensor.bytes[..];
    while let [a, b, c, d, others @ ..] = rest {
        let value = f64::from(f32::from_le_bytes([*a, *b, *c, *d]));
        if value.is_nan() || value < lowest || value > highest {
            return Some(value);
        }
        rest = others;
    }
    None
}

fn read<const N: usize>(bytes: &[u8], of: impl Fn([u8; N]) -> f64) -> Vec<f64> {
    let (values, _) = bytes.as_chunks();
    values.iter().map(|&bytes| of(bytes)).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn other_float_types_become_the_recipes() {
        let values = [0.0f32, 1.5, -2.25, 0.375];
        let single: Vec<u8> = values.iter().flat_map(|v| v.to_le_bytes()).collect();
        for (dtype, bytes) in [
            (
                Dtype::F64,
                values
                    .iter()
                    .flat_map(|&v| f64::from(v).to_le_bytes())
                    .collect::<Vec<u8>>(),
            ),
            (
                Dtype::F16,
                values
                    .iter()
                    .flat_map(|&v| f16::from_f32(v).to_le_bytes())
                    .collect(),
            ),
            (
                Dtype::BF16,
                values
                    .iter()
                    .flat_map(|&v| bf16::from_f32(v).to_le_bytes())
                    .collect(),
            ),
        ] {
            let tensor = NamedBytes {
                dtype,
                shape: vec![4],
                bytes,
            };
            assert_eq!(converted(&tensor, Dtype::F32).unwrap().bytes, single, "{dtype}");
        }
    }
}

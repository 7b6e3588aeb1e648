//! Tensors as bytes.

pub mod encoding;
pub mod source;
pub mod values;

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

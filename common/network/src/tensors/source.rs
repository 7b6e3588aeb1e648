//! Named tensors of a source, whatever its format.

use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::rc::Rc;

use safetensors::Dtype;
use safetensors::tensor::{Metadata, TensorInfo};

use crate::tensors::NamedBytes;
use crate::tensors::values::converted;

/// Tensors by name.
pub type SourceTensors = BTreeMap<String, SourceTensor>;

/// A tensor of the file. Its elements are read only when they are needed, because a file may be larger than the memory,
/// and any number of tensors may share the same bytes.
#[derive(Clone)]
pub struct SourceTensor {
    pub shape: Vec<usize>,
    pub read: Rc<dyn Fn() -> io::Result<NamedBytes>>,
}

impl SourceTensor {
    pub fn new(shape: Vec<usize>, read: impl Fn() -> io::Result<NamedBytes> + 'static) -> Self {
        let read = Rc::new(read);
        Self { shape, read }
    }

    /// `compute` returns the elements in float32.
    pub fn computed(shape: Vec<usize>, compute: impl Fn() -> io::Result<Vec<u8>> + 'static) -> Self {
        Self::new(shape.clone(), move || {
            Ok(NamedBytes {
                dtype: Dtype::F32,
                shape: shape.clone(),
                bytes: compute()?,
            })
        })
    }

    /// Returns the elements in float32.
    pub fn floats(&self) -> io::Result<NamedBytes> {
        let quantised = || io::Error::new(io::ErrorKind::InvalidData, "it is quantised");
        converted(&(self.read)()?, Dtype::F32).ok_or_else(quantised)
    }

    pub fn values(&self) -> io::Result<Vec<f32>> {
        let bytes = self.floats()?.bytes;
        let (values, _) = bytes.as_chunks();
        Ok(values.iter().map(|value| f32::from_le_bytes(*value)).collect())
    }

    /// Returns 0 if there is no such side.
    pub fn side(&self, dimension: usize) -> usize {
        self.shape.get(dimension).copied().unwrap_or(0)
    }

    /// Returns a `range` of the side `dimension`, which the tensor must have. All sides before it must be 1.
    pub fn part(&self, dimension: usize, range: Range<usize>) -> Self {
        let whole = self.clone();
        let mut shape = self.shape.clone();
        shape[dimension] = range.len();
        let step = size_of::<f32>() * shape[dimension + 1..].iter().product::<usize>();
        Self::computed(shape, move || {
            Ok(whole.floats()?.bytes[range.start * step..range.end * step].to_vec())
        })
    }

    /// Appends `other` along `dimension`, before which all sides are 1. Returns `None` if the other sides differ.
    pub fn joined(&self, other: &Self, dimension: usize) -> Option<Self> {
        let mut shape = self.shape.clone();
        *shape.get_mut(dimension)? = other.side(dimension);
        if shape != other.shape {
            return None;
        }

        shape[dimension] += self.shape[dimension];
        let first = self.clone();
        let second = other.clone();
        Some(Self::computed(shape, move || {
            Ok([first.floats()?.bytes, second.floats()?.bytes].concat())
        }))
    }
}

/// Returns the tensors of a file whose header is verified.
pub fn of_safetensors(
    header: &Metadata,
    bytes: impl Fn(&TensorInfo) -> io::Result<Vec<u8>> + 'static,
) -> SourceTensors {
    let bytes = Rc::new(bytes);
    let mut tensors = SourceTensors::new();
    for (name, info) in header.tensors() {
        let bytes = Rc::clone(&bytes);
        let info = info.clone();
        let shape = info.shape.clone();
        let read = move || {
            Ok(NamedBytes {
                dtype: info.dtype,
                shape: info.shape.clone(),
                bytes: bytes(&info)?,
            })
        };
        tensors.insert(name, SourceTensor::new(shape, read));
    }
    tensors
}

pub fn in_memory(tensors: impl IntoIterator<Item = (String, NamedBytes)>) -> SourceTensors {
    let mut all = SourceTensors::new();
    for (name, tensor) in tensors {
        let shape = tensor.shape.clone();
        all.insert(name, SourceTensor::new(shape, move || Ok(tensor.clone())));
    }
    all
}

/// Returns each name with its shape, for messages.
pub fn listed(tensors: &SourceTensors) -> impl Iterator<Item = String> {
    tensors
        .iter()
        .map(|(name, tensor)| format!("{name} {:?}", tensor.shape))
}

/// Removes the tensors whose names begin with `prefix`, and returns them without it.
pub fn take_prefix(tensors: &mut SourceTensors, prefix: &str) -> SourceTensors {
    let taken = tensors.extract_if(.., |name, _| name.starts_with(prefix));
    taken
        .map(|(name, tensor)| (name[prefix.len()..].to_owned(), tensor))
        .collect()
}

//! Named tensors of a source, whatever its format.

use std::collections::BTreeMap;
use std::rc::Rc;

use safetensors::tensor::Metadata;

use crate::snapshot::{NamedBytes, Snapshot};

/// Tensors by name.
pub(super) type SourceTensors = BTreeMap<String, SourceTensor>;

/// A tensor of the file. Its elements are copied only when they are needed, because any number of tensors may
/// share the same bytes.
pub(super) struct SourceTensor {
    pub(super) shape: Vec<usize>,
    pub(super) read: Box<dyn Fn() -> NamedBytes>,
}

/// Returns the tensors of a file whose header is verified.
pub(super) fn of_safetensors(header: &Metadata, file: &Rc<Vec<u8>>) -> SourceTensors {
    let data = file.len() - header.data_len();
    let mut tensors = SourceTensors::new();
    for (name, info) in header.tensors() {
        let (file, info, shape) = (Rc::clone(file), info.clone(), info.shape.clone());
        let read = Box::new(move || NamedBytes {
            dtype: info.dtype,
            shape: info.shape.clone(),
            bytes: file[data..][info.data_offsets.0..info.data_offsets.1].to_vec(),
        });
        tensors.insert(name, SourceTensor { shape, read });
    }
    tensors
}

pub(super) fn of_snapshot(snapshot: Snapshot) -> SourceTensors {
    let named = |(name, tensor): (String, NamedBytes)| {
        let shape = tensor.shape.clone();
        let read = Box::new(move || tensor.clone());
        (name, SourceTensor { shape, read })
    };
    snapshot.tensors.into_iter().map(named).collect()
}

/// Removes the tensors whose names begin with `prefix`, and returns them without it.
pub(super) fn take_prefix(tensors: &mut SourceTensors, prefix: &str) -> SourceTensors {
    let taken = tensors.extract_if(.., |name, _| name.starts_with(prefix));
    taken
        .map(|(name, tensor)| (name[prefix.len()..].to_owned(), tensor))
        .collect()
}

//! Snapshots, which contain every tensor of a state as named bytes, and the digest that tells states apart.

use std::collections::BTreeMap;

use m2t_common::Step;
pub use m2t_common::network::tensors::{NamedBytes, TensorRef};
use safetensors::Dtype;

/// Name of the online probe's matrix. It is stored with a state, but no digest and no snapshot has it.
pub const ONLINE_PROBE: &str = "online_probe";

#[derive(Clone, Debug, PartialEq)]
pub struct Snapshot {
    pub step: Step,
    pub tensors: BTreeMap<String, NamedBytes>,
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum SnapshotError {
    #[error("the checkpoint has no tensor {name}; it belongs to another network or other statistics")]
    Missing { name: String },
    #[error("the checkpoint's tensor {name} is {got}, not {expected}; it belongs to another network")]
    Other {
        name: String,
        got: String,
        expected: String,
    },
}

/// Borrowed tensors as a file contains them, sorted by name.
#[derive(Debug)]
pub struct TensorRefs<'a> {
    pub step: Step,
    pub tensors: Vec<TensorRef<'a>>,
}

impl Snapshot {
    pub fn tensor_refs(&self) -> TensorRefs<'_> {
        let tensors = self.tensors.iter().map(|(name, tensor)| tensor.named(name));
        TensorRefs {
            step: self.step,
            tensors: tensors.collect(),
        }
    }

    /// Returns the BLAKE3 hash of step, names, types, shapes and bytes. It does not depend on the file.
    pub fn digest(&self) -> String {
        self.tensor_refs().digest()
    }
}

impl TensorRefs<'_> {
    /// Equals [`Snapshot::digest`] for the same tensors.
    pub fn digest(&self) -> String {
        let mut digest = StateDigest::of(self.step);
        for tensor in self.tensors.iter().filter(|tensor| tensor.name != ONLINE_PROBE) {
            digest.add_tensor(tensor);
        }
        digest.text()
    }
}

/// Computes a digest. Tensors must come in the order of their names.
pub struct StateDigest(blake3::Hasher);

impl StateDigest {
    pub fn of(step: Step) -> Self {
        let mut hasher = blake3::Hasher::new_derive_key("m2t 2026 state digest");
        hasher.update(&step.0.to_le_bytes());
        Self(hasher)
    }

    /// Starts a tensor, whose bytes follow.
    pub fn begin(&mut self, name: &str, dtype: Dtype, shape: &[usize]) {
        let hasher = &mut self.0;
        for part in [name.as_bytes(), dtype.to_string().as_bytes()] {
            hasher.update(&(part.len() as u64).to_le_bytes());
            hasher.update(part);
        }

        hasher.update(&(shape.len() as u64).to_le_bytes());
        for side in shape {
            hasher.update(&(*side as u64).to_le_bytes());
        }
    }

    pub fn add(&mut self, bytes: &[u8]) {
        self.0.update(bytes);
    }

    pub fn add_tensor(&mut self, tensor: &TensorRef<'_>) {
        self.begin(tensor.name, tensor.dtype, tensor.shape);
        self.add(tensor.bytes);
    }

    pub fn text(&self) -> String {
        self.0.finalize().to_hex().to_string()
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TensorType<'a> {
    pub dtype: Dtype,
    pub shape: &'a [usize],
}

impl TensorType<'_> {
    /// Fails if the tensor `name`, which is of this type, should be of another.
    pub fn require(self, expected: Self, name: &str) -> Result<(), SnapshotError> {
        if self == expected {
            return Ok(());
        }

        let text = |found: Self| format!("{} {:?}", found.dtype, found.shape);
        Err(SnapshotError::Other {
            name: name.to_owned(),
            got: text(self),
            expected: text(expected),
        })
    }
}

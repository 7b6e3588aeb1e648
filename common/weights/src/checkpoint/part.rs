//! The parts of a state that can be read and verified without the rest.

use m2t_common::Step;
use m2t_common::network::DEFINITION;
use m2t_common::protocol::manifest::NetworkDigests;
use m2t_common::recipe::EncoderKind;

use crate::snapshot::{ONLINE_PROBE, StateDigest, TensorRef};

/// A network comes with its heads, the statistics of rank 0, and any backbone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    Student,
    Teacher,
    Whole,
}

/// Computes [`NetworkDigests`] from tensors in the order of their names.
pub(super) struct NetworkHashers([(Part, StateDigest); 2]);

impl Part {
    pub fn of(side: EncoderKind) -> Self {
        match side {
            EncoderKind::Student => Self::Student,
            _ => Self::Teacher,
        }
    }

    pub(super) fn has(self, tensor: &str) -> bool {
        let name = tensor.strip_prefix("rank0.").unwrap_or(tensor);
        match self {
            Self::Student => name.starts_with("student.") || name == DEFINITION,
            Self::Teacher => name.starts_with("teacher.") || name == DEFINITION,
            Self::Whole => name != ONLINE_PROBE,
        }
    }

    /// Whether the digests agree in the networks of this part.
    pub(super) fn agrees(self, one: &NetworkDigests, other: &NetworkDigests) -> bool {
        (self == Self::Teacher || one.student == other.student)
            && (self == Self::Student || one.teacher == other.teacher)
    }
}

impl NetworkHashers {
    pub(super) fn of(step: Step) -> Self {
        Self([Part::Student, Part::Teacher].map(|part| (part, StateDigest::of(step))))
    }

    pub(super) fn add(&mut self, tensor: &TensorRef<'_>) {
        for (_, digest) in self.0.iter_mut().filter(|(part, _)| part.has(tensor.name)) {
            digest.add_tensor(tensor);
        }
    }

    pub(super) fn finish(self, state_digest: &str) -> NetworkDigests {
        let [student, teacher] = self.0.map(|(_, mut digest)| {
            digest.add(state_digest.as_bytes());
            digest.text()
        });
        NetworkDigests { student, teacher }
    }
}

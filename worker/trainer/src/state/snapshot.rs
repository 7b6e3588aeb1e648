//! Turns a state into a snapshot and back.

use m2t_torch::bytes_of;
use m2t_torch::stream::download;
use m2t_weights::snapshot::{NamedBytes, Snapshot, SnapshotError, StateDigest, TensorType};
use m2t_weights::tensor_table::{StatisticsVectors, entries};
use safetensors::Dtype;
use tch::{Kind, Tensor};

use super::{RunningStatistics, State};
use crate::model::view::view;

/// Equals the digest of a snapshot of `state`, but has only one tensor's bytes in memory at a time.
pub(super) fn digest(state: &State) -> Option<String> {
    if let RunningStatistics::PerRank(_) = state.statistics {
        return None;
    }
    let mut digest = StateDigest::of(state.step);
    for (name, tensor) in named(state, state.statistics.local_vectors(), download) {
        digest.begin(&name, dtype(tensor.kind()), &shape(&tensor));
        digest.add(&bytes_of(&tensor));
    }
    Some(digest.text())
}

pub(super) fn take(state: &State, gathered: StatisticsVectors<Tensor>) -> Snapshot {
    let tensors = named(state, gathered, download)
        .into_iter()
        .map(|(name, tensor)| (name, bytes(&tensor)))
        .collect();
    Snapshot {
        step: state.step,
        tensors,
    }
}

pub(super) fn restore(state: &mut State, snapshot: &Snapshot) -> Result<(), SnapshotError> {
    let targets = named(state, state.statistics.local_vectors(), Tensor::shallow_clone);
    let mut sources = Vec::with_capacity(targets.len());
    for (name, target) in &targets {
        let source = snapshot
            .tensors
            .get(name)
            .ok_or_else(|| SnapshotError::Missing { name: name.clone() })?;
        let found = TensorType {
            dtype: source.dtype,
            shape: &source.shape,
        };
        let expected = TensorType {
            dtype: dtype(target.kind()),
            shape: &shape(target),
        };
        found.require(expected, name)?;
        sources.push(source);
    }
    // Everything fits. A refused snapshot leaves the state unchanged.
    tch::no_grad(|| {
        for ((_, target), source) in targets.iter().zip(sources) {
            target.shallow_clone().copy_(&Tensor::from_data_size(
                &source.bytes,
                &target.size(),
                target.kind(),
            ));
        }
    });
    state.step = snapshot.step;
    Ok(())
}

/// Returns every tensor by name, in order, as a view of what `place` makes of its vector.
fn named(
    state: &State,
    statistics: StatisticsVectors<Tensor>,
    place: fn(&Tensor) -> Tensor,
) -> Vec<(String, Tensor)> {
    let rows = state.rows(statistics);
    let vectors: Vec<Tensor> = rows.iter().map(|row| place(&row.vector)).collect();
    entries(&state.spec.layout, &rows)
        .into_iter()
        .map(|entry| {
            let tensor = view(&vectors[entry.row], entry.offset, &entry.shape);
            (entry.name, tensor)
        })
        .collect()
}

fn bytes(tensor: &Tensor) -> NamedBytes {
    NamedBytes {
        dtype: dtype(tensor.kind()),
        shape: shape(tensor),
        bytes: bytes_of(tensor),
    }
}

fn shape(tensor: &Tensor) -> Vec<usize> {
    tensor
        .size()
        .into_iter()
        .map(|side| usize::try_from(side).unwrap_or_default())
        .collect()
}

pub(crate) fn dtype(kind: Kind) -> Dtype {
    match kind {
        Kind::Double => Dtype::F64,
        Kind::Float => Dtype::F32,
        other => unreachable!("the state holds no tensors of {other:?}"),
    }
}

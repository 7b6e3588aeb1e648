//! A copy of the state in memory, so that training continues while a checkpoint is written.
//!
//! Training stops only to copy the flat vectors into memory that is already allocated. The writer then brings
//! the tensors into the file's order, hashes and writes them. The memory is kept for the next checkpoint,
//! because fetching its pages again would take several times as long as the copy.

use std::ops::Range;
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;

use m2t_common::Step;
use m2t_torch::stream::download;
use m2t_weights::snapshot::{TensorRef, TensorRefs};
use m2t_weights::tensor_table::{StatisticsVectors, TensorEntry, TensorRow, entries};
use safetensors::Dtype;
use tch::Tensor;

use super::State;
use super::snapshot::dtype;

/// Memory for frozen states: as many buffers as were ever in use at once, one if the disk keeps up.
#[derive(Clone, Debug, Default)]
pub struct BufferPool(Arc<Mutex<Vec<Vec<u8>>>>);

/// A buffer in use. It returns to the pool when it is dropped.
#[derive(Debug)]
struct PooledBuffer {
    bytes: Vec<u8>,
    home: BufferPool,
}

#[derive(Debug)]
pub struct FrozenState {
    pub step: Step,
    dtype: Dtype,
    entries: Vec<TensorEntry>,
    /// Size of each vector in bytes. They follow each other in the buffer.
    lengths: Vec<usize>,
    buffer: PooledBuffer,
}

/// A frozen state with its tensors in the file's order.
#[derive(Debug)]
pub struct FileOrderedState {
    step: Step,
    dtype: Dtype,
    /// Name, shape and range in the buffer, sorted by name.
    tensors: Vec<(String, Vec<usize>, Range<usize>)>,
    buffer: PooledBuffer,
}

impl BufferPool {
    /// Allocates a buffer, so that the first checkpoint need not wait for it.
    pub fn preallocate(&self, n_bytes: usize) {
        drop(self.take(n_bytes));
    }

    fn take(&self, n_bytes: usize) -> PooledBuffer {
        let spare = self.0.lock().unwrap_or_else(PoisonError::into_inner).pop();
        let bytes = match spare {
            Some(bytes) if bytes.len() == n_bytes => bytes,
            // No buffer, or another network's. Filled with ones, because zeros would not fetch the pages.
            other => {
                drop(other);
                vec![1; n_bytes]
            }
        };
        let home = self.clone();
        PooledBuffer { bytes, home }
    }
}

impl Drop for PooledBuffer {
    fn drop(&mut self) {
        let bytes = std::mem::take(&mut self.bytes);
        self.home
            .0
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .push(bytes);
    }
}

/// Copies the state with the statistics of all ranks.
pub(super) fn freeze(
    state: &State,
    gathered: StatisticsVectors<Tensor>,
    buffers: &BufferPool,
) -> FrozenState {
    let rows = state.rows(gathered);
    let lengths: Vec<usize> = rows.iter().map(|row| length(&row.vector)).collect();
    let mut buffer = buffers.take(lengths.iter().sum());
    copy(&rows, &mut buffer.bytes);
    FrozenState {
        step: state.step,
        dtype: dtype(state.student.flat.kind()),
        entries: entries(&state.spec.layout, &rows),
        lengths,
        buffer,
    }
}

/// Uses as many threads as libtorch. Each copies its part of every vector.
fn copy(rows: &[TensorRow<Tensor>], mut bytes: &mut [u8]) {
    let n_parts = usize::try_from(tch::get_num_threads()).map_or(1, |n| n.max(1));
    let mut parts: Vec<Vec<(Tensor, &mut [u8])>> = (0..n_parts).map(|_| Vec::new()).collect();
    for TensorRow { vector, .. } in rows {
        let vector = download(vector);
        let n = vector.numel();
        for (i, part) in parts.iter_mut().enumerate() {
            let (from, to) = (n * i / n_parts, n * (i + 1) / n_parts);
            let own = vector.narrow(0, from as i64, (to - from) as i64);
            let (into, others) = bytes.split_at_mut(length(&own));
            bytes = others;
            part.push((own, into));
        }
    }
    let copy = |part: Vec<(Tensor, &mut [u8])>| {
        for (own, into) in part {
            own.copy_data_u8(into, own.numel());
        }
    };
    let here = parts.pop().unwrap_or_default();
    thread::scope(|scope| {
        for part in parts {
            scope.spawn(move || copy(part));
        }
        copy(here);
    });
}

/// Returns the size of a vector in bytes.
pub(super) fn length(vector: &Tensor) -> usize {
    vector.numel() * vector.kind().elt_size_in_bytes()
}

impl FrozenState {
    /// Brings the tensors into the file's order, in place, with one thread per vector.
    pub fn into_file_order(mut self) -> FileOrderedState {
        let width = self.dtype.bitsize() / 8;
        let mut rest = self.buffer.bytes.as_mut_slice();
        thread::scope(|scope| {
            for (i, &n) in self.lengths.iter().enumerate() {
                let (vector, others) = std::mem::take(&mut rest).split_at_mut(n);
                rest = others;
                let entries = self.entries.iter().filter(move |entry| entry.row == i);
                let mut turned = entries.filter(|entry| entry.memory_order().unit() > 1).peekable();
                if turned.peek().is_none() {
                    continue;
                }
                scope.spawn(move || {
                    for entry in turned {
                        entry
                            .memory_order()
                            .to_file(&mut vector[place(entry, width)], width);
                    }
                });
            }
        });
        let begins: Vec<usize> = self
            .lengths
            .iter()
            .scan(0, |end, n| Some(std::mem::replace(end, *end + n)))
            .collect();
        let tensor = |entry: &TensorEntry| {
            let (begin, place) = (begins[entry.row], place(entry, width));
            let place = begin + place.start..begin + place.end;
            (entry.name.clone(), entry.sides(), place)
        };
        FileOrderedState {
            step: self.step,
            dtype: self.dtype,
            tensors: self.entries.iter().map(tensor).collect(),
            buffer: self.buffer,
        }
    }
}

/// Returns the range of a tensor within its vector, in bytes.
fn place(entry: &TensorEntry, width: usize) -> Range<usize> {
    let begin = entry.offset.unsigned_abs() as usize * width;
    begin..begin + entry.n_elements() * width
}

impl FileOrderedState {
    pub fn tensor_refs(&self) -> TensorRefs<'_> {
        let tensors = self.tensors.iter().map(|tensor| TensorRef {
            name: &tensor.0,
            dtype: self.dtype,
            shape: &tensor.1,
            bytes: &self.buffer.bytes[tensor.2.clone()],
        });
        TensorRefs {
            step: self.step,
            tensors: tensors.collect(),
        }
    }
}

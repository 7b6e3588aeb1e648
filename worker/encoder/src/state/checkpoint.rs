//! Writes checkpoints, and loads them into a state.
//!
//! [`load`] streams, because a resume waits for it. It reads each block once, and several threads process the
//! block while it is in the processor's cache: one hashes the state, one copies the tensors into place, and
//! one hashes the file if necessary. No second copy of the state is made.
//!
//! The digest of the state covers the step, and each tensor's name, type, shape and bytes. If the file's
//! header is exactly the one that m2t writes for these, this digest verifies the whole file, too, unless that
//! has an online probe.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread;

use m2t_common::Recipe;
use m2t_common::protocol::manifest::{Manifest, STATE_FILE};
use m2t_common::protocol::report::CheckpointReport;
use m2t_torch::put_bytes;
use m2t_weights::checkpoint::file;
use m2t_weights::checkpoint::read::{damaged, require_file, require_state, unreadable, verify_others};
pub use m2t_weights::checkpoint::{CheckpointError, CheckpointMetadata, find, manifest, read};
use m2t_weights::snapshot::{ONLINE_PROBE, SnapshotError, StateDigest, TensorRefs, TensorType};
use m2t_weights::tensor_table::{TensorEntry, TensorRow};
use safetensors::tensor::{Metadata, TensorInfo};
use tch::Tensor;

use crate::progress;
use crate::state::State;

const BLOCK: usize = 1 << 20;
/// Blocks that may wait for each thread. With `N_BLOCKS` in rotation, the reader finds an unused one.
const QUEUED_BLOCKS: usize = 2;
const N_BLOCKS: usize = QUEUED_BLOCKS + 3;
/// Largest header that the safetensors library accepts, in bytes.
const LARGEST_HEADER: u64 = 100_000_000;

#[derive(Debug, thiserror::Error)]
pub enum LoadError {
    #[error(transparent)]
    Checkpoint(#[from] CheckpointError),
    #[error(transparent)]
    State(#[from] SnapshotError),
}

/// Writes the tensors durably below `folder`, the run's `checkpoints/`, and counts as progress.
pub fn write(
    folder: &Path,
    tensors: &TensorRefs<'_>,
    metadata: &CheckpointMetadata,
) -> Result<CheckpointReport, CheckpointError> {
    m2t_weights::checkpoint::write(folder, tensors, metadata, progress::made)
}

/// Reads the checkpoint in `folder` into `state`. Returns the state only if the whole checkpoint is verified.
pub fn load(folder: &Path, manifest: &Manifest, mut state: State) -> Result<State, LoadError> {
    let expected = verify_others(folder, manifest)?;
    let mut state_file = File::open(folder.join(STATE_FILE)).map_err(unreadable(folder))?;
    let header = header(&mut state_file).map_err(unreadable(folder))?;
    let tensors = tensors(&header).map_err(|problem| damaged(folder, format!("{STATE_FILE}: {problem}")))?;

    let probe = online_probe_shape(&tensors);
    state.blank_online_probe(probe);
    let rows = state.rows(state.statistics.local_vectors());
    let (targets, misfit) = match targets(&state, &tensors) {
        Ok(targets) => (targets, None),
        // Reported only if the checkpoint is undamaged, because damage can look like another network.
        Err(misfit) => (vec![None; tensors.len()], Some(misfit)),
    };
    let is_covered = tensors.iter().all(|(name, _)| name != ONLINE_PROBE);
    let canonical =
        is_covered && file::header(manifest.step, tensors.clone()).is_ok_and(|canonical| canonical == header);
    let plan = ReadPlan { tensors, targets };

    thread::scope(|scope| {
        let (to_state, of_state) = sync_channel(QUEUED_BLOCKS);
        let (to_tensors, of_tensors) = sync_channel(QUEUED_BLOCKS);
        let mut senders = vec![to_state, to_tensors];
        let plan = &plan;
        let header = &header;

        let file_digest = if canonical {
            None
        } else {
            let (to_file, of_file) = sync_channel(QUEUED_BLOCKS);
            senders.push(to_file);
            Some(scope.spawn(move || hash_file(header, of_file)))
        };
        let read = scope.spawn(move || plan.read(&mut state_file, &senders));
        let state_digest = scope.spawn(|| plan.hash_state(StateDigest::of(manifest.step), of_state));
        plan.put(rows, of_tensors);

        let size = header.len() as u64 + read.join().expect(NO_PANIC).map_err(unreadable(folder))?;
        if let Some(file) = expected {
            let digest = file_digest.map(|hashing| hashing.join().expect(NO_PANIC));
            require_file(folder, Some(file), size, digest.as_ref().unwrap_or(&file.blake3))?;
        }
        require_state(folder, manifest, &state_digest.join().expect(NO_PANIC))
    })?;

    if let Some(misfit) = misfit {
        return Err(misfit.into());
    }
    state.step = manifest.step;
    Ok(state)
}

const NO_PANIC: &str = "reading and hashing do not panic";

#[derive(Clone, Debug, Default)]
struct ReadBlock {
    tensor: usize,
    /// Position in the tensor, in bytes.
    begin: usize,
    bytes: Vec<u8>,
}

struct ReadPlan {
    /// In file order.
    tensors: Vec<(String, TensorInfo)>,
    /// Position in the state; `None` for tensors that this device does not keep.
    targets: Vec<Option<TensorEntry>>,
}

impl ReadPlan {
    /// Sends every tensor to all `senders`, block by block. Returns the data's length, including any surplus.
    fn read(&self, file: &mut File, senders: &[SyncSender<Arc<ReadBlock>>]) -> io::Result<u64> {
        let mut blocks = Vec::from_iter((0..N_BLOCKS).map(|_| Arc::new(ReadBlock::default())));
        let mut n_blocks = 0;
        let mut n_bytes = 0;
        for (tensor, (_, info)) in self.tensors.iter().enumerate() {
            let (first, end) = info.data_offsets;
            let at_once = self.unit(tensor) * (BLOCK / self.unit(tensor)).max(1);
            for begin in (0..end - first).step_by(at_once) {
                let slot = &mut blocks[n_blocks % N_BLOCKS];
                let block = Arc::make_mut(slot);
                block.tensor = tensor;
                block.begin = begin;

                let n = at_once.min(end - first - begin);
                block.bytes.clear();
                let n_read = file.take(n as u64).read_to_end(&mut block.bytes)?;
                n_bytes += n_read as u64;
                if n_read < n {
                    return Ok(n_bytes);
                }

                n_blocks += 1;
                for sender in senders {
                    // The receivers run until the last block, so this does not fail.
                    let _ = sender.send(Arc::clone(slot));
                }
            }
        }

        Ok(n_bytes + io::copy(file, &mut io::sink())?)
    }

    /// Returns the size in bytes of the units into which a tensor may be split.
    fn unit(&self, tensor: usize) -> usize {
        let width = self.tensors[tensor].1.dtype.bitsize().div_ceil(8);
        let unit = self.targets[tensor]
            .as_ref()
            .map_or(1, |entry| entry.memory_order().unit());
        unit * width
    }

    fn hash_state(&self, mut digest: StateDigest, blocks: Receiver<Arc<ReadBlock>>) -> String {
        for block in blocks {
            let (name, info) = &self.tensors[block.tensor];
            if name == ONLINE_PROBE {
                continue;
            }

            if block.begin == 0 {
                digest.begin(name, info.dtype, &info.shape);
            }
            digest.add(&block.bytes);
        }
        digest.text()
    }

    fn put(&self, mut rows: Vec<TensorRow<Tensor>>, blocks: Receiver<Arc<ReadBlock>>) {
        let mut turned = Vec::new();
        for block in blocks {
            if let Some(entry) = &self.targets[block.tensor] {
                let vector = &mut rows[entry.row].vector;
                let width = vector.kind().elt_size_in_bytes();
                let first = entry.offset.unsigned_abs() as usize + block.begin / width;
                let bytes = entry.memory_order().to_vector(&block.bytes, width, &mut turned);
                put_bytes(vector, first, bytes);
            }
        }
    }
}

fn hash_file(header: &[u8], blocks: Receiver<Arc<ReadBlock>>) -> String {
    let mut hasher = blake3::Hasher::new();
    hasher.update(header);
    for block in blocks {
        hasher.update(&block.bytes);
    }
    hasher.finalize().to_hex().to_string()
}

/// Reads the file's header with its length prefix, or less if the file ends early.
fn header(file: &mut File) -> io::Result<Vec<u8>> {
    let mut header = Vec::new();
    file.take(8).read_to_end(&mut header)?;
    if let Ok(n) = header.as_slice().try_into().map(u64::from_le_bytes) {
        file.take(n.min(LARGEST_HEADER)).read_to_end(&mut header)?;
    }
    Ok(header)
}

fn tensors(header: &[u8]) -> Result<Vec<(String, TensorInfo)>, String> {
    let json = header.get(8..).unwrap_or_default();
    let metadata: Metadata = serde_json::from_slice(json).map_err(|e| e.to_string())?;
    let info = |name: String| metadata.info(&name).map(|info| (name, info.clone()));
    Ok(metadata.offset_keys().into_iter().filter_map(info).collect())
}

/// The header is not verified yet, so a shape that no run writes gets no memory.
fn online_probe_shape(tensors: &[(String, TensorInfo)]) -> Option<[i64; 2]> {
    let (_, info) = tensors.iter().find(|(name, _)| name == ONLINE_PROBE)?;
    let [n_rows, n_columns] = info.shape[..].try_into().ok()?;
    let is_possible = usize::saturating_mul(n_rows, n_columns) as u64 <= 4 * Recipe::MOST_PROBE_WEIGHTS;
    is_possible.then_some([n_rows as i64, n_columns as i64])
}

/// Returns where each tensor goes. Fails if one that the state needs is missing or has another shape.
fn targets(
    state: &State,
    tensors: &[(String, TensorInfo)],
) -> Result<Vec<Option<TensorEntry>>, SnapshotError> {
    let entries = state.entries_in(|wanted| {
        let (_, TensorInfo { dtype, shape, .. }) = tensors.iter().find(|(name, _)| name == wanted)?;
        Some(TensorType { dtype: *dtype, shape })
    })?;
    let target = |name: &String| entries.iter().find(|entry| entry.name == *name).cloned();
    Ok(tensors.iter().map(|(name, _)| target(name)).collect())
}

#[cfg(test)]
mod tests;

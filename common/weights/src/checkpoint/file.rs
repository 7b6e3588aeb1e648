//! Writes a state as a safetensors file, streamed from memory while it is hashed.
//!
//! A checkpoint has digests of the file, of the state and of its networks, which cover different bytes. Each takes about as
//! long as writing, so all run in parallel. The hashed bytes are the written ones, so the file is never read again.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::path::Path;
use std::thread;

use m2t_common::Step;
use m2t_common::protocol::manifest::{FileEntry, NetworkDigests};
use m2t_system::WriteBack;
use safetensors::SafeTensorError;
use safetensors::tensor::{Metadata, TensorInfo};

use super::part::NetworkHashers;
use crate::safetensors_file::{arrange, framed};
use crate::snapshot::{TensorRef, TensorRefs};

const AT_ONCE: usize = 1 << 20;
const NO_PANIC: &str = "hashing bytes in memory does not panic";

pub struct WrittenFile {
    pub entry: FileEntry,
    pub state_digest: String,
    pub network_digests: NetworkDigests,
}

pub fn write(path: &Path, pieces: &TensorRefs<'_>, worked: fn()) -> io::Result<WrittenFile> {
    let mut tensors = pieces.tensors.clone();
    let header = header(pieces.step, arrange(&mut tensors)).map_err(io::Error::other)?;
    let file = File::create_new(path)?;

    thread::scope(|scope| {
        let state_digest = scope.spawn(|| pieces.digest());
        let file_digest = scope.spawn(|| digest(&header, &tensors));
        let networks = scope.spawn(|| {
            let mut hashers = NetworkHashers::of(pieces.step);
            pieces.tensors.iter().for_each(|tensor| hashers.add(tensor));
            hashers
        });
        let size = stream(&file, &header, &tensors, worked)?;
        file.sync_all()?;

        let state_digest = state_digest.join().expect(NO_PANIC);
        let name = path.file_name().unwrap_or_default();
        Ok(WrittenFile {
            entry: FileEntry {
                name: name.to_string_lossy().into_owned(),
                size,
                blake3: file_digest.join().expect(NO_PANIC),
            },
            network_digests: networks.join().expect(NO_PANIC).finish(&state_digest),
            state_digest,
        })
    })
}

/// Returns the file's header: its length, then JSON with the step and each tensor's type, shape and position.
///
/// The library serialises it. Its order of keys differs from that in other files of m2t, and is a part of the file's digest.
pub fn header(step: Step, infos: Vec<(String, TensorInfo)>) -> Result<Vec<u8>, SafeTensorError> {
    let about = HashMap::from([("step".to_owned(), step.to_string())]);
    Ok(framed(serde_json::to_vec(&Metadata::new(Some(about), infos)?)?))
}

fn digest(header: &[u8], tensors: &[TensorRef<'_>]) -> String {
    let mut hasher = blake3::Hasher::new();
    hasher.update(header);
    for tensor in tensors {
        hasher.update(tensor.bytes);
    }
    hasher.finalize().to_hex().to_string()
}

fn stream(file: &File, header: &[u8], tensors: &[TensorRef<'_>], worked: fn()) -> io::Result<u64> {
    let mut into = BufWriter::with_capacity(AT_ONCE, file);
    into.write_all(header)?;

    let mut end = header.len() as u64;
    let mut write_back = WriteBack::default();
    for tensor in tensors {
        into.write_all(tensor.bytes)?;
        worked();
        end += tensor.bytes.len() as u64;
        write_back.reach(file, end);
    }

    into.flush()?;
    Ok(end)
}

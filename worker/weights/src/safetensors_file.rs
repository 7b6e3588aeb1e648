//! Reads and writes safetensors files piece by piece, so that none has to fit into memory.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::Path;

use safetensors::Dtype;
use safetensors::tensor::{Metadata, TensorInfo};
use serde_json::json;

use crate::snapshot::{NamedBytes, TensorRef};

/// The limit of the safetensors library, in bytes.
const LARGEST_HEADER: u64 = 100_000_000;
/// Alignment of the data, in bytes.
const ALIGNMENT: usize = 8;

pub(crate) struct SafetensorsFile {
    pub(crate) file: File,
    pub(crate) header: Metadata,
    /// Position of the first tensor.
    pub(crate) start: u64,
}

impl SafetensorsFile {
    /// Returns `None` for anything but a regular file whose header is valid and fits its size.
    pub(crate) fn open(path: &Path) -> io::Result<Option<Self>> {
        let about = path.metadata()?;
        if !about.is_file() || about.len() < 8 {
            return Ok(None);
        }

        let file = File::open(path)?;
        let mut length = [0; 8];
        file.read_exact_at(&mut length, 0)?;
        let length = u64::from_le_bytes(length);
        if length > LARGEST_HEADER.min(about.len() - 8) {
            return Ok(None);
        }

        let mut json = vec![0; length as usize];
        file.read_exact_at(&mut json, 8)?;
        let start = 8 + length;
        let header = serde_json::from_slice::<Metadata>(&json).ok();
        let header = header.filter(|header| header.data_len() as u64 == about.len() - start);
        Ok(header.map(|header| Self { file, header, start }))
    }

    pub(crate) fn bytes(&self, tensor: &TensorInfo) -> io::Result<Vec<u8>> {
        let (begin, end) = tensor.data_offsets;
        let mut bytes = vec![0; end - begin];
        self.file.read_exact_at(&mut bytes, self.start + begin as u64)?;
        Ok(bytes)
    }

    pub(crate) fn about(&self, key: &str) -> Option<&String> {
        self.header.metadata().as_ref()?.get(key)
    }
}

/// Returns the header of a file whose tensors follow in this order.
pub(crate) fn header<'a>(
    tensors: impl IntoIterator<Item = (&'a str, Dtype, &'a [usize])>,
    about: &BTreeMap<&str, String>,
) -> io::Result<Vec<u8>> {
    // The library writes the metadata in random order, but equal contents must be equal files.
    let mut header = BTreeMap::from([("__metadata__", json!(about))]);
    let mut end = 0;
    for (name, dtype, shape) in tensors {
        let begin = end;
        end += shape.iter().product::<usize>() * dtype.bitsize() / 8;
        let info = TensorInfo {
            dtype,
            shape: shape.to_vec(),
            data_offsets: (begin, end),
        };
        header.insert(name, json!(info));
    }

    Ok(framed(serde_json::to_vec(&header)?))
}

/// Pads a header to `at_least` bytes. Returns `None` if the library would not read so long a header.
pub(crate) fn padded(header: &[u8], at_least: usize) -> Option<Vec<u8>> {
    let mut json = header[8..].to_vec();
    json.resize(at_least.max(header.len()) - 8, b' ');
    (json.len() as u64 <= LARGEST_HEADER).then(|| framed(json))
}

/// Pads the JSON of a header, and puts its length first.
pub(crate) fn framed(mut json: Vec<u8>) -> Vec<u8> {
    json.resize(json.len().next_multiple_of(ALIGNMENT), b' ');
    [&(json.len() as u64).to_le_bytes()[..], &json].concat()
}

/// Sorts tensors like the safetensors library, and returns their positions.
pub(crate) fn arrange(tensors: &mut [TensorRef<'_>]) -> Vec<(String, TensorInfo)> {
    tensors.sort_by(|one, other| other.dtype.cmp(&one.dtype).then(one.name.cmp(other.name)));

    let mut infos = Vec::with_capacity(tensors.len());
    let mut end = 0;
    for tensor in tensors {
        let begin = end;
        end += tensor.bytes.len();
        let info = TensorInfo {
            dtype: tensor.dtype,
            shape: tensor.shape.to_vec(),
            data_offsets: (begin, end),
        };
        infos.push((tensor.name.to_owned(), info));
    }
    infos
}

pub(crate) fn write(
    tensors: &[(String, NamedBytes)],
    about: &BTreeMap<&str, String>,
    into: impl Write,
) -> io::Result<()> {
    let mut into = BufWriter::with_capacity(1 << 20, into);
    let mut tensors: Vec<_> = tensors.iter().map(|(name, tensor)| tensor.named(name)).collect();
    arrange(&mut tensors);

    let shapes = tensors.iter().map(|one| (one.name, one.dtype, one.shape));
    into.write_all(&header(shapes, about)?)?;
    for tensor in tensors {
        into.write_all(tensor.bytes)?;
    }
    into.flush()
}

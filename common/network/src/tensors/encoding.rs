//! Encodes tensors in the format safetensors, piece by piece and with equal bytes for equal contents.

use std::collections::BTreeMap;
use std::io::{self, BufWriter, Write};

use safetensors::Dtype;
use safetensors::tensor::TensorInfo;
use serde_json::json;

use super::{NamedBytes, TensorRef};

/// Alignment of the data, in bytes.
const ALIGNMENT: usize = 8;

/// Returns the header of a file whose tensors follow in this order.
pub fn header<'a>(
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

/// Pads the JSON of a header, and puts its length first.
pub fn framed(mut json: Vec<u8>) -> Vec<u8> {
    json.resize(json.len().next_multiple_of(ALIGNMENT), b' ');
    [&(json.len() as u64).to_le_bytes()[..], &json].concat()
}

/// Sorts tensors like the safetensors library, and returns their positions.
pub fn arrange(tensors: &mut [TensorRef<'_>]) -> Vec<(String, TensorInfo)> {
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

pub fn write(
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

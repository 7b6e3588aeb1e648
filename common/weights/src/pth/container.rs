//! The two formats of a `.pth` file: finds the pickle, and the bytes of each storage.
//!
//! - The zip, since PyTorch 1.6: uncompressed records `NAME/data.pkl`, `NAME/byteorder`, and per storage
//!   `NAME/data/KEY`.
//! - The older stream: pickles of a magic number, a version, facts on the machine, the saved object, and the
//!   list of storage keys. For each key follow the number of elements, in eight bytes, and the elements.

use std::collections::BTreeMap;
use std::io::{self, Cursor, Read, Seek};
use std::ops::Range;

use zip::read::{ArchiveOffset, Config};
use zip::result::ZipError;
use zip::{CompressionMethod, ZipArchive};

use super::graph::Object;
use super::problem::{Parsed, PthProblem, PthProblem::Nonsense};
use super::write::ABOUT;
use super::{Archive, unpickler};

pub(super) const ZIP: &[u8] = b"PK\x03\x04";
/// Pickle of the magic number 0x1950a86a20f9469cfc6c.
pub(super) const STREAM: &[u8] = b"\x80\x02\x8a\x0a\x6c\xfc\x9c\x46\xf9\x20\x6a\xa8\x50\x19.";
/// The last version of the stream that PyTorch wrote.
const STREAM_VERSION: i64 = 1001;
const PICKLE: &[u8] = b"\x80";
const TAR: (usize, &[u8]) = (257, b"ustar");

pub(super) fn parse(bytes: Vec<u8>) -> Parsed<Archive> {
    if bytes.starts_with(ZIP) {
        zip(bytes)
    } else if bytes.starts_with(STREAM) {
        stream(bytes)
    } else if bytes.starts_with(PICKLE) {
        Err(PthProblem::PlainPickle)
    } else if bytes.get(TAR.0..).is_some_and(|rest| rest.starts_with(TAR.1)) {
        Err(PthProblem::Tar)
    } else {
        Err(PthProblem::NotPyTorch)
    }
}

impl From<ZipError> for PthProblem {
    fn from(error: ZipError) -> Self {
        Self::Zip(error.to_string())
    }
}

/// Opens a zip that begins with its first record. The crate's search for another beginning overlooks the 76 bytes of zip64 records that
/// PyTorch always writes, and so misreads a directory whose first entry has that length.
pub(crate) fn open_zip<R: Read + Seek>(reader: R) -> Result<ZipArchive<R>, ZipError> {
    let config = Config {
        archive_offset: ArchiveOffset::Known(0),
    };
    ZipArchive::with_config(config, reader)
}

fn zip(bytes: Vec<u8>) -> Parsed<Archive> {
    let missing = |what: &str| PthProblem::NoRecord(what.to_owned());
    let mut archive = open_zip(Cursor::new(bytes.as_slice()))?;
    let numbers: BTreeMap<String, usize> = (0..archive.len())
        .filter_map(|i| Some((archive.name_for_index(i)?.ok()?.into_owned(), i)))
        .collect();

    let is_whole = |name: &&String| name.ends_with("/data.pkl") && name.matches('/').count() == 1;
    let pickle = numbers.keys().find(is_whole).ok_or(missing("data.pkl"))?;
    let name = pickle.trim_end_matches("data.pkl");
    if numbers.contains_key(&format!("{name}constants.pkl")) {
        return Err(PthProblem::TorchScript);
    }

    let mut record = |what: &str| {
        let number = numbers.get(&format!("{name}{what}"));
        let found = number.map(|&i| record(&mut archive, i, what, bytes.len()));
        found.transpose()
    };
    if record("byteorder")?.is_some_and(|order| &bytes[order] != b"little") {
        return Err(PthProblem::ByteOrder);
    }

    let pickle = record("data.pkl")?.ok_or_else(|| missing("data.pkl"))?;
    let (mut graph, _) = unpickler::run(&bytes[..pickle.end], pickle.start)?;

    let mut n_left = bytes.len();
    for storage in &mut graph.storages {
        let what = format!("data/{}", storage.key);
        storage.range = record(&what)?.ok_or_else(|| missing(&what))?;
        let found = storage.range.len();
        let expected = storage.n_bytes();
        if found != expected {
            let key = storage.key.clone();
            return Err(PthProblem::StorageSize { key, found, expected });
        }
        // Each range is read once to verify it. If their total length exceeds the file's, they overlap.
        n_left = n_left.checked_sub(found).ok_or(PthProblem::Overlap)?;
    }

    let about = record(ABOUT)?;
    Ok(Archive { bytes, graph, about })
}

/// Verifies a record's checksum, and returns the range of its bytes in a file of this length.
fn record(zip: &mut ZipArchive<Cursor<&[u8]>>, i: usize, what: &str, length: usize) -> Parsed<Range<usize>> {
    let damaged = || PthProblem::Damaged(what.to_owned());
    let file = zip.by_index_raw(i)?;
    let size = file.size();
    if file.compression() != CompressionMethod::Stored || file.encrypted() || size != file.compressed_size() {
        return Err(PthProblem::NotStored(what.to_owned()));
    }

    let fits = |begin: &u64| begin.saturating_add(size) <= length as u64;
    let begin = file.data_start().filter(fits).ok_or_else(damaged)?;
    drop(file);

    // The reader compares the checksum at the end.
    match io::copy(&mut zip.by_index(i)?, &mut io::sink()) {
        Ok(n) if n == size => Ok(begin as usize..(begin + size) as usize),
        _ => Err(damaged()),
    }
}

fn stream(bytes: Vec<u8>) -> Parsed<Archive> {
    const NO_KEYS: PthProblem = Nonsense("no list of storages");
    let (mut graph, at) = unpickler::run(&bytes, skip_preamble(&bytes)?)?;
    let (list, mut at) = unpickler::run(&bytes, at)?;
    let Object::List(keys) = list.node(&bytes, list.root).object() else {
        return Err(NO_KEYS);
    };

    let known: BTreeMap<_, _> = graph.storages.iter().map(|s| (s.key.as_str(), s)).collect();
    let mut ranges = BTreeMap::new();
    for &key in keys {
        let key = list.node(&bytes, key).text().ok_or(NO_KEYS)?;
        let storage = known.get(key).ok_or(Nonsense("a storage without a tensor"))?;
        let (counted, rest) = bytes[at..].split_first_chunk().ok_or(PthProblem::Cut)?;
        if u64::from_le_bytes(*counted) != storage.n_elements as u64 {
            return Err(Nonsense("a storage whose length is not that of its pickle"));
        }
        let begin = at + counted.len();
        at = begin + rest.get(..storage.n_bytes()).ok_or(PthProblem::Cut)?.len();
        ranges.insert(key, begin..at);
    }

    for storage in &mut graph.storages {
        let range = ranges.remove(storage.key.as_str());
        storage.range = range.ok_or_else(|| PthProblem::NoRecord(format!("storage {}", storage.key)))?;
    }
    Ok(Archive {
        bytes,
        graph,
        about: None,
    })
}

/// Checks a stream's version and its facts, a dict such as {"little_endian": True, …}. Returns their end.
fn skip_preamble(bytes: &[u8]) -> Parsed<usize> {
    let (version, at) = unpickler::run(bytes, STREAM.len())?;
    if version.node(bytes, version.root).number() != Some(STREAM_VERSION) {
        return Err(Nonsense("an unknown version of the older format"));
    }

    let (facts, at) = unpickler::run(bytes, at)?;
    let facts = facts.node(bytes, facts.root);
    match facts.get("little_endian") {
        Some(value) if *value.object() == Object::Bool(true) => Ok(at),
        _ if facts.entries().is_some() => Err(PthProblem::ByteOrder),
        _ => Err(Nonsense("no facts on the machine that wrote the file")),
    }
}

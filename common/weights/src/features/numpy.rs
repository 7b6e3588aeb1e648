//! Reads NumPy's `.npy`, and `.npz`, which is a zip of such files, as streams, and writes the header of an `.npy`. Nothing is
//! unpickled.
//!
//! `npyz` is not used, because its parser of headers takes exponential time on nested braces, and does not limit their length.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::ops::Range;
use std::path::Path;

use flate2::CrcReader;
use flate2::read::DeflateDecoder;
use safetensors::Dtype;
use zip::CompressionMethod;

const MAGIC: &[u8] = b"\x93NUMPY";
/// Of the elements, in bytes.
const ALIGNMENT: usize = 64;
/// NumPy's own limit is a tenth of this.
const LONGEST_HEADER: u64 = 100_000;

/// An array, and where its bytes lie.
#[derive(Clone, Debug)]
pub(super) struct Array {
    pub(super) name: String,
    pub(super) element: Element,
    pub(super) shape: Vec<usize>,
    /// Whether the first index changes fastest.
    pub(super) is_fortran: bool,
    place: Place,
    /// Bytes before the first element.
    n_header: u64,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Element {
    Float(Dtype),
    /// So many characters of four bytes, padded with zeros.
    Characters(usize),
    /// So many bytes, padded with zeros.
    Bytes(usize),
    /// With its name in the file.
    Other(String),
}

#[derive(Clone, Debug)]
struct Place {
    range: Range<u64>,
    is_deflated: bool,
    crc: Option<u32>,
}

impl Array {
    /// For an array of another format, whose elements are `range` of its file.
    pub(super) fn plain(element: Element, shape: Vec<usize>, range: Range<u64>) -> Self {
        Self {
            name: String::new(),
            element,
            shape,
            is_fortran: false,
            place: Place::plain(range),
            n_header: 0,
        }
    }

    /// Returns the arrays of a file; `None` if it has another format.
    pub(super) fn all_in(path: &Path) -> io::Result<Option<Vec<Self>>> {
        let mut file = File::open(path)?;
        let mut first = Vec::new();
        Read::by_ref(&mut file)
            .take(MAGIC.len() as u64)
            .read_to_end(&mut first)?;
        if first == MAGIC {
            let place = Place::plain(0..file.metadata()?.len());
            return Ok(Some(vec![Self::at(path, String::new(), place)?]));
        }

        let mut archive = match crate::pth::open_zip(file) {
            Ok(archive) => archive,
            Err(error) if path.extension().is_some_and(|end| end == "npz") => return Err(invalid(error)),
            Err(_) => return Ok(None),
        };

        let mut arrays = Vec::new();
        for number in 0..archive.len() {
            let name = archive
                .name_for_index(number)
                .and_then(Result::ok)
                .unwrap_or_default();
            let Some(name) = name.strip_suffix(".npy").map(str::to_owned) else {
                return Ok(None);
            };

            let member = archive.by_index_raw(number).map_err(invalid)?;
            let start = member.data_start().unwrap_or_default();
            let place = Place {
                range: start..start.saturating_add(member.compressed_size()),
                is_deflated: member.compression() != CompressionMethod::STORE,
                crc: Some(member.crc32()),
            };
            arrays.push(Self::at(path, name, place)?);
        }
        Ok(Some(arrays))
    }

    fn at(path: &Path, name: String, place: Place) -> io::Result<Self> {
        let mut bytes = place.open(path)?;
        let mut first = [0; 8];
        bytes.read_exact(&mut first)?;
        let n_length = if first[MAGIC.len()] == 1 { 2 } else { 4 };
        let mut length = [0; 4];
        bytes.read_exact(&mut length[..n_length])?;
        let length = u64::from(u32::from_le_bytes(length));
        let header = io::read_to_string(bytes.take(length.min(LONGEST_HEADER)))?;

        let value = |key: &str, [open, close]: [char; 2]| {
            Some(header.split_once(key)?.1.split_once(open)?.1.split_once(close)?.0)
        };
        let sides = value("'shape':", ['(', ')'])
            .map(|all| all.split(',').map(str::trim).filter(|side| !side.is_empty()));
        let shape = sides.and_then(|sides| sides.map(|side| side.parse().ok()).collect());
        let read = shape
            .zip(value("'descr':", ['\''; 2]))
            .filter(|_| first.starts_with(MAGIC));
        let (shape, element) = read.ok_or_else(|| invalid("its header is not NumPy's"))?;

        Ok(Self {
            name,
            element: Element::named(element),
            shape,
            is_fortran: header.contains("'fortran_order': True"),
            place,
            n_header: (first.len() + n_length) as u64 + length,
        })
    }

    /// Lets `read` take the elements, and then verifies them where the file allows that.
    pub(super) fn read<T>(
        &self,
        path: &Path,
        read: impl FnOnce(&mut dyn Read) -> io::Result<T>,
    ) -> io::Result<T> {
        let mut bytes = BufReader::with_capacity(1 << 20, CrcReader::new(self.place.open(path)?));
        io::copy(&mut bytes.by_ref().take(self.n_header), &mut io::sink())?;
        let result = read(&mut bytes)?;

        let n_left = io::copy(&mut bytes, &mut io::sink())?;
        if n_left > 0 {
            return Err(invalid("it has more bytes than its header states"));
        }
        let found = bytes.get_ref().crc().sum();
        if self.place.crc.is_some_and(|crc| crc != found) {
            return Err(invalid("its checksum is wrong"));
        }
        Ok(result)
    }
}

impl Element {
    fn named(name: &str) -> Self {
        let length = |prefix| {
            name.strip_prefix(prefix)?
                .parse()
                .ok()
                .filter(|n| (1..=1 << 16).contains(n))
        };
        match (name, length("<U"), length("|S")) {
            ("<f2", ..) => Self::Float(Dtype::F16),
            ("<f4", ..) => Self::Float(Dtype::F32),
            ("<f8", ..) => Self::Float(Dtype::F64),
            (_, Some(n), _) => Self::Characters(n),
            (_, _, Some(n)) => Self::Bytes(n),
            _ => Self::Other(name.to_owned()),
        }
    }
}

impl Place {
    fn plain(range: Range<u64>) -> Self {
        Self {
            range,
            is_deflated: false,
            crc: None,
        }
    }

    fn open(&self, path: &Path) -> io::Result<Box<dyn Read>> {
        let mut file = File::open(path)?;
        file.seek(SeekFrom::Start(self.range.start))?;
        let own = file.take(self.range.end - self.range.start);
        Ok(if self.is_deflated {
            Box::new(DeflateDecoder::new(own))
        } else {
            Box::new(own)
        })
    }
}

/// Returns a header in version 1.0 of the format. `kind` is NumPy's name of the element type, such as `<f4`. The elements must
/// follow in row-major order.
pub(super) fn header(kind: &str, shape: &[usize]) -> Vec<u8> {
    let sides: String = shape.iter().map(|side| format!("{side}, ")).collect();
    let said = format!("{{'descr': '{kind}', 'fortran_order': False, 'shape': ({sides}), }}");

    let mut header = [MAGIC, &[1, 0]].concat();
    let before = header.len() + size_of::<u16>();
    let whole = (before + said.len() + 1).next_multiple_of(ALIGNMENT);
    let length = u16::try_from(whole - before).expect("a type and a few sides are short");

    header.extend(length.to_le_bytes());
    header.extend(said.as_bytes());
    header.resize(whole - 1, b' ');
    header.push(b'\n');
    header
}

fn invalid(error: impl Into<Box<dyn std::error::Error + Send + Sync>>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

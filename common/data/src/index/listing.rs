//! Listings: files that name every sample of a data set.
//!
//! A run is bound to one listing, and a resume trains on its samples. A machine with other data gets an error that names
//! the first difference.
//!
//! ```text
//! m2t data listing 1
//! class n01440764
//! 13697 n01440764_10026.JPEG
//! ```
//! Version 2 begins with a line `label NAME` for each label, and is written only if the data states these.
//!
//! The file is gzip-compressed text in the order of the index: sizes in bytes, and paths relative to the
//! class folder. A backslash, a control character or a byte that is not UTF-8 is written `\xHH`. Contents are
//! not compared: folders with equal listings number the same samples and have equal [`Index::facts`].

use std::ffi::{OsStr, OsString};
use std::fs::File;
use std::io::{self, BufRead, BufReader, BufWriter, Write};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use flate2::Compression;
use flate2::bufread::GzDecoder;
use flate2::write::GzEncoder;
use itertools::EitherOrBoth::{Both, Left, Right};
use itertools::{Itertools, merge_join_by};

use super::{DraftFile, Index, IndexColumns, IndexDraft, IndexOrigin, Opener};
use crate::base::cache::Cache;
use crate::names::location::Location;
use crate::storage::volume::Volume;

const HEADER: &str = "m2t data listing 1";
const HEADER_WITH_LEGEND: &str = "m2t data listing 2";

#[derive(Debug, thiserror::Error)]
pub enum ListingError {
    #[error("the data listing {path} cannot be read; restore it, or remove it to have it written again")]
    Read { path: PathBuf, source: io::Error },
    #[error("{0} is not a data listing of this version of m2t; remove it to have it written again")]
    Header(PathBuf),
    #[error(
        "line {line} of the data listing {path} is invalid: {what}; restore it, or remove it to have it written again"
    )]
    Line {
        path: PathBuf,
        line: u64,
        what: &'static str,
    },
}

/// Returns the content of the listing of `index`.
pub fn encode(index: &Index) -> Vec<u8> {
    compress(index).expect("writing to memory cannot fail")
}

fn compress(index: &Index) -> io::Result<Vec<u8>> {
    let mut out = BufWriter::new(GzEncoder::new(Vec::new(), Compression::fast()));
    let legend = index.columns.legend();
    writeln!(
        out,
        "{}",
        if legend.is_empty() {
            HEADER
        } else {
            HEADER_WITH_LEGEND
        }
    )?;
    for name in legend {
        writeln!(out, "label {}", escape(name))?;
    }

    let mut files = index.entries().peekable();
    for (number, class) in (0u32..).zip(index.classes()) {
        writeln!(out, "class {}", escape(class))?;
        while let Some(entry) = files.next_if(|entry| entry.class == number) {
            writeln!(out, "{} {}", entry.size, escape(entry.below))?;
        }
    }

    out.into_inner()?.finish()
}

/// Returns the samples of a listing for their names and classes. Their files cannot be read.
pub fn index(listing: &Path) -> Result<Index, ListingError> {
    let folder = Location::of_folder(&Volume::default(), listing);
    Ok(Opener::new(&Cache::none()).of_columns(folder, read(listing)?, IndexOrigin::Kept))
}

/// Describes in one sentence how `index` ("here") differs from a listing ("there"); `None` if they are equal.
pub fn compare(index: &Index, listing: &Path) -> Result<Option<String>, ListingError> {
    Ok(difference(&index.columns, &read(listing)?))
}

/// Like [`compare`], with another index in the listing's place.
pub fn compare_indices(here: &Index, there: &Index) -> Option<String> {
    difference(&here.columns, &there.columns)
}

/// Names the first differing class, or else file, and counts the differing files if there are several.
fn difference(here: &IndexColumns, there: &IndexColumns) -> Option<String> {
    let mut first = merge_join_by(here.classes(), there.classes(), Ord::cmp).find_map(|pair| match pair {
        Left("") => Some("the images here are in no class folder".to_owned()),
        Right("") => Some("images are missing that are in no class folder".to_owned()),
        Left(name) => Some(format!("the class {} is only here", escape(name))),
        Right(name) => Some(format!("the class {} is missing here", escape(name))),
        Both(..) => None,
    });

    let mut counts = [(0u64, "missing here"), (0, "only here"), (0, "with another size")];
    let [(n_missing, _), (n_extra, _), (n_other_size, _)] = &mut counts;
    let pairs = merge_join_by(here.entries(), there.entries(), |a, b| a.order().cmp(&b.order()));
    for pair in pairs {
        let (n, what) = match pair.as_ref().map_any(|here| here.size, |there| there.size) {
            Both(here, there) if here == there => continue,
            Both(a, b) => (&mut *n_other_size, format!("has {a} bytes here and {b} there")),
            Left(_) => (&mut *n_extra, "is only here".to_owned()),
            Right(_) => (&mut *n_missing, "is missing here".to_owned()),
        };
        *n += 1;
        first.get_or_insert_with(|| format!("{} {what}", escape(pair.into_left().path())));
    }

    if *n_missing + *n_extra + *n_other_size <= 1 {
        return first;
    }
    let counts = counts.iter().filter(|(n, _)| *n > 0);
    let counts = counts.map(|(n, what)| format!("{n} {what}")).format(", ");
    Some(format!("{} (files in total: {counts})", first?))
}

pub(crate) fn read(path: &Path) -> Result<IndexColumns, ListingError> {
    let error = |source| ListingError::Read {
        path: path.to_owned(),
        source,
    };
    let file = File::open(path).map_err(error)?;
    let mut lines = BufReader::new(GzDecoder::new(BufReader::new(file))).split(b'\n');

    // Data that are not gzip at all belong to another kind of file, too.
    let headers = [HEADER, HEADER_WITH_LEGEND].map(str::as_bytes);
    if !matches!(lines.next(), Some(Ok(header)) if headers.contains(&&*header)) {
        return Err(ListingError::Header(path.to_owned()));
    }

    let mut draft = IndexDraft::default();
    for (line, text) in (2..).zip(lines) {
        if let Err(what) = take(&mut draft, &text.map_err(error)?) {
            let path = path.to_owned();
            return Err(ListingError::Line { path, line, what });
        }
    }
    Ok(draft.finish())
}

/// Parses a line after the header. The error is the reason for [`ListingError::Line`].
fn take(draft: &mut IndexDraft, line: &[u8]) -> Result<(), &'static str> {
    if let Some(name) = line.strip_prefix(b"label ") {
        let name = unescape(name).and_then(|name| name.into_string().ok());
        draft.legend.push(name.ok_or("the label's name is invalid")?);
        return Ok(());
    }

    let class = draft.classes.last_entry();
    if let Some(name) = line.strip_prefix(b"class ") {
        let name = unescape(name).and_then(|name| name.into_string().ok());
        let name = name.ok_or("the class name is invalid")?;
        if class.is_some_and(|last| *last.key() >= name) {
            return Err("the class is out of order");
        }
        draft.classes.insert(name, Vec::new());
        return Ok(());
    }

    let files = class.ok_or("a file precedes the first class")?.into_mut();
    let mut parts = line.splitn(2, |&byte| byte == b' ');
    let size = parts.next().and_then(|n| str::from_utf8(n).ok()?.parse().ok());
    let below = parts.next().and_then(unescape);
    let (size, below) = size.zip(below).ok_or("size or path is missing")?;

    if files.last().is_some_and(|last| last.below >= below) {
        return Err("the file is out of order");
    }
    files.push(DraftFile { below, size });
    Ok(())
}

/// Escapes a name or path so that it fits on one line. [`unescape`] restores the bytes.
fn escape(name: impl AsRef<OsStr>) -> String {
    let escaped = |byte: &u8| format!("\\x{byte:02x}");
    let mut text = String::with_capacity(name.as_ref().len());
    for chunk in name.as_ref().as_encoded_bytes().utf8_chunks() {
        for char in chunk.valid().chars() {
            if char == '\\' || char.is_control() {
                text.extend(char.to_string().as_bytes().iter().map(escaped));
            } else {
                text.push(char);
            }
        }
        text.extend(chunk.invalid().iter().map(escaped));
    }
    text
}

/// Reverses [`escape`]. Returns `None` if a backslash does not begin a complete escape.
fn unescape(text: &[u8]) -> Option<OsString> {
    let mut parts = text.split(|&byte| byte == b'\\');
    let mut bytes = parts.next()?.to_vec();
    for part in parts {
        let (digits, plain) = part.strip_prefix(b"x")?.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()?);
        bytes.extend_from_slice(plain);
    }
    Some(OsString::from_vec(bytes))
}

#[cfg(test)]
mod tests;

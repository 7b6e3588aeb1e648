//! Extracts the images of a parquet file as Hugging Face's `datasets` writes it: a column of images with `bytes` and
//! `path`, and a column of labels, whose names are in the metadata.

mod columns;
mod guarded;
mod schema;

use std::fs::File;
use std::io::{BufWriter, Write};
use std::path::{Path, PathBuf};

use m2t_pictures::formats::is_image;
use m2t_system::parallel::catch_panic_quietly;
use parquet::column::reader::ColumnReader;
use parquet::data_type::ByteArray;
use parquet::errors::ParquetError;
use parquet::file::reader::{FileReader, SerializedFileReader};

use super::members::{Content, Member};
use super::region::{FileRange, Flaw, Region};
use crate::base::file_names::is_hidden;
use crate::base::limits::check_inflation;
use crate::storage::place::{Framing, Place};
use columns::Columns;
use guarded::Guarded;

/// Longest name of a file on Linux, in bytes.
const MAX_FILE_NAME: usize = 255;
/// Bytes that a row counts for at least, so that a small file cannot declare endless rows.
const BYTES_PER_ROW: u64 = 256;

enum Value {
    Bytes(ByteArray),
    Number(i64),
    Null,
}

/// Writes the images one after another to `out`, and returns them as members of that file. An image without a name
/// is called after `stem` and its row.
pub(crate) fn extract(
    table: &FileRange,
    stem: &str,
    image_column: Option<&str>,
    out: File,
    reached: &mut dyn FnMut(u64),
) -> Result<(Vec<Member>, Columns), Flaw> {
    // The crate panics on some damaged files.
    let extracted = catch_panic_quietly(|| extract_rows(table, stem, image_column, out, reached));
    extracted.map_err(|panic| Flaw::damaged(format!("it is no valid parquet file ({panic})")))?
}

fn extract_rows(
    table: &FileRange,
    stem: &str,
    image_column: Option<&str>,
    out: File,
    reached: &mut dyn FnMut(u64),
) -> Result<(Vec<Member>, Columns), Flaw> {
    schema::check_depth(table)?;
    let reader = SerializedFileReader::new(Guarded(table.clone()))?;
    let columns = Columns::of(reader.metadata().file_metadata(), image_column)?;

    let mut out = BufWriter::with_capacity(1 << 20, out);
    let mut members = Vec::new();
    let mut offset = 0;
    for group in 0..reader.num_row_groups() {
        let group = reader.get_row_group(group)?;
        let open = |column| group.get_column_reader(column);
        let mut images = open(columns.image)?;
        let mut names = columns.name.map(open).transpose()?;
        let mut labels = columns.label.map(open).transpose()?;

        for _ in 0..group.metadata().num_rows() {
            let row = members.len();
            let Value::Bytes(image) = next(&mut images)? else {
                let problem = format!("its row {row} holds no image, at most the path of one");
                return Err(Flaw::Unsupported(problem));
            };
            let name = names.as_mut().map_or(Ok(Value::Null), next)?;
            let label = labels.as_mut().map_or(Ok(Value::Null), next)?;

            let size = image.len() as u64;
            let n_declared = offset + size + row as u64 * BYTES_PER_ROW;
            check_inflation(table.size(), n_declared).map_err(Flaw::Unsupported)?;
            out.write_all(image.data()).map_err(Flaw::Spool)?;

            members.push(Member {
                path: file_name(&name)
                    .unwrap_or_else(|| format!("{stem}-{row:08}.{}", extension(image.data())).into()),
                content: columns
                    .class(&label)?
                    .map_or(Content::File, |class| Content::Labelled(class.into())),
                size,
                place: Place {
                    framing: Framing::Bare,
                    offset,
                    stored: size,
                    ..Place::default()
                },
            });
            offset += size;
            reached(offset);
        }
    }

    out.flush().map_err(Flaw::Spool)?;
    Ok((members, columns))
}

/// Reads the value of the next row.
fn next(column: &mut ColumnReader) -> Result<Value, Flaw> {
    let levels = Some(&mut Vec::new());
    let (n_rows, value) = match column {
        ColumnReader::ByteArrayColumnReader(column) => {
            let mut values = Vec::new();
            let (n_rows, ..) = column.read_records(1, levels, None, &mut values)?;
            (n_rows, values.pop().map(Value::Bytes))
        }
        ColumnReader::Int64ColumnReader(column) => {
            let mut values = Vec::new();
            let (n_rows, ..) = column.read_records(1, levels, None, &mut values)?;
            (n_rows, values.pop().map(Value::Number))
        }
        ColumnReader::Int32ColumnReader(column) => {
            let mut values = Vec::new();
            let (n_rows, ..) = column.read_records(1, levels, None, &mut values)?;
            (n_rows, values.pop().map(|number| Value::Number(number.into())))
        }
        _ => unreachable!("only columns of bytes and whole numbers are chosen"),
    };

    if n_rows == 0 {
        return Err(Flaw::damaged("a column has fewer rows than the file declares"));
    }
    Ok(value.unwrap_or(Value::Null))
}

/// Returns the last name of a stored path, if an image can have it.
fn file_name(path: &Value) -> Option<PathBuf> {
    let Value::Bytes(path) = path else { return None };
    let name = Path::new(path.as_utf8().ok()?.rsplit(['/', '\\']).next()?);
    let bytes = name.as_os_str().as_encoded_bytes();
    let is_valid = bytes.len() <= MAX_FILE_NAME && !bytes.contains(&0) && !is_hidden(name.as_ref());
    (is_valid && is_image(name)).then(|| name.to_owned())
}

/// Decoders go by the content, and report what is no image.
fn extension(image: &[u8]) -> &'static str {
    let names = image::guess_format(image).map_or(&[][..], image::ImageFormat::extensions_str);
    let is_known = |name: &&str| is_image(&Path::new("image").with_extension(name));
    names.iter().copied().find(is_known).unwrap_or("jpg")
}

impl From<ParquetError> for Flaw {
    fn from(error: ParquetError) -> Self {
        match error {
            ParquetError::External(cause) => match cause.downcast::<std::io::Error>() {
                Ok(cause) => Self::from(*cause),
                Err(cause) => Self::damaged(cause.to_string()),
            },
            ParquetError::NYI(what) => Self::Unsupported(what),
            ParquetError::General(what) if what.starts_with("Disabled feature") => {
                let method = what.rsplit(' ').next().unwrap_or_default();
                Self::Unclear(format!(
                    "it is compressed with {method}, not with Snappy, gzip or Zstandard; write it again with \
                     pyarrow.parquet.write_table(pyarrow.parquet.read_table(FILE), NEW)"
                ))
            }
            error => Self::damaged(format!("it is truncated, or no valid parquet file ({error})")),
        }
    }
}

#[cfg(test)]
mod tests;

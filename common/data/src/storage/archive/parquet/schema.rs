//! Measures the nesting of a schema before the `parquet` crate, which has no limit, builds it by recursion.
//!
//! The footer is a struct in Thrift's compact protocol. Its schema is a flat list of elements, each with its number of children.

use std::io::{self, BufReader, Read};

use crate::base::limits::MAX_SCHEMA_DEPTH;
use crate::storage::archive::region::{FileRange, Flaw, Region, Stream};

/// The footer's length and the magic number.
const TRAILER: u64 = 8;
/// Ids of fields.
const SCHEMA: u64 = 2;
const N_CHILDREN: u64 = 5;

/// Types of Thrift's compact protocol.
const TRUE: u8 = 1;
const FALSE: u8 = 2;
const BYTE: u8 = 3;
const I16: u8 = 4;
const I64: u8 = 6;
const DOUBLE: u8 = 7;
const BINARY: u8 = 8;
const LIST: u8 = 9;
const SET: u8 = 10;
const STRUCT: u8 = 12;

struct Thrift<R>(R);

/// Leaves a damaged footer to the crate, which names the damage.
pub(super) fn check_depth(table: &FileRange) -> Result<(), Flaw> {
    let Some(end) = table.size().checked_sub(TRAILER) else {
        return Ok(());
    };
    let mut length = [0; 4];
    table.read(end, &mut length)?;

    let footer = Stream {
        region: table.clone(),
        position: end.saturating_sub(u32::from_le_bytes(length).into()),
    };
    if Thrift(BufReader::new(footer)).is_schema_deep() == Some(true) {
        return Err(Flaw::Unsupported(format!(
            "its columns are nested deeper than the limit of {MAX_SCHEMA_DEPTH} levels"
        )));
    }
    Ok(())
}

impl<R: Read> Thrift<R> {
    fn is_schema_deep(&mut self) -> Option<bool> {
        let mut id = 0;
        loop {
            let kind = self.field(&mut id)?;
            if id == SCHEMA {
                break;
            }
            self.skip(kind, 0)?;
        }

        // The children that each open group still lacks.
        let mut open: Vec<u64> = Vec::new();
        for _ in 0..self.list()?.0 {
            while open.pop_if(|n_left| *n_left == 0).is_some() {}
            if let Some(n_left) = open.last_mut() {
                *n_left -= 1;
            }
            open.push(self.n_children()?);
            if open.len() > MAX_SCHEMA_DEPTH {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Reads an element of the schema.
    fn n_children(&mut self) -> Option<u64> {
        let mut n_children = 0;
        let mut id = 0;
        while let kind @ 1.. = self.field(&mut id)? {
            match id {
                N_CHILDREN => n_children = self.number()? >> 1,
                _ => self.skip(kind, 0)?,
            }
        }
        Some(n_children)
    }

    /// Advances `id` to the next field of a struct, and returns its type, which is 0 after the last.
    fn field(&mut self, id: &mut u64) -> Option<u8> {
        let header = self.byte()?;
        *id = match header >> 4 {
            _ if header == 0 => 0,
            0 => self.number()? >> 1,
            step => *id + u64::from(step),
        };
        Some(header & 0xF)
    }

    /// Returns the length of a list and the type of its elements.
    fn list(&mut self) -> Option<(u64, u8)> {
        let header = self.byte()?;
        let length = match header >> 4 {
            0xF => self.number()?,
            length => length.into(),
        };
        Some((length, header & 0xF))
    }

    fn skip(&mut self, kind: u8, depth: usize) -> Option<()> {
        let n_bytes = match kind {
            _ if depth > MAX_SCHEMA_DEPTH => return None,
            TRUE | FALSE => 0,
            BYTE => 1,
            I16..=I64 => return self.number().map(drop),
            DOUBLE => 8,
            BINARY => self.number()?,
            LIST | SET => {
                // A list has a byte for each truth value.
                let (length, kind) = self.list()?;
                return (0..length).try_for_each(|_| self.skip(kind.max(BYTE), depth + 1));
            }
            STRUCT => {
                while let kind @ 1.. = self.field(&mut 0)? {
                    self.skip(kind, depth + 1)?;
                }
                0
            }
            _ => return None,
        };
        let n_skipped = io::copy(&mut self.0.by_ref().take(n_bytes), &mut io::sink()).ok()?;
        (n_skipped == n_bytes).then_some(())
    }

    fn number(&mut self) -> Option<u64> {
        let mut number = 0;
        for shift in (0..64).step_by(7) {
            let byte = self.byte()?;
            number |= u64::from(byte & 0x7F) << shift;
            if byte < 0x80 {
                return Some(number);
            }
        }
        None
    }

    fn byte(&mut self) -> Option<u8> {
        let mut byte = [0];
        self.0.read_exact(&mut byte).ok()?;
        Some(byte[0])
    }
}

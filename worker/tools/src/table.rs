//! The CSV files that people go on to edit.

use std::io::Write;
use std::path::Path;

use m2t_data::labels::FORMULA_SIGNS;
use m2t_system::{OutputError, OutputKind};

/// The bytes of a table.
#[derive(Default)]
pub(super) struct Table(Vec<u8>);

impl Table {
    pub(super) fn with_header(columns: &[&str]) -> Self {
        let mut table = Self::default();
        table.push(&Vec::from_iter(columns.iter().map(text)));
        table
    }

    pub(super) fn push(&mut self, cells: &[Vec<u8>]) {
        self.0.extend(cells.join(&b','));
        self.0.push(b'\n');
    }

    pub(super) fn write(&self, kind: OutputKind, to: &Path) -> Result<(), OutputError> {
        kind.write(to, |file| file.write_all(&self.0))
    }
}

/// Quotes a name, also one that looks like a number, which writers of CSV leave bare.
pub(super) fn text(name: impl AsRef<[u8]>) -> Vec<u8> {
    let name = name.as_ref();
    let mut cell = vec![b'"'];
    if name
        .first()
        .is_some_and(|first| FORMULA_SIGNS.contains(&char::from(*first)))
    {
        cell.push(b'\'');
    }

    for byte in name {
        cell.extend(std::iter::repeat_n(byte, 1 + usize::from(*byte == b'"')));
    }
    cell.push(b'"');
    cell
}

//! The rows into which labels in JSON and XML are turned, so that they are read like any table.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;

use super::size::Size;

/// The cells of a row, by their headers.
pub(super) type Record = BTreeMap<String, String>;

pub(super) const IMAGE: &str = "image";
/// Marks Label Studio's CSV and JSON-MIN. It is empty for a task that nobody has annotated.
pub(super) const ANNOTATION_ID: &str = "annotation_id";
/// The other columns that these two formats add to each task.
pub(super) const BOOKKEEPING: [&str; 7] = [
    "id",
    "annotator",
    "created_at",
    "updated_at",
    "lead_time",
    "agreement",
    "history",
];

/// A row of the table.
pub(super) struct Entry {
    /// From 1. The header has that of the first row.
    pub(super) number: usize,
    /// For messages.
    pub(super) shown: String,
    pub(super) cells: Vec<String>,
}

/// Returns the header and the rows.
pub(super) fn entries(file: &str, records: &[Record]) -> Result<Vec<Entry>, String> {
    let mut headers = records
        .iter()
        .flat_map(Record::keys)
        .unique()
        .cloned()
        .collect_vec();
    let size = Size {
        n_rows: records.len(),
        n_columns: headers.len(),
        n_written: records.iter().map(Record::len).sum(),
    };
    size.check(file)?;
    // Bookkeeping does not shift the numbers of the user's columns.
    headers.sort_by_key(|header| (header == ANNOTATION_ID, header.clone()));

    let mut entries = vec![Entry::new(1, headers.clone())];
    for (number, record) in (1..).zip(records) {
        let cells = headers
            .iter()
            .map(|header| record.get(header).cloned().unwrap_or_default());
        entries.push(Entry::new(number, cells.collect()));
    }
    Ok(entries)
}

/// Takes the classes that each column gives the image.
pub(super) fn of_image(image: String, columns: BTreeMap<String, BTreeSet<String>>) -> Record {
    let mut record = Record::from([(IMAGE.to_owned(), image)]);
    record.extend(
        columns
            .into_iter()
            .map(|(header, classes)| (header, super::to_cell(classes))),
    );
    record
}

impl Entry {
    fn new(number: usize, cells: Vec<String>) -> Self {
        Self {
            number,
            // A quote would be taken for one of CSV.
            shown: cells.join(",").replace('"', "'"),
            cells,
        }
    }
}

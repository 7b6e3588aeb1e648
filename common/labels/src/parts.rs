//! The split to which labels belong, by a column of the table or by its name.

use std::path::Path;

use itertools::Itertools;

use super::table::Row;
use crate::part_name::PartName;

/// Headers of such columns, in lower case.
const TITLES: [&str; 10] = [
    "split",
    "splits",
    "set",
    "subset",
    "part",
    "partition",
    "phase",
    "usage",
    "fold",
    "kfold",
];

#[derive(Clone, Debug)]
pub(super) struct Split {
    pub(super) column: usize,
    /// The parts of the rows that say yes and no, if the header is a question such as `is_valid`.
    answers: Option<[&'static str; 2]>,
}

impl Split {
    /// Returns the column as a split if it names a part in every row.
    pub(super) fn of(column: usize, title: &str, rows: &[&Row<'_>]) -> Option<Self> {
        let asked = PartName::parse(title).filter(|name| name.data_set[0] == "is");
        let answers = asked.map(|name| match name.is_held_out() {
            true => ["val", "train"],
            false => ["train", "val"],
        });

        let split = Self { column, answers };
        rows.iter()
            .all(|row| split.part_of(row).is_some())
            .then_some(split)
    }

    /// Returns the name of the part's folder.
    pub(super) fn part_of(&self, row: &Row<'_>) -> Option<String> {
        let cell = row.field(self.column);
        if let Some([yes, no]) = self.answers {
            return Some(if flag(cell)? { yes } else { no }.to_owned());
        }

        PartName::parse(cell).filter(PartName::is_plain)?;
        Some(
            cell.to_lowercase()
                .replace(|c: char| !c.is_ascii_alphanumeric(), ""),
        )
    }
}

/// Whether a column that is no [`Split`] may divide the rows in some other way.
pub(super) fn may_split(column: usize, title: &str, rows: &[&Row<'_>]) -> bool {
    let title = title.to_lowercase();
    let is_titled = title
        .split(|c: char| !c.is_alphabetic())
        .any(|word| TITLES.contains(&word));

    let cells = || rows.iter().map(|row| row.field(column));
    let is_named = is_titled || PartName::parse(&title).is_some() || mostly_names_parts(column, rows);
    is_named && cells().min() != cells().max()
}

pub(super) fn mostly_names_parts(column: usize, rows: &[&Row<'_>]) -> bool {
    let is_part = |row: &&&Row<'_>| PartName::parse(row.field(column)).is_some_and(|name| name.is_plain());
    2 * rows.iter().filter(is_part).count() > rows.len()
}

/// Reads a cell that says yes or no.
pub(super) fn flag(cell: &str) -> Option<bool> {
    match &*cell.to_lowercase() {
        "1" | "1.0" | "true" | "yes" | "x" => Some(true),
        "0" | "0.0" | "-1" | "-1.0" | "false" | "no" | "" => Some(false),
        _ => None,
    }
}

/// Returns the split that the path in a row suggests, or else the name of its `table`, if `folder` holds another split.
pub fn other_split(table: &Path, written: &str, folder: &Path) -> Option<&'static str> {
    let of_path = written.rsplit('/').skip(1).take(2).find_map(split_in);
    let stated = of_path.or_else(|| split_in(&table.file_stem()?.to_string_lossy()))?;

    let own = split_in(&folder.file_name()?.to_string_lossy())?;
    // Validation images are usually taken from one of the other splits, and keep their names.
    (stated != own && ![stated, own].contains(&"val")).then_some(stated)
}

/// Returns the split that the name of a file or folder mentions, if that is just one.
pub fn split_in(name: &str) -> Option<&'static str> {
    let name = name.to_lowercase();
    let splits = name.split(|c: char| !c.is_alphabetic()).filter_map(|word| {
        match word.trim_end_matches("labels").trim_end_matches("set") {
            "train" | "training" => Some("train"),
            "val" | "valid" | "validation" => Some("val"),
            "test" | "testing" => Some("test"),
            _ => None,
        }
    });
    splits.unique().exactly_one().ok()
}

//! Finds the image that a cell of a table names.

use std::collections::{BTreeSet, HashMap};
use std::path::Path;

use m2t_common::recipe::RulesVersion;

use super::tidy::tidy;
use crate::base::file_names;

pub(super) struct ImageNames<'a> {
    /// By the whole name, by the stem, and by the stem without case and leading zeros.
    by_key: [HashMap<String, Vec<&'a str>>; 3],
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Match<'a> {
    /// With the extension.
    Exact(&'a str),
    Similar(&'a str),
    Several(&'a str, &'a str),
    None,
}

impl<'a> ImageNames<'a> {
    pub(super) fn of(images: &BTreeSet<&'a String>) -> Self {
        let mut by_key: [HashMap<String, Vec<&str>>; 3] = Default::default();
        for image in images {
            for (map, key) in by_key.iter_mut().zip(keys(&tidy(image))) {
                map.entry(key).or_default().push(image);
            }
        }
        Self { by_key }
    }

    /// Labels often have a path, lack the extension or have another one. Spreadsheets drop leading zeros.
    pub(super) fn find(&self, cell: &str) -> Match<'a> {
        let (folders, name) = cell.rsplit_once(['/', '\\']).unwrap_or(("", cell));
        // Such a cell is a line that was split at the wrong separator.
        if folders.contains([';', '\t', '|']) {
            return Match::None;
        }
        for (rank, (map, key)) in self.by_key.iter().zip(keys(name)).enumerate() {
            match map.get(&key).map_or(&[][..], Vec::as_slice) {
                [] => {}
                [image] if rank == 0 => return Match::Exact(image),
                [image] => return Match::Similar(image),
                [a, b, ..] => return Match::Several(a, b),
            }
        }
        Match::None
    }
}

fn keys(name: &str) -> [String; 3] {
    let stem = stem(name);
    // pandas writes a column of numbers with a gap as 7.0.
    let whole = stem.strip_suffix(".0").unwrap_or(stem);
    let loose = match whole.parse::<u64>() {
        Ok(number) => number.to_string(),
        Err(_) => stem.to_lowercase(),
    };
    [name.to_owned(), stem.to_owned(), loose]
}

/// Returns the name of the last folder, if `cell` is a path.
pub(super) fn folder_of(cell: &str) -> Option<&str> {
    cell.rsplit(['/', '\\']).nth(1).filter(|folder| *folder != ".")
}

pub(super) fn is_image(name: &str) -> bool {
    file_names::is_image(Path::new(name), RulesVersion::NEWEST)
}

/// Removes the extension if it is that of an image.
pub(super) fn stem(name: &str) -> &str {
    match name.rsplit_once('.') {
        Some((stem, _)) if is_image(name) => stem,
        _ => name,
    }
}

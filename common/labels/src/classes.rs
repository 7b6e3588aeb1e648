//! Makes the names of folders of the classes in a table, without merging two classes or splitting one unnoticed.

use std::collections::{BTreeMap, BTreeSet};

use super::images::is_image;
use super::table::Row;

/// Longest name of a folder, in bytes.
const MAX_NAME: usize = 255;
/// What spreadsheets, pandas, R and databases write into a cell without a value.
const NO_VALUE: [&str; 24] = [
    "", "NA", "N/A", "n/a", "N.A.", "n.a.", "#NA", "#N/A", "<NA>", "NaN", "nan", "NAN", "NaT", "NULL",
    "null", "Null", "\\N", "?", "-", "--", "#DIV/0!", "#VALUE!", "#REF!", "#NULL!",
];
/// In lower case: what people write for a missing value, but also call a class.
const MAYBE_NO_VALUE: &str =
    "-1 -1.0 -99 -999 ??? missing na nil no_label none tbd undefined unk unknown unlabeled unlabelled";

/// The class that each folder stands for.
pub(super) struct ClassNames {
    of_folders: BTreeMap<String, String>,
    /// Whether the classes are signs, so that `-` is one of them.
    are_signs: bool,
}

impl ClassNames {
    /// `cells` are those of the column of classes.
    pub(super) fn among<'a>(mut cells: impl Iterator<Item = &'a str>) -> Self {
        Self {
            of_folders: BTreeMap::new(),
            are_signs: cells.any(|cell| ["+", "++"].contains(&cell)),
        }
    }

    /// Whether a cell says that there is no value.
    pub(super) fn is_missing(&self, cell: &str) -> bool {
        NO_VALUE.contains(&cell) && !(self.are_signs && ["-", "--"].contains(&cell))
    }

    /// Returns the folder of the `class` that `row` names.
    pub(super) fn folder(&mut self, row: &Row<'_>, class: &str) -> Result<String, String> {
        // A quote that is never closed makes one cell of all following lines.
        let is_run_on = row.typed.contains('\n') && !row.typed.matches('"').count().is_multiple_of(2);
        if is_run_on {
            return Err(row.refuse("has a quote that is not closed", "close it"));
        }

        let is_name = !class.starts_with('.') && !class.contains(char::is_control) && class.len() <= MAX_NAME;
        if self.is_missing(class) || !is_name || is_image(class) {
            let advice =
                "a label consists of an image's name and its class, which must do as the name of a folder";
            return Err(row.refuse("is not a label", advice));
        }

        let folder = class.replace(['/', '\\'], "_");
        let earlier = self
            .of_folders
            .entry(folder.clone())
            .or_insert_with(|| class.to_owned());
        if earlier != class {
            let problem =
                format!("has a class that would share the folder {folder} with the class {earlier}");
            return Err(row.refuse(&problem, "rename one of them"));
        }
        Ok(folder)
    }

    /// Names the classes whose folders are called differently, and those that may be one class typed in two ways.
    pub(super) fn notes(&self) -> Vec<String> {
        let mut notes = Vec::new();
        let mut by_sound = BTreeMap::new();
        for (folder, class) in &self.of_folders {
            if folder != class {
                notes.push(format!("the class {class} has the folder {folder}"));
            }

            let whole = class.strip_suffix(".0").unwrap_or(class);
            let sound = whole.to_lowercase().replace([' ', '_'], "");
            if let Some(other) = by_sound.insert(sound, class) {
                notes.push(format!(
                    "\"{other}\" and \"{class}\" are taken as two classes; if they are one, correct the table and arrange into an empty folder"
                ));
            }
        }
        notes
    }

    /// Names the classes that may stand for no label, or for several.
    pub(super) fn warnings(&self) -> Vec<String> {
        let mut warnings = Vec::new();
        for class in self.of_folders.values().filter(|class| may_be_missing(class)) {
            warnings.push(format!(
                "\"{class}\" is taken for a class; if it means that the label is missing, remove these lines"
            ));
        }

        if let Some(class) = self.of_folders.values().find(|class| self.is_list(class)) {
            warnings.push(format!(
                "\"{class}\" looks like several labels, but each combination is taken for a class of its own; to avoid that, add --skip-multilabel"
            ));
        }
        warnings
    }

    pub(super) fn are_measurements(&self, n_images: usize) -> bool {
        let is_fraction = |class: &&String| class.parse::<f64>().is_ok_and(|number| number.fract() != 0.0);
        self.of_folders.values().filter(is_fraction).count() > (n_images / 2).max(2)
    }

    /// Removes the classes that look like several labels, and returns their folders.
    pub(super) fn remove_lists(&mut self) -> BTreeSet<String> {
        let lists = self.of_folders.iter().filter(|(_, class)| self.is_list(class));
        let folders = BTreeSet::from_iter(lists.map(|(folder, _)| folder.clone()));
        self.of_folders.retain(|folder, _| !folders.contains(folder));
        folders
    }

    fn is_list(&self, class: &str) -> bool {
        let words = Vec::from_iter(class.split([' ', ',', '+', '/']).filter(|word| !word.is_empty()));
        // `polar bear` beside `bear` is a class; `rust scab` beside `rust` and `scab` is two.
        let are_classes = words.len() > 1 && words.iter().all(|word| self.of_folders.contains_key(*word));
        let has_class = class.contains(',')
            && class
                .split(',')
                .any(|word| self.of_folders.contains_key(word.trim()));

        are_classes
            || has_class
            || class.contains(['|', ';'])
            || (class.starts_with(['[', '{']) && class.contains(','))
    }
}

/// Whether a folder or a one-hot column holds the images without a class, as CVAT's `no_label` and Roboflow's `Unlabeled` do.
pub fn means_unlabelled(name: &str) -> bool {
    ["unlabelled", "unlabeled", "no_label"]
        .iter()
        .any(|word| name.eq_ignore_ascii_case(word))
}

fn may_be_missing(class: &str) -> bool {
    MAYBE_NO_VALUE
        .split(' ')
        .any(|word| class.eq_ignore_ascii_case(word))
}

//! Chooses the column of classes, and refuses a table in which another column may hold corrections of it.
//!
//! Label Studio's CSV and JSON-MIN mix the imported columns with the annotators' answers, and do not mark either kind.

use std::collections::HashSet;

use itertools::Itertools;

use super::super::parts::flag;
use super::super::records::{ANNOTATION_ID, BOOKKEEPING};
use super::{Body, OF_CLASSES, is_class_title, is_number, key};

/// Parts of a header that suggest labels, where the values are only numbers or flags.
const LABEL_WORDS: [&str; 6] = ["label", "class", "choice", "corrected", "answer", "truth"];
/// Beside one of those, these announce corrections, whatever the values are.
const CORRECTION_WORDS: [&str; 10] = [
    "correct", "final", "fixed", "new", "relabel", "review", "revised", "true", "updated", "verified",
];

impl Body<'_> {
    pub(super) fn class_column(&self, image: usize) -> Result<usize, String> {
        let mut others = self.others(image);
        let mut imported = Vec::new();
        if !others.iter().all(|column| self.is_imported(*column)) {
            (imported, others) = others.into_iter().partition(|column| self.is_imported(*column));
        }

        let mut candidates = others.clone();
        for titles in OF_CLASSES {
            let mut titled = self.titled(titles);
            titled.retain(|column| !imported.contains(column));
            if !titled.is_empty() {
                candidates = titled;
                break;
            }
        }

        let are_numbers = |column: &usize| self.cells(*column).all(is_number);
        let class = match candidates[..] {
            [] if self.annotation_column().is_some() => {
                return Err(self.example.refuse(
                    "has no column with answers",
                    "annotate some images, and export them again",
                ));
            }
            [] => return Ok(image + 1),
            [column, ref rest @ ..] if rest.iter().all(|other| self.cells(*other).eq(self.cells(column))) => {
                column
            }
            // Tiny-ImageNet's class and box.
            [column, ref corners @ ..]
                if corners.len() == 4 && !are_numbers(&column) && corners.iter().all(are_numbers) =>
            {
                column
            }
            _ => return Err(self.ambiguous("does not say which column has the classes", "--class-column")),
        };

        let Some(rival) = others.into_iter().find(|other| self.is_rival(class, *other)) else {
            return Ok(class);
        };
        let problem = format!(
            "has two columns that may hold the classes, {} and {}",
            self.title(class),
            self.title(rival)
        );
        Err(self
            .example
            .refuse(&problem, "name the right one with --class-column"))
    }

    /// Whether Label Studio added the column for its own use.
    pub(super) fn is_bookkeeping(&self, column: usize) -> bool {
        let title = key(self.header_of(column));
        let mut known = BOOKKEEPING.into_iter().chain([ANNOTATION_ID]);
        known.any(|known| key(known) == title) && self.annotation_column().is_some()
    }

    /// Whether the column has a value for a task of Label Studio that nobody has annotated.
    pub(super) fn is_imported(&self, column: usize) -> bool {
        let Some(annotations) = self.annotation_column() else {
            return false;
        };
        let mut pairs = self.cells(annotations).zip(self.cells(column));
        pairs.any(|(annotation, cell)| annotation.is_empty() && !cell.is_empty())
    }

    fn annotation_column(&self) -> Option<usize> {
        self.titles.get(&key(ANNOTATION_ID))?.first().copied()
    }

    /// Whether `other` may be meant instead of `class`, and would give another result.
    fn is_rival(&self, class: usize, other: usize) -> bool {
        let title = key(self.header_of(other));
        let pairs = self.cells(class).zip(self.cells(other));
        let pairs = pairs.filter(|(_, cell)| !cell.is_empty()).collect_vec();
        if pairs.iter().all(|(own, cell)| own == cell) || title.starts_with("pred") {
            return false;
        }

        // An answer may have any header and other classes than the import. `choice` is that of Label Studio's template.
        if self.annotation_column().is_some() && key(self.header_of(class)) != "choice" {
            return true;
        }

        let has_any = |words: &[&str]| words.iter().any(|word| title.contains(word));
        let classes: HashSet<String> = self.cells(class).map(str::to_lowercase).collect();
        let is_renaming = pairs.len() == self.rows.len() && pairs.iter().unique().count() == classes.len();
        if !is_renaming && has_any(&LABEL_WORDS) && has_any(&CORRECTION_WORDS) {
            return true;
        }

        let n_shared = pairs
            .iter()
            .filter(|(_, cell)| classes.contains(&cell.to_lowercase()))
            .count();
        if 2 * n_shared < pairs.len() {
            return false;
        }
        if !pairs
            .iter()
            .all(|(_, cell)| is_number(cell) || flag(cell).is_some())
        {
            return true;
        }

        // Folds and counts share numbers with the classes by chance, and ids may number the same classes differently.
        !is_renaming && (is_class_title(&title) || has_any(&LABEL_WORDS) || mostly_agree(&pairs))
    }
}

/// Whether most images of every class have that class in the other column too. A rare flag agrees with only one class.
fn mostly_agree(pairs: &[(&str, &str)]) -> bool {
    let by_class = pairs.iter().copied().into_group_map();
    let mut classes = by_class.iter();
    by_class.len() > 1
        && classes
            .all(|(class, cells)| 4 * cells.iter().filter(|cell| *cell == class).count() >= 3 * cells.len())
}

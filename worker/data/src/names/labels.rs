//! Reads the labels of a flat folder of images from a table, as people, pandas and spreadsheets write it.
//!
//! ```text
//! IMG_1.jpg,polar bear                        a name or path and a class, in any columns, with any separator
//! ILSVRC2012_val_00000001.JPEG n01751748      or separated by a space
//! ImageId,PredictionString                    Kaggle's LOC_val_solution.csv: class and boxes
//! val_0.JPEG  n03444034  0  32  44  62        Tiny-ImageNet's val_annotations.txt: class and box
//! n01751748                                   one class per line, in the order of the images' numbers
//! ```
//! The names of the images show which separator and which column are meant. Where more than one reading remains, the
//! table is refused. A list of class *numbers* (`ILSVRC2012_validation_ground_truth.txt`) is refused too: another
//! file explains them.

mod classes;
mod columns;
mod images;
mod in_order;
mod table;
mod tidy;

use std::collections::{BTreeMap, BTreeSet};

use classes::ClassNames;
use columns::Columns;
use images::{ImageNames, Match, folder_of, stem};
use table::{Row, Table};

/// A table of labels, not yet read.
#[derive(Clone, Copy, Debug)]
pub struct LabelFile<'a> {
    /// For messages.
    pub name: &'a str,
    pub bytes: &'a [u8],
    pub options: &'a TableOptions,
}

/// What a table leaves open. A column is given by its header, or by its number from 1.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TableOptions {
    pub image_column: Option<String>,
    pub class_column: Option<String>,
    /// A label of the WHATWG Encoding Standard, such as `windows-1251`.
    pub encoding: Option<String>,
}

#[derive(Debug, Default)]
pub struct Labels {
    /// Class of each image, as the name of a folder.
    pub classes: BTreeMap<String, String>,
    /// Names in the file that no image has.
    pub missing: BTreeSet<String>,
    /// Sentences about what was assumed, changed or skipped.
    pub notes: Vec<String>,
}

/// Finds the class of each of the `images`, which are the file names in a folder called `folder`. The error is a
/// sentence that says what to change.
pub fn parse(file: LabelFile<'_>, folder: &str, images: &BTreeSet<&String>) -> Result<Labels, String> {
    let mut labels = Labels::default();
    let text = table::decode(file, &mut labels.notes)?;
    let names = ImageNames::of(images);
    let table = Table::split(file.name, &text, &names);
    let name = file.name;
    let empty = || format!("the labels {name} are empty; pass a file with a line for each image");
    if table.rows.is_empty() {
        return Err(empty());
    }
    let mut class_names = ClassNames::default();
    if table.is_list {
        labels.classes = in_order::classes(&table, images, &mut class_names)?;
    } else {
        let columns = Columns::find(&table, &names, file.options)?;
        if columns.rows.is_empty() {
            return Err(empty());
        }
        labels.notes.extend(columns.notes.iter().cloned());
        for row in rows_of_folder(&columns, folder, &mut labels.notes) {
            let class = class_names.folder(row, without_boxes(row.field(columns.class)))?;
            labels.add(row, row.field(columns.image), &class, &names)?;
        }
    }
    labels.notes.extend(class_names.notes());
    Ok(labels)
}

impl Labels {
    fn add(&mut self, row: &Row<'_>, name: &str, class: &str, names: &ImageNames<'_>) -> Result<(), String> {
        let image = match names.find(name) {
            Match::Exact(image) | Match::Similar(image) => image,
            Match::None => {
                self.missing.insert(stem(name).to_owned());
                return Ok(());
            }
            Match::Several(a, b) => {
                let advice = format!("{a} or {b}; write the whole name");
                return Err(row.refuse("does not say which image it means", &advice));
            }
        };
        if self.classes.entry(image.to_owned()).or_insert(class.to_owned()) != class {
            let problem = format!("gives {image} another class than an earlier line");
            return Err(row.refuse(&problem, "remove the wrong one"));
        }
        Ok(())
    }
}

/// Leaves out the rows whose paths lead to other folders, if some lead to `folder`: train/1.jpg is not test/1.jpg.
fn rows_of_folder<'a>(columns: &Columns<'a>, folder: &str, notes: &mut Vec<String>) -> Vec<&'a Row<'a>> {
    let named = |row: &'a Row<'a>| folder_of(row.field(columns.image));
    let is_elsewhere = |row: &&'a Row<'a>| named(row).is_some_and(|named| named != folder);
    let (elsewhere, here): (Vec<_>, Vec<_>) = columns.rows.iter().copied().partition(is_elsewhere);
    let Some(first) = elsewhere.first() else {
        return here;
    };
    let path = first.field(columns.image);
    if here.iter().any(|row| named(row).is_some()) {
        let n = elsewhere.len();
        notes.push(format!(
            "labels of other folders than {folder} are skipped: {n}, such as {path}"
        ));
        return here;
    }
    notes.push(format!(
        "paths such as {path} do not lead to {folder}, so only their file names count"
    ));
    columns.rows.clone()
}

/// Removes the boxes of Kaggle's labels: four numbers each. The class stands before every box.
fn without_boxes(class: &str) -> &str {
    let (name, boxes) = class.split_once(' ').unwrap_or((class, ""));
    let is_number = |word: &str| word.bytes().all(|byte| byte.is_ascii_digit());
    let mut numbers = boxes
        .split_whitespace()
        .filter(|word| is_number(word) || *word != name);
    let n = numbers.clone().count();
    let are_boxes = n > 0 && n.is_multiple_of(4) && numbers.all(is_number);
    if are_boxes { name } else { class }
}

#[cfg(test)]
mod tests;

//! Reads the labels of images from a table, as people, pandas and spreadsheets write it, or from JSON or CVAT's XML.
//!
//! ```text
//! IMG_1.jpg,polar bear                        a name or path and a class, in any columns, with any separator
//! ILSVRC2012_val_00000001.JPEG n01751748      or separated by a space
//! ImageId,PredictionString                    Kaggle's LOC_val_solution.csv: class and boxes
//! val_0.JPEG  n03444034  0  32  44  62        Tiny-ImageNet's val_annotations.txt: class and box
//! image,rust,scab,split                       a column per class; a column that names the part
//! n01751748                                   one class per line, in the order of the images' numbers
//! ```
//! The names of the images show which separator and which column are meant. Where more than one reading remains, the
//! table is refused. A list of class *numbers* (`ILSVRC2012_validation_ground_truth.txt`) is refused too: another
//! file explains them.

pub mod class_list;
mod classes;
mod columns;
mod cvat;
mod images;
mod in_order;
mod json;
pub mod part_name;
mod parts;
mod records;
mod size;
mod table;

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use m2t_common::{counted, some_of};
use serde_json::Value;

use classes::ClassNames;
use columns::Columns;
use images::{ImageNames, Match, folder_of, path_of, stem, tidy};
use table::{Row, Table};

pub use classes::means_unlabelled;
pub use images::spellings;
pub use parts::{other_split, split_in};
pub use table::text_of;

/// A spreadsheet takes a cell that begins with one of these for a formula, unless an apostrophe stands before it. The
/// apostrophe itself is among them, so that programs can always remove a leading one.
pub const FORMULA_SIGNS: [char; 8] = ['=', '+', '-', '@', '\t', '\r', '\n', '\''];

/// Returns the cell that a spreadsheet shows as this text.
pub fn as_no_formula(text: &str) -> String {
    let guard = if text.starts_with(FORMULA_SIGNS) { "'" } else { "" };
    format!("{guard}{text}")
}

/// Why an image has a label. That decides whether it can show the accuracy on other images.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Draw {
    /// The user picked it.
    Given,
    /// m2t picked it because it teaches much, so it is easier or harder than most.
    Chosen,
    /// m2t drew it at random.
    Random,
}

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
    /// Whether a column that marks rows as held out is passed over.
    pub ignores_split: bool,
    /// Whether images with several classes are skipped instead of refused.
    pub skips_multilabel: bool,
}

#[derive(Debug, Default)]
pub struct Labels {
    /// Class of each image, as the name of a folder.
    pub classes: BTreeMap<String, String>,
    /// The classes, in the order in which they first occur.
    pub class_order: Vec<String>,
    /// The name or path by which the table names each labelled image.
    pub written: BTreeMap<String, String>,
    /// Images that were skipped because they have several classes, each with a sentence on where it got the second.
    pub multilabel: BTreeMap<String, String>,
    /// The part of each image, as the name of a folder. Empty unless the table divides the images into several.
    pub parts: BTreeMap<String, String>,
    /// How each labelled image was picked.
    pub draws: BTreeMap<String, Draw>,
    /// Images that have a row without a class.
    pub passed_over: BTreeSet<String>,
    /// Whether the rows have paths, of which none leads to the images, so that only their file names counted.
    pub has_foreign_paths: bool,
    /// Names in the file that no image has.
    pub missing: BTreeSet<String>,
    /// Sentences about what was assumed, changed or skipped.
    pub notes: Vec<String>,
    /// Sentences about what may make the classes wrong.
    pub warnings: Vec<String>,
}

impl Draw {
    /// The header of the column in which `m2t choose` writes [`Self::cell`].
    pub const COLUMN: &str = "chosen";

    pub fn cell(self) -> &'static str {
        match self {
            Self::Given => "",
            Self::Chosen => "to learn from",
            Self::Random => "at random",
        }
    }

    fn of_cell(cell: &str) -> Option<Self> {
        let mut drawn = [Self::Chosen, Self::Random].into_iter();
        drawn.find(|draw| cell.eq_ignore_ascii_case(draw.cell()))
    }
}

/// Returns the lines of a list of names. Leaves out empty lines, and spaces at their ends.
pub fn lines(name: &str, bytes: &[u8]) -> Result<Vec<String>, String> {
    let options = &TableOptions::default();
    let text = table::decode(LabelFile { name, bytes, options })?;
    let lines = text.lines().map(str::trim_end).filter(|line| !line.is_empty());
    Ok(lines.map(str::to_owned).collect())
}

/// Returns the cells of a table that look like the paths of images.
pub fn paths_in(file: LabelFile<'_>) -> Result<BTreeSet<String>, String> {
    let text = table::decode(file)?;
    let mut cells: BTreeSet<String> = match entries(file, &text)? {
        Some(entries) => entries.into_iter().flat_map(|entry| entry.cells).collect(),
        None => table::all_cells(&text).collect(),
    };
    cells.retain(|cell| images::is_image(cell));
    Ok(cells)
}

/// Whether the table has the header that `m2t choose` writes.
pub fn is_of_choose(file: LabelFile<'_>) -> bool {
    let text = text_of(file.bytes).unwrap_or_default();
    let header = text.lines().next().unwrap_or_default();
    let words = header
        .split(|c: char| !c.is_alphanumeric())
        .filter(|word| !word.is_empty());
    words.eq(["file", "class", Draw::COLUMN])
}

/// Finds the class of each of the `images`, which are paths below a folder called `folder`. The error is a sentence that
/// says what to change.
pub fn parse(file: LabelFile<'_>, folder: &str, images: &BTreeSet<&String>) -> Result<Labels, String> {
    let mut labels = Labels::default();
    let text = table::decode(file)?;
    let names = ImageNames::of(folder, images);
    let entries = entries(file, &text)?;
    let table = match &entries {
        Some(entries) => Table::of_entries(file.name, entries),
        None => Table::split(file.name, &text, &names),
    };

    let name = file.name;
    let empty = || format!("the labels {name} are empty; pass a file with a line for each image");
    if table.rows.is_empty() {
        return Err(empty());
    }
    table.size().check(name)?;

    let mut class_names;
    if table.is_list {
        class_names = ClassNames::among(table.rows.iter().map(|row| row.field(0)));
        labels.classes = in_order::classes(&table, images, &mut class_names)?;
    } else {
        let columns = Columns::find(&table, &names, file.options)?;
        if columns.rows.is_empty() {
            return Err(empty());
        }
        labels.notes.extend(columns.notes.iter().cloned());
        labels.warnings.extend(columns.warnings.iter().cloned());

        let rows = rows_of_folder(&columns, &names, folder, &mut labels);
        let cells = rows
            .iter()
            .flat_map(|row| columns.classes_of(row).unwrap_or_default())
            .unique()
            .collect_vec();
        class_names = ClassNames::among(cells.iter().map(String::as_str));
        labels.add_rows(&rows, &columns, &names, &mut class_names)?;
        labels.settle_multilabel(file, &mut class_names)?;
    }

    if file.options.class_column.is_none() && class_names.are_measurements(labels.classes.len()) {
        return Err(format!(
            "the classes in {name} look like measurements, since most occur once; name their column with --class-column"
        ));
    }
    labels.notes.extend(class_names.notes());
    labels.warnings.extend(class_names.warnings());
    Ok(labels)
}

/// Returns the header and the rows of JSON or XML, and `None` for any other text.
fn entries(file: LabelFile<'_>, text: &str) -> Result<Option<Vec<records::Entry>>, String> {
    let records = match json::records(file.name, text, file.options)? {
        Some(records) => Some(records),
        None => cvat::records(file.name, text)?,
    };
    records
        .map(|records| records::entries(file.name, &records))
        .transpose()
}

impl Labels {
    fn add_rows(
        &mut self,
        rows: &[&Row<'_>],
        columns: &Columns<'_>,
        names: &ImageNames<'_>,
        class_names: &mut ClassNames,
    ) -> Result<(), String> {
        let mut without_class = Vec::new();
        for row in rows {
            // A row without a class counts too, or its image would get the label of a namesake in another part.
            if let Some(part) = columns.split.as_ref().and_then(|split| split.part_of(row))
                && let Some(image) = names.find(row.field(columns.image)).image()
                && *self.parts.entry(image.to_owned()).or_insert(part.clone()) != part
            {
                return Err(row.refuse(
                    "puts its image into another part than an earlier line",
                    "remove the wrong one",
                ));
            }

            let mut classes = columns.classes_of(row)?;
            // A row that ends with the image's name may be a damaged one, and is refused below.
            classes
                .retain(|class| !class_names.is_missing(class) || (class.is_empty() && !columns.has_header));
            if classes.is_empty() {
                without_class.push(row);
                self.passed_over
                    .extend(names.find(row.field(columns.image)).image().map(str::to_owned));
                continue;
            }

            let folders = classes
                .iter()
                .map(|class| class_names.folder(row, without_boxes(class)));
            let Some(image) = self.add(row, row.field(columns.image), folders.try_collect()?, names)? else {
                continue;
            };
            self.draws.insert(image, columns.draw_of(row));
        }

        self.parts.retain(|image, _| self.classes.contains_key(image));
        self.class_order = self.class_order.drain(..).unique().collect();

        if let Some(first) = without_class.first() {
            if without_class.len() == rows.len() {
                return Err(first.refuse(
                    "has no class, nor has any other",
                    "fill in the classes, or name their column with --class-column",
                ));
            }
            self.warnings.push(format!(
                "lines without a class are skipped: {}, such as {}; if that is the name of a class, rename it",
                without_class.len(),
                first.cite()
            ));
        }

        match Vec::from_iter(BTreeSet::from_iter(self.parts.values().cloned()))[..] {
            [] | [_] => self.parts.clear(),
            ref parts => self.notes.push(format!(
                "the table splits the images, so the classes lie in the folders {}; --ignore-split joins them",
                parts.join(", ")
            )),
        }
        Ok(())
    }

    /// Returns the image that the row labels, if there is one.
    fn add(
        &mut self,
        row: &Row<'_>,
        name: &str,
        classes: Vec<String>,
        names: &ImageNames<'_>,
    ) -> Result<Option<String>, String> {
        let image = match names.find(name) {
            Match::Exact(image) | Match::Similar(image) => image,
            Match::None => {
                self.missing.insert(stem(name).to_owned());
                return Ok(None);
            }
            Match::Several(a, b) => {
                let advice = format!("{a} or {b}; write the whole name");
                return Err(row.refuse("does not say which image it means", &advice));
            }
        };

        self.written.insert(image.to_owned(), path_of(name));
        for class in classes {
            let first = self.classes.entry(image.to_owned()).or_insert(class.clone());
            if *first != class {
                let problem = format!(
                    "{} gives {:?} several classes, {first:?} and {class:?}",
                    row.place(),
                    images::tidy(image)
                );
                self.multilabel.entry(image.to_owned()).or_insert(problem);
            }
            self.class_order.push(class);
        }
        Ok(Some(image.to_owned()))
    }

    /// Skips and counts the images with several classes, or refuses them all at once.
    fn settle_multilabel(&mut self, file: LabelFile<'_>, class_names: &mut ClassNames) -> Result<(), String> {
        if file.options.skips_multilabel {
            let lists = class_names.remove_lists();
            for (image, class) in self.classes.iter().filter(|(_, class)| lists.contains(*class)) {
                let problem = format!("{} gives {image:?} several classes, {class:?}", file.name);
                self.multilabel.insert(image.clone(), problem);
            }
        }
        let Some(problem) = self.multilabel.values().next() else {
            return Ok(());
        };

        let n_images = counted(self.multilabel.len() as u64, "image");
        if self.multilabel.len() == self.classes.len() {
            return Err(format!(
                "{problem}; keep one class per image, since no image has just one"
            ));
        }
        if !file.options.skips_multilabel {
            return Err(format!(
                "{problem}; keep one, or add --skip-multilabel to skip {n_images} of {}",
                self.classes.len()
            ));
        }

        self.classes
            .retain(|image, _| !self.multilabel.contains_key(image));
        self.passed_over.extend(self.multilabel.keys().cloned());
        let names = some_of(self.multilabel.keys().map(|image| image.escape_debug()));
        self.warnings
            .push(format!("skipped {n_images} with several classes: {names}"));
        Ok(())
    }
}

/// Leaves out the rows whose paths lead to other folders, if some lead to `folder`: train/1.jpg is not test/1.jpg.
fn rows_of_folder<'a>(
    columns: &Columns<'a>,
    names: &ImageNames<'_>,
    folder: &str,
    labels: &mut Labels,
) -> Vec<&'a Row<'a>> {
    let named = |row: &'a Row<'a>| folder_of(row.field(columns.image));
    let is_elsewhere = |row: &&'a Row<'a>| named(row).is_some_and(|named| !names.has_folder(&named));
    let (elsewhere, here): (Vec<_>, Vec<_>) = columns.rows.iter().copied().partition(is_elsewhere);
    let Some(first) = elsewhere.first() else {
        return here;
    };

    let path = first.field(columns.image);
    if here.iter().any(|row| named(row).is_some()) {
        let n = elsewhere.len();
        labels.notes.push(format!(
            "labels of other folders than {folder} are skipped: {n}, such as {path}"
        ));
        return here;
    }

    labels.notes.push(format!(
        "paths such as {path} do not lead to {folder}, so only their file names count"
    ));
    labels.has_foreign_paths = true;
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

// Reads the classes in a cell. Label Studio writes every answer but a single choice as JSON, even in a CSV file.
//
// ```text
// {"choices": ["cat", "dog"]}
// [{"x": 1, "y": 2, "rectanglelabels": ["cat"]}]      likewise polygonlabels, brushlabels and others
// [{"taxonomy": [["pet", "cat"]]}]                    the class pet/cat
// ```

/// Beginnings of JSON that was cut off, or that Python printed with its own quotes.
const STRUCTURED: [&str; 3] = ["[{", "{\"", "{'"];

/// Returns `None` for structured data without classes. Any other text is one class.
fn classes_of_cell(cell: &str) -> Option<BTreeSet<String>> {
    if cell.starts_with(['[', '{'])
        && let Ok(value) = serde_json::from_str(cell)
    {
        return classes_of_value(&value);
    }

    let is_structured = STRUCTURED.iter().any(|beginning| cell.starts_with(beginning));
    (!is_structured).then(|| BTreeSet::from([cell.to_owned()]))
}

/// Returns `None` for an answer that has no classes, such as a rating or free text.
fn classes_of_value(value: &Value) -> Option<BTreeSet<String>> {
    match value {
        Value::Null => Some(BTreeSet::new()),
        Value::Array(values) => {
            let mut classes = BTreeSet::new();
            for value in values {
                classes.extend(classes_of_value(value)?);
            }
            Some(classes)
        }
        Value::Object(answer) => {
            if let Some(paths) = answer.get("taxonomy") {
                return of_taxonomy(paths);
            }
            let (_, classes) = answer
                .iter()
                .find(|(key, _)| *key == "choices" || key.ends_with("labels"))?;
            classes_of_value(classes)
        }
        Value::String(class) => Some(BTreeSet::from([tidy(class)])),
        other => Some(BTreeSet::from([other.to_string()])),
    }
}

/// Returns the cell that [`classes_of_cell`] reads as these classes.
fn to_cell(classes: BTreeSet<String>) -> String {
    match classes.into_iter().at_most_one() {
        Ok(class) => class.unwrap_or_default(),
        Err(several) => Value::from_iter(several).to_string(),
    }
}

/// A class is a whole path, because two branches may end in the same name.
fn of_taxonomy(paths: &Value) -> Option<BTreeSet<String>> {
    let paths: Vec<Vec<String>> = serde_json::from_value(paths.clone()).ok()?;
    Some(paths.iter().map(|path| tidy(&path.join("/"))).collect())
}

#[cfg(test)]
mod tests;

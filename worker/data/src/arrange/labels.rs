//! Reads the labels of a flat folder of images, as written: nothing is guessed.
//!
//! ```text
//! IMG_1.jpg,polar bear                        a name and a class, separated by a comma, tab or semicolon
//! ILSVRC2012_val_00000001.JPEG n01751748      or by a space
//! ImageId,PredictionString                    Kaggle's LOC_val_solution.csv: class and boxes
//! ILSVRC2012_val_00048981,n03995372 85 1 499 272
//! n01751748                                   one class per line, in the order of the images' numbers
//! ```
//! A list of class *numbers* (`ILSVRC2012_validation_ground_truth.txt`) is refused: another file explains them.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;

use csv::{Position, ReaderBuilder};

use crate::index::is_image;

/// Names of the first column in files with a header.
const HEADERS: [&str; 8] = [
    "imageid",
    "image_id",
    "image",
    "filename",
    "file_name",
    "file",
    "name",
    "id",
];

#[derive(Default)]
pub(super) struct Labels {
    /// Class of each image.
    pub(super) classes: BTreeMap<String, String>,
    /// Names in the file that no image has.
    pub(super) missing: BTreeSet<String>,
}

/// A line of the file: a name and a class, or a class alone.
struct Row<'a> {
    file: &'a str,
    line: u64,
    fields: Vec<String>,
}

/// Parses the `text` of the file called `file`. The error is a sentence that says what to change.
pub(super) fn parse(file: &str, text: &str, images: &BTreeSet<&String>) -> Result<Labels, String> {
    let rows = rows(file, text.trim_start_matches('\u{feff}'));
    let rows = &rows[usize::from(rows.first().is_some_and(Row::is_header))..];
    let empty = || format!("the labels {file} are empty; pass a file with a line for each image");
    if rows.first().ok_or_else(empty)?.fields.len() == 1 {
        return in_order(file, rows, images);
    }
    let mut by_stem: BTreeMap<&str, Vec<&String>> = BTreeMap::new();
    for image in images {
        by_stem.entry(stem(image)).or_default().push(image);
    }
    let mut labels = Labels::default();
    for row in rows {
        let [name, class] = row.fields.as_array().ok_or_else(|| row.not_a_label())?;
        let class = row.class_name(without_boxes(class))?;
        // Labels often lack the extension, or have another one.
        let image = match by_stem.get(stem(name)).map_or(&[][..], Vec::as_slice) {
            _ if images.contains(name) => name,
            [] => {
                labels.missing.insert(stem(name).to_owned());
                continue;
            }
            [image] => image,
            [a, b, ..] => {
                let problem = format!("does not say which image it means: {a} or {b}; write the whole name");
                return Err(row.refuse(&problem));
            }
        };
        if *labels.classes.entry(image.clone()).or_insert(class.clone()) != class {
            let problem = format!("gives {name} another class than an earlier line; remove the wrong one");
            return Err(row.refuse(&problem));
        }
    }
    Ok(labels)
}

/// Splits the lines at the first of comma, tab and semicolon that the file uses, or else at the first space.
fn rows<'a>(file: &'a str, text: &str) -> Vec<Row<'a>> {
    let lines = (1..).zip(text.lines().map(str::trim));
    let lines = lines.filter(|(_, text)| !text.is_empty());
    let (_, first) = lines.clone().next().unwrap_or_default();
    let Some(delimiter) = b",\t;".iter().find(|byte| first.as_bytes().contains(byte)) else {
        let n_fields = if first.contains(' ') { 2 } else { 1 };
        let rows = lines.map(|(line, text)| Row::new(file, line, text.splitn(n_fields, ' ')));
        return rows.collect();
    };
    let reader = ReaderBuilder::new()
        .delimiter(*delimiter)
        .has_headers(false)
        .flexible(true)
        .from_reader(text.as_bytes());
    let rows = reader.into_records().map(|record| {
        let record = record.expect("text in memory is readable");
        Row::new(file, record.position().map_or(0, Position::line), record.iter())
    });
    rows.collect()
}

impl<'a> Row<'a> {
    fn new<'b>(file: &'a str, line: u64, fields: impl Iterator<Item = &'b str>) -> Self {
        let fields = fields.map(|field| field.trim().to_owned()).collect();
        Self { file, line, fields }
    }

    fn is_header(&self) -> bool {
        self.fields.len() > 1 && HEADERS.contains(&&*self.fields[0].to_ascii_lowercase())
    }

    /// Returns `class` if a folder can have that name.
    fn class_name(&self, class: &str) -> Result<String, String> {
        let is_path = class.starts_with('.') || class.contains(['/', '\\', '\0']);
        if class.is_empty() || is_path || is_image(Path::new(class)) {
            return Err(self.not_a_label());
        }
        Ok(class.to_owned())
    }

    fn not_a_label(&self) -> String {
        let advice = "a label consists of an image's name and its class";
        self.refuse(&format!("is not a label: {:?}; {advice}", self.fields.join(" ")))
    }

    fn refuse(&self, problem: &str) -> String {
        format!("line {} of {} {problem}", self.line, self.file)
    }
}

/// Gives one class per line to the images in the order of their numbers.
fn in_order(file: &str, rows: &[Row<'_>], images: &BTreeSet<&String>) -> Result<Labels, String> {
    let (n_lines, n_images) = (rows.len(), images.len());
    if n_lines != n_images {
        return Err(format!(
            "{file} lists one class per line, but has {n_lines} lines for {n_images} images; pass a list \
             with a line for each image"
        ));
    }
    // 10.jpg comes after 9.jpg. Names that differ in more than a number have no clear order.
    let prefix = |image| stem(image).trim_end_matches(|digit: char| digit.is_ascii_digit());
    let first = images.first().map_or("", |image| prefix(image));
    let mut ordered: BTreeMap<u64, &String> = BTreeMap::new();
    for image in images {
        let (name, number) = stem(image).split_at(prefix(image).len());
        let number = number.parse().ok().filter(|_| name == first);
        if number.is_none_or(|number| ordered.insert(number, image).is_some()) {
            return Err(format!(
                "{file} lists one class per line, but the names of the images do not give their order: \
                 {image} has no number of its own; write the image's name before each class"
            ));
        }
    }
    let mut labels = Labels::default();
    for (row, image) in rows.iter().zip(ordered.into_values()) {
        let class = row.fields.join(" ");
        if class.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(row.refuse(&format!(
                "gives the class as the number {class}, which says nothing without the development kit's \
                 table; pass labels with class names such as n01751748 (LOC_val_solution.csv has them)"
            )));
        }
        labels.classes.insert(image.clone(), row.class_name(&class)?);
    }
    Ok(labels)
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

/// Removes the extension if it is that of an image.
fn stem(name: &str) -> &str {
    match name.rsplit_once('.') {
        Some((stem, _)) if is_image(Path::new(name)) => stem,
        _ => name,
    }
}

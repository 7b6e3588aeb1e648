//! Gives one class per line to the images in the order of their numbers.

use std::collections::{BTreeMap, BTreeSet};

use super::classes::ClassNames;
use super::columns::is_class_title;
use super::images::stem;
use super::table::Table;

/// Returns the class of each image.
pub(super) fn classes(
    table: &Table<'_>,
    images: &BTreeSet<&String>,
    class_names: &mut ClassNames,
) -> Result<BTreeMap<String, String>, String> {
    let file = table.file;
    let n_images = images.len();
    let rows = match &table.rows[..] {
        [header, rows @ ..] if is_class_title(header.field(0)) && rows.len() == n_images => rows,
        rows => rows,
    };

    let n_lines = rows.len();
    if n_lines != n_images {
        return Err(format!(
            "{file} names none of the images, so it must list one class per line, but has {n_lines} lines for \
             {n_images} images; pass a list with a line for each image"
        ));
    }

    let mut classes = BTreeMap::new();
    for (row, image) in rows.iter().zip(by_number(file, images)?) {
        let class = row.fields.join(" ");
        if class_names.is_missing(&class) {
            continue;
        }
        if class.bytes().all(|byte| byte.is_ascii_digit()) {
            return Err(row.refuse(
                "gives the class as a number, which says nothing without the development kit's table",
                "pass labels with class names such as n01751748 (LOC_val_solution.csv has them)",
            ));
        }

        classes.insert(image.clone(), class_names.folder(row, &class)?);
    }
    Ok(classes)
}

/// 10.jpg comes after 9.jpg. Names that differ in more than a number have no clear order.
fn by_number<'a>(file: &str, images: &BTreeSet<&'a String>) -> Result<Vec<&'a String>, String> {
    let prefix = |image: &'a str| stem(image).trim_end_matches(|digit: char| digit.is_ascii_digit());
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
    Ok(ordered.into_values().collect())
}

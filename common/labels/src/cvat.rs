//! Reads the `annotations.xml` of the format "CVAT for images 1.1".
//!
//! The labels of tags and those of shapes become two columns, so the user chooses between them if they differ.

use std::collections::{BTreeMap, BTreeSet};

use itertools::Itertools;
use quick_xml::errors::IllFormedError;
use quick_xml::events::{BytesStart, Event};
use quick_xml::{Reader, XmlVersion};

use super::records::{self, Record};

const ADVICE: &str = "export the labels as \"CVAT for images\", COCO or CSV";

struct Image {
    name: String,
    /// Empty in the export of a task.
    subset: String,
    /// The classes in each column.
    classes: BTreeMap<String, BTreeSet<String>>,
}

/// Returns `None` if `text` is not XML. The error is a sentence.
pub(super) fn records(file: &str, text: &str) -> Result<Option<Vec<Record>>, String> {
    let text = text.trim();
    let is_xml = text.starts_with("<?xml")
        || text.starts_with("<annotation")
        || (text.starts_with('<') && text.ends_with('>'));
    if !is_xml {
        return Ok(None);
    }

    let images = images(text).map_err(|error| format!("{file} is damaged XML ({error}); export it again"))?;
    if images.iter().all(|image| image.classes.is_empty()) {
        return Err(format!(
            "{file} is XML without a labelled <image> of CVAT; {ADVICE}"
        ));
    }

    // A name is unique only within its subset, which is a folder among the exported images.
    let has_subsets = !images.iter().map(|image| &image.subset).all_equal();
    let has_namesakes = has_subsets && !images.iter().map(|image| &image.name).all_unique();
    let mut records = Vec::new();
    for Image {
        name,
        subset,
        classes,
    } in images
    {
        let mut record = records::of_image(
            if has_namesakes {
                format!("{subset}/{name}")
            } else {
                name
            },
            classes,
        );
        if has_subsets {
            record.insert("subset".to_owned(), subset);
        }
        records.push(record);
    }
    Ok(Some(records))
}

fn images(text: &str) -> quick_xml::Result<Vec<Image>> {
    let mut reader = Reader::from_str(text);
    reader.config_mut().expand_empty_elements = true;

    let mut images = Vec::new();
    let mut open = Vec::new();
    loop {
        match reader.read_event()? {
            Event::Start(element) => {
                open.push(element);
                enter(&open, &mut images)?;
            }
            Event::End(_) => drop(open.pop()),
            Event::Eof if open.is_empty() => return Ok(images),
            Event::Eof => return Err(IllFormedError::MissingEndTag("annotations".to_owned()).into()),
            _ => {}
        }
    }
}

/// Reads the last of the `open` elements. Deeper ones, such as the joints of a skeleton, are not classes of the image.
fn enter(open: &[BytesStart<'_>], images: &mut Vec<Image>) -> quick_xml::Result<()> {
    match open {
        [_, image] if is_named(image, "image") => images.push(Image {
            name: attribute(image, "name")?,
            subset: attribute(image, "subset")?,
            classes: BTreeMap::new(),
        }),
        [_, image, annotation] if is_named(image, "image") => {
            let column = if is_named(annotation, "tag") {
                "tag"
            } else {
                "shape"
            };
            let label = attribute(annotation, "label")?;
            if !label.is_empty()
                && let Some(image) = images.last_mut()
            {
                image.classes.entry(column.to_owned()).or_default().insert(label);
            }
        }
        _ => {}
    }
    Ok(())
}

fn is_named(element: &BytesStart<'_>, name: &str) -> bool {
    element.name().as_ref() == name.as_bytes()
}

fn attribute(element: &BytesStart<'_>, name: &str) -> quick_xml::Result<String> {
    match element.try_get_attribute(name)? {
        Some(attribute) => Ok(attribute.normalized_value(XmlVersion::Implicit1_0)?.into_owned()),
        None => Ok(String::new()),
    }
}

//! Reads the boxes of Pascal VOC, one XML file per image, and its lists of splits in `ImageSets`.

use std::collections::HashSet;
use std::path::Path;

use m2t_labels::part_name::{Part, PartName};
use m2t_pictures::class_map::{Object, Shape};
use quick_xml::events::Event;
use serde::Deserialize;

use super::found::{
    Annotation, Content, Coordinates, Format, Found, ObjectClasses, Sidecars, files_with, read_text,
    stated_size,
};
use crate::base::error::IndexError;
use crate::names::tree::Tree;

#[derive(Deserialize)]
struct Size {
    width: String,
    height: String,
}

#[derive(Deserialize)]
struct VocObject {
    name: String,
    bndbox: Corners,
}

#[derive(Deserialize)]
struct Corners {
    xmin: String,
    ymin: String,
    xmax: String,
    ymax: String,
}

pub(super) fn read(tree: &Tree, classes: &mut ObjectClasses) -> Result<Option<Found>, IndexError> {
    let Some(files) = Sidecars::find(tree, "xml", |text| text.contains("<bndbox"))? else {
        return Ok(None);
    };

    let mut found = Found::new(Format::Voc);
    found.unmatched = files.unmatched;
    for (file, image) in files.pairs {
        let content = Content::of_file(tree, file, |text| parse(text, classes))?;
        found.annotations.push(Annotation::new(image, file, content));
    }
    Ok(Some(found))
}

/// Gives each image the split whose list names it. Masks and boxes have lists of their own.
pub(super) fn apply_image_sets(tree: &Tree, found: &mut Found) -> Result<(), IndexError> {
    let texts = files_with(tree, &["txt"]);
    let mut folders = ["ImageSets/Main", "ImageSets", "ImageSets/Segmentation"].map(Path::new);
    if found.format == Format::Masks {
        folders.reverse();
    }
    let lists_in = |folder| {
        texts
            .iter()
            .filter(move |file| tree.entries[**file].folder().ends_with::<&Path>(folder))
    };
    let Some(folder) = folders
        .into_iter()
        .find(|folder| lists_in(folder).next().is_some())
    else {
        return Ok(());
    };

    for file in lists_in(folder) {
        let list = &tree.entries[*file];
        // `cat_val.txt` is the list of a class, and `train_val.txt` that of two splits.
        let Some(name) = list
            .path
            .file_stem()
            .and_then(PartName::parse)
            .filter(PartName::is_plain)
        else {
            continue;
        };
        let root = list
            .folder()
            .ancestors()
            .nth(folder.iter().count())
            .unwrap_or("".as_ref());
        found.settings.push(*file);
        let text = read_text(tree, *file)?;
        let listed: HashSet<_> = text
            .lines()
            .filter_map(|line| Path::new(line.trim()).file_name())
            .collect();

        for annotation in &mut found.annotations {
            let image = &tree.entries[annotation.image];
            let is_listed = image
                .path
                .file_stem()
                .into_iter()
                .chain([image.name()])
                .any(|name| listed.contains(name));
            if is_listed && image.path.starts_with(root) {
                annotation.split = Some(name.part.min(annotation.split.unwrap_or(Part::Unlabelled)));
            }
        }
    }
    Ok(())
}

fn parse(text: &str, classes: &mut ObjectClasses) -> Result<Content, String> {
    let mut size = None;
    let mut objects = Vec::new();
    for (tag, element) in children(text)? {
        if tag == b"size" {
            let Size { width, height } = quick_xml::de::from_str(element).map_err(malformed)?;
            size = stated_size(number(&width).unwrap_or(0.0), number(&height).unwrap_or(0.0))?;
        } else if tag == b"object" {
            let VocObject { name, bndbox } = quick_xml::de::from_str(element).map_err(malformed)?;
            objects.push(Object {
                class: classes.number(name.trim())?,
                shape: bndbox.shape()?,
            });
        }
    }
    Ok(Content::Objects(objects, Coordinates::Pixels(size)))
}

/// Returns the tag and the text of each element in the root. Tools write other elements between the objects.
fn children(text: &str) -> Result<Vec<(Vec<u8>, &str)>, String> {
    let mut reader = quick_xml::Reader::from_str(text);
    let mut is_in_root = false;
    let mut children = Vec::new();
    loop {
        let start = reader.buffer_position() as usize;
        match reader.read_event().map_err(malformed)? {
            Event::Start(tag) if is_in_root => {
                reader.read_to_end(tag.name()).map_err(malformed)?;
                let element = text
                    .get(start..reader.buffer_position() as usize)
                    .unwrap_or_default();
                children.push((tag.local_name().as_ref().to_vec(), element));
            }
            Event::Start(tag) if tag.local_name().as_ref().eq_ignore_ascii_case(b"annotation") => {
                is_in_root = true;
            }
            Event::End(_) if is_in_root => return Ok(children),
            Event::Eof => return Err(malformed("it has no complete <annotation>")),
            _ => {}
        }
    }
}

impl Corners {
    /// VOC counts pixels from 1, and a box includes both corners.
    fn shape(&self) -> Result<Shape, String> {
        let left = number(&self.xmin)?;
        let top = number(&self.ymin)?;
        let right = number(&self.xmax)?;
        let bottom = number(&self.ymax)?;
        if right < left || bottom < top {
            return Err(format!(
                "the box at {left}, {top} ends before it begins; swap its corners"
            ));
        }

        Ok(Shape::Box([left - 1.0, top - 1.0, right, bottom]))
    }
}

fn number(text: &str) -> Result<f64, String> {
    let number = text
        .trim()
        .parse::<f64>()
        .ok()
        .filter(|number| number.is_finite());
    number.ok_or_else(|| {
        format!(
            "the corner \"{:.20}\" is not a number; write it like 12 or 12.5",
            text.trim()
        )
    })
}

fn malformed(problem: impl std::fmt::Display) -> String {
    format!("the file is not in the format of Pascal VOC ({problem}); correct it, or export it again")
}

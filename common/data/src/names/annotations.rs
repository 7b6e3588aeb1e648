//! Finds the masks, polygons or boxes in a tree, and the image that each belongs to.

mod coco;
mod found;
pub(crate) mod masks;
pub(crate) mod named;
mod pairing;
mod voc;
mod words;
mod yolo;

use itertools::Itertools;
use m2t_common::recipe::AnnotationOptions;

use super::tree::{Kind, Tree};
use crate::base::error::IndexError;
pub use found::Format;
use found::Sidecars;
pub(crate) use found::{
    Annotation, Content, Coordinates, Found, ObjectClasses, problem_of, refusal, split_of,
};

/// Reads the first format that annotates an image, beginning with the most exact. The masks must be [marked](masks::mark).
pub(crate) fn find(
    tree: &Tree,
    options: &AnnotationOptions,
    classes: &mut ObjectClasses,
) -> Result<Option<Found>, IndexError> {
    let mut found = masks::read(tree, options);
    for read in [coco::read, yolo::read, voc::read] {
        if found.as_ref().is_none_or(|found| found.annotations.is_empty()) {
            found = read(tree, classes)?.or(found);
        }
    }
    let Some(mut found) = found else { return Ok(None) };

    keep_one_per_image(tree, &mut found.annotations)?;
    voc::apply_image_sets(tree, &mut found)?;
    Ok(Some(found))
}

/// Explains why a tree in which [`find`] found nothing gives no labels, if it seems to have some.
pub(crate) fn why_unread(tree: &Tree) -> Result<Option<&'static str>, IndexError> {
    if tree.annotations.is_empty() && tree.entries.iter().any(|entry| entry.kind == Kind::Mask) {
        return Ok(Some(
            "by their names, the masks number objects; --instance-masks reads them as object against background",
        ));
    }

    let of_labelme = Sidecars::find(tree, "json", |text| text.contains("\"shape_type\""))?;
    Ok(of_labelme.map(
        |_| "they are labelme's files; convert them to COCO or to masks, and name those with --annotations",
    ))
}

/// An image with several annotations has no label. If most have several, these are alternatives, or one for each class.
fn keep_one_per_image(tree: &Tree, annotations: &mut Vec<Annotation>) -> Result<(), IndexError> {
    let path = |entry: usize| &tree.entries[entry].path;
    annotations.sort_by_key(|annotation| (annotation.image, path(annotation.file)));

    let mut doubles = Vec::new();
    annotations.dedup_by(|other, first| {
        let is_double = other.image == first.image;
        if is_double {
            let [image, one, two] = [first.image, first.file, other.file].map(|entry| path(entry).display());
            let problem = format!(
                "both {one} and {two} annotate {image}; choose with --annotations, or merge them into one file per image"
            );
            first.content = Content::Invalid(problem.clone());
            doubles.push((first.image, problem));
        }
        is_double
    });

    if 2 * doubles.iter().map(|(image, _)| image).dedup().count() > annotations.len() {
        return Err(IndexError::UnreadAnnotations {
            path: tree.folder.clone(),
            problem: doubles.swap_remove(0).1,
        });
    }
    Ok(())
}

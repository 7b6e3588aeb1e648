//! Tells the masks in a tree from its images.
//!
//! Names alone cannot tell: `mask/1.jpg` beside `face/1.jpg` is a class of photographs. They only form groups of files that
//! are called after other images, and a few pictures of each group decide.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;

use itertools::Itertools;
use m2t_common::counted;
use m2t_common::note::Note;
use m2t_common::recipe::AnnotationOptions;
use m2t_pictures::look::{LOOKED_AT, Look};

use super::found::{Annotation, Content, Format, Found, read_if_possible};
use super::pairing::{Named, Pairing};
use super::words::may_have_mark;
use crate::base::error::IndexError;
use crate::base::limits::MAX_IMAGE;
use crate::base::spread;
use crate::names::tree::{Kind, Tree};

/// The beginning of the note on masks. Cached indices know of them only by this note.
pub(crate) const MASKS_NOTE: &str = "masks are labels, not images: leaving out ";
const DOUBT_NOTE: &str = "some files are named like masks, but look like photographs and count as images";
/// Masks with these words number objects, not classes.
const OF_INSTANCES: [&str; 3] = ["instance", "object", "panoptic"];
/// Masks with these words are used only if there are no others.
const SECOND_CHOICE: [&str; 7] = ["aug", "coarse", "color", "colour", "raw", "rgb", "visualization"];
/// Roles that are also things that a class may show.
const SUBJECTS: [&str; 6] = ["frame", "ground", "map", "object", "photo", "picture"];

struct Pair<'a> {
    mask: &'a Named<'a>,
    image: &'a Named<'a>,
}

/// What the masks of one kind have in common, even those whose image is missing.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Pattern<'a> {
    of_folder: &'a [&'static str],
    of_name: Vec<&'static str>,
    extension: Option<&'a OsStr>,
}

/// Gives the masks among the images of `tree` the kind [`Kind::Mask`].
pub(crate) fn mark(tree: &mut Tree) -> Result<(), IndexError> {
    let (masks, doubts) = find(tree)?;
    for entry in masks {
        tree.entries[entry].kind = Kind::Mask;
    }

    // A tree is marked again after each round of archives.
    tree.notes
        .retain(|note| !matches!(note, Note::Warning(text) if text.starts_with(DOUBT_NOTE)));
    tree.notes.extend(doubts);
    Ok(())
}

pub(crate) fn describe(tree: &Tree) -> Option<Note> {
    let masks = tree.entries.iter().filter(|entry| entry.kind == Kind::Mask);
    let first = masks.clone().map(|entry| &entry.path).min()?.display();
    let files = counted(masks.count() as u64, "file");
    Some(Note::Info(format!("{MASKS_NOTE}{files}, such as {first}")))
}

/// Pairs the marked masks with their images. Of several kinds of masks, takes the one with classes, unless `options` ask for objects.
pub(super) fn read(tree: &Tree, options: &AnnotationOptions) -> Option<Found> {
    let masks = tree.entries.iter().positions(|entry| entry.kind == Kind::Mask);
    let mut masks = Named::each(tree, masks.filter(|mask| tree.may_annotate(*mask))).collect_vec();
    let pairing = Pairing::new(tree, &mut masks);

    let mut found = Found::new(Format::Masks);
    let mut pairs = Vec::new();
    for mask in &masks {
        match pairing.images_of(mask)[..] {
            [image] => pairs.push(Pair { mask, image }),
            _ => found.unmatched.push(mask.path.to_owned()),
        }
    }

    if !options.instance_masks && tree.annotations.is_empty() {
        pairs.retain(|pair| !pair.has_any(&OF_INSTANCES));
    }
    let rank = |pair: &&Pair<'_>| {
        let is_other_kind = pair.has_any(&OF_INSTANCES) != options.instance_masks;
        (
            is_other_kind,
            pair.has_any(&SECOND_CHOICE),
            !pair.has_any(&["trainid"]),
        )
    };
    for pair in pairs.iter().min_set_by_key(rank) {
        found
            .annotations
            .push(Annotation::new(pair.image.entry, pair.mask.entry, Content::Mask));
    }
    (!found.annotations.is_empty() || !found.unmatched.is_empty()).then_some(found)
}

/// Returns the entries of the masks, and a warning for each group that only its names make masks.
fn find(tree: &Tree) -> Result<(Vec<usize>, Vec<Note>), IndexError> {
    let mut files = candidates(tree);
    let pairing = Pairing::new(tree, &mut files);

    let mut groups: BTreeMap<_, Vec<Pair<'_>>> = BTreeMap::new();
    let mut unpaired = Vec::new();
    for mask in &files {
        let images = pairing.images_of(mask);
        match images.first().map(|image| Pair { mask, image }) {
            Some(pair) if images.len() == 1 || !pair.may_be_classes() => {
                groups
                    .entry((pair.own_roles(), pair.may_be_classes()))
                    .or_default()
                    .push(pair);
            }
            _ => unpaired.push(mask),
        }
    }

    let mut pairs = Vec::new();
    let mut doubts = Vec::new();
    for group in groups.into_values() {
        if are_masks(tree, &group)? {
            pairs.extend(group);
        } else if !group[0].may_be_classes() {
            doubts.push(Note::Warning(format!(
                "{DOUBT_NOTE}: {}, such as {}; if they are masks, name them with --annotations",
                counted(group.len() as u64, "file"),
                group[0].mask.path.display()
            )));
        }
    }

    let mut patterns = BTreeSet::from_iter(pairs.iter().map(|pair| Pattern::of(pair.mask)));
    for pair in &pairs {
        patterns.remove(&Pattern::of(pair.image));
    }
    let orphans = unpaired
        .into_iter()
        .filter(|file| patterns.contains(&Pattern::of(file)));

    // One odd pair must not cost a class of photographs, so files without an image have to look like masks themselves.
    let mut masks = Vec::from_iter(pairs.iter().map(|pair| pair.mask.entry));
    for files in orphans.into_group_map_by(|file| file.path.parent()).into_values() {
        if holds_for_most(&files, |file| Ok(look(tree, file)?.map(Look::is_flat)))? {
            masks.extend(files.iter().map(|file| file.entry));
        }
    }
    Ok((masks, doubts))
}

/// Returns the images with a mark in their path, sorted, so that a folder and its archive give the same result.
fn candidates(tree: &Tree) -> Vec<Named<'_>> {
    let mut likely = Vec::new();
    let images = tree
        .entries
        .iter()
        .enumerate()
        .filter(|(_, entry)| entry.kind == Kind::Image);
    for (folder, files) in &images.chunk_by(|(_, entry)| entry.folder().as_os_str()) {
        let is_marked = may_have_mark(folder);
        let files = files.filter(|(_, file)| is_marked || file.path.file_stem().is_some_and(may_have_mark));
        likely.extend(files.map(|(number, _)| number));
    }

    let marked = Named::each(tree, likely.into_iter()).filter(|file| file.n_marks() > 0);
    marked.sorted_by_key(|file| file.path.as_os_str()).collect()
}

fn are_masks(tree: &Tree, group: &[Pair<'_>]) -> Result<bool, IndexError> {
    holds_for_most(group, |pair| {
        let Some((mask, image)) = look(tree, pair.mask)?.zip(look(tree, pair.image)?) else {
            return Ok(None);
        };

        let has_same_size = mask.size == image.size;
        if pair.may_be_classes() {
            return Ok(Some(
                mask.is_mask_beside(image) && mask.is_flat() && has_same_size,
            ));
        }

        // Smoothed edges and JPEG add many colours.
        let is_blurred_mask = mask.is_plainer_than(image) && (has_same_size || mask.is_flat())
            || mask.has_more_areas_than(image) && has_same_size;
        Ok(Some(
            mask.has_few_values() || mask.is_mask_beside(image) || is_blurred_mask,
        ))
    })
}

/// Tests a few of the items. A test that returns `None` does not count.
fn holds_for_most<T>(
    items: &[T],
    test: impl Fn(&T) -> Result<Option<bool>, IndexError>,
) -> Result<bool, IndexError> {
    let n = LOOKED_AT.min(items.len()) as u64;
    let mut votes = Vec::new();
    for number in 0..n {
        votes.extend(test(&items[spread(number, n, items.len() as u64) as usize])?);
    }
    Ok(2 * votes.iter().filter(|vote| **vote).count() > votes.len())
}

/// Returns `None` for a damaged file.
fn look(tree: &Tree, file: &Named<'_>) -> Result<Option<Look>, IndexError> {
    Ok(read_if_possible(tree, file.entry, MAX_IMAGE)?.and_then(|bytes| Look::of_file(&bytes)))
}

impl Pair<'_> {
    /// Whether the two folders may be classes, as `mask` and `face` may. The pictures then have to give more evidence.
    fn may_be_classes(&self) -> bool {
        let [of_mask, of_image] = [&self.mask.folder, &self.image.folder];
        let is_subject = |role| SUBJECTS.contains(role) && !of_mask.roles.contains(role);
        of_mask.identity != of_image.identity || of_image.roles.iter().any(is_subject)
    }

    /// Returns the roles of the mask without those that the image has too, such as the words of a folder around both.
    fn own_roles(&self) -> Vec<&'static str> {
        let mut roles = self.mask.roles().collect_vec();
        for shared in self.image.roles() {
            if let Some(at) = roles.iter().position(|role| *role == shared) {
                roles.remove(at);
            }
        }
        roles
    }

    fn has_any(&self, roles: &[&str]) -> bool {
        self.own_roles().iter().any(|role| roles.contains(role))
    }
}

impl<'a> Pattern<'a> {
    fn of(file: &'a Named<'_>) -> Self {
        Self {
            of_folder: &file.folder.roles,
            of_name: file.stem.marks().collect(),
            extension: file.path.extension(),
        }
    }
}

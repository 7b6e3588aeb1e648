//! Finds the image that a file annotates, by their paths alone.
//!
//! Without the [words for roles](super::words), both have the same name and lie in the same folders. So the order of
//! `train` and `images` does not matter, and scenes may repeat each other's names. If no image lies in such folders, one
//! path may have more words than the other, as with `aerial/1.jpg` and `masks/1.png`. If that pairs no file at all,
//! the folders may differ in anything but their split, and those with the most words in common win.
//!
//! Files that the user has named need not know the words for roles. If none has the name of an image, the words that all names
//! in a folder share are dropped: `21_manual1.gif` annotates `21_training.tif`, and `case_1.png` annotates `case_1_0000.png`.

use std::cmp::Reverse;
use std::collections::{HashMap, HashSet};
use std::path::Path;
use std::rc::Rc;

use itertools::{EitherOrBoth, Itertools, merge_join_by};
use m2t_labels::part_name::PartName;

use super::words::Words;
use crate::names::tree::{Kind, Tree};

/// Among more images of one name, only equal folders make a pair.
const MAX_NAMESAKES: usize = 64;
/// Copies of CamVid add one of these letters to the name of a mask.
const SUFFIXES: [&str; 2] = ["l", "p"];

/// A file with the words of its path.
#[derive(Clone)]
pub(super) struct Named<'a> {
    /// Its position among the entries of the tree.
    pub(super) entry: usize,
    pub(super) path: &'a Path,
    pub(super) folder: Rc<Words>,
    pub(super) stem: Words,
    /// Whether it is an annotation whatever its words are. Otherwise it needs more marks than its image.
    is_certain: bool,
}

/// The images that some files may annotate.
#[derive(Default)]
pub(super) struct Pairing<'a> {
    /// By the identity of the name, and sorted by that of the folder.
    images: HashMap<Vec<String>, Vec<Named<'a>>>,
    /// For the identity of each folder, the fewest marks that an image in it has.
    fewest_marks: HashMap<Vec<String>, usize>,
    /// Whether folders only need the same split.
    is_loose: bool,
}

/// An end of a name.
#[derive(Clone, Copy)]
enum End {
    First,
    Last,
}

impl<'a> Named<'a> {
    pub(super) fn each(tree: &'a Tree, entries: impl Iterator<Item = usize>) -> impl Iterator<Item = Self> {
        let mut folders = HashMap::new();
        entries.map(move |entry| {
            let file = &tree.entries[entry];
            let folder = folders
                .entry(file.folder().as_os_str())
                .or_insert_with_key(|name| Rc::new(Words::of(tree.absolute_top.join(name).as_os_str())));
            Self {
                entry,
                path: &file.path,
                folder: Rc::clone(folder),
                stem: Words::of(file.path.file_stem().unwrap_or_default()),
                is_certain: file.kind == Kind::Other || tree.is_named(&file.path),
            }
        })
    }

    pub(super) fn n_marks(&self) -> usize {
        self.folder.marks().chain(self.stem.marks()).count()
    }

    pub(super) fn roles(&self) -> impl Iterator<Item = &'static str> {
        self.folder.roles.iter().chain(&self.stem.roles).copied()
    }

    /// Returns the identities that the name of its image may have, the likelier first.
    fn identities(&self) -> impl Iterator<Item = &[String]> {
        let whole = &self.stem.identity[..];
        let shorter = whole
            .split_last()
            .filter(|(last, _)| SUFFIXES.contains(&last.as_str()));
        std::iter::once(whole).chain(shorter.map(|(_, rest)| rest))
    }
}

impl<'a> Pairing<'a> {
    /// May reorder named `files`, and shorten their identities.
    pub(super) fn new(tree: &'a Tree, files: &mut [Named<'_>]) -> Self {
        let Some(first) = files.first() else {
            return Self::default();
        };
        let images = || Named::each(tree, tree.entries.iter().positions(|entry| entry.kind.is_image()));
        let mut pairing = Self::of(images(), files);
        if pairing.pairs_any(files) || !tree.is_named(first.path) {
            return pairing;
        }

        let mut images = images().collect_vec();
        for (of_images, of_files) in [
            (Some(End::Last), None),
            (None, Some(End::Last)),
            (Some(End::First), Some(End::First)),
        ] {
            of_images.inspect(|end| end.trim(&mut images));
            of_files.inspect(|end| end.trim(files));
            pairing = Self::of(images.iter().cloned(), files);
            if pairing.pairs_any(files) {
                break;
            }
        }
        pairing
    }

    fn pairs_any(&self, files: &[Named<'_>]) -> bool {
        files.iter().any(|file| !self.images_of(file).is_empty())
    }

    fn of(images: impl Iterator<Item = Named<'a>>, files: &[Named<'_>]) -> Self {
        let mut pairing = Self::default();
        let wanted: HashSet<_> = files.iter().flat_map(Named::identities).collect();
        for image in images {
            let fewest = pairing
                .fewest_marks
                .entry(image.folder.identity.clone())
                .or_insert(usize::MAX);
            *fewest = image.n_marks().min(*fewest);
            if wanted.contains(&image.stem.identity[..]) {
                pairing
                    .images
                    .entry(image.stem.identity.clone())
                    .or_default()
                    .push(image);
            }
        }

        for namesakes in pairing.images.values_mut() {
            namesakes.sort_by(|a, b| (&a.folder.identity, a.path).cmp(&(&b.folder.identity, b.path)));
        }
        pairing.is_loose = !pairing.pairs_any(files);
        pairing
    }

    /// Returns the images that fit `file` best. More than one is ambiguous.
    pub(super) fn images_of(&self, file: &Named<'_>) -> Vec<&Named<'a>> {
        let max_marks = if file.is_certain {
            usize::MAX
        } else {
            file.n_marks().saturating_sub(1)
        };
        let are_near = if self.is_loose { have_one_split } else { are_nested };
        let folder = &file.folder.identity;
        let has_own_folder = self
            .fewest_marks
            .get(folder)
            .is_some_and(|fewest| *fewest <= max_marks);

        for namesakes in file.identities().filter_map(|identity| self.images.get(identity)) {
            let mut near = &namesakes[..];
            if has_own_folder {
                near = &near[near.partition_point(|image| image.folder.identity < *folder)..];
                near = &near[..near.partition_point(|image| image.folder.identity == *folder)];
            }
            if near.len() > MAX_NAMESAKES {
                continue;
            }

            let fitting = near
                .iter()
                .filter(|image| image.n_marks() <= max_marks && are_near(folder, &image.folder.identity));
            let best = fitting.min_set_by_key(|image| {
                let is_exact = file.is_certain && file.path.file_stem() == image.path.file_stem();
                let closeness = self
                    .is_loose
                    .then(|| n_common_words(folder, &image.folder.identity));
                (
                    Reverse(closeness),
                    !is_exact,
                    image.n_marks(),
                    !has_name_of(file.path, image.path),
                )
            });
            if !best.is_empty() {
                return best;
            }
        }
        Vec::new()
    }
}

impl End {
    /// Drops the words at this end that all names in a folder share. Each name keeps at least one.
    fn trim(self, names: &mut [Named<'_>]) {
        let place = |name: &Named<'_>| match self {
            Self::First => 0,
            Self::Last => name.stem.identity.len() - 1,
        };

        names.sort_by_key(|name| name.path.parent());
        for folder in names.chunk_by_mut(|a, b| a.path.parent() == b.path.parent()) {
            while folder.len() > 1
                && folder.iter().all(|name| name.stem.identity.len() > 1)
                && folder
                    .iter()
                    .map(|name| &name.stem.identity[place(name)])
                    .all_equal()
            {
                for name in &mut *folder {
                    name.stem.identity.remove(place(name));
                }
            }
        }
    }
}

/// Whether two folders name no different splits, below the folders that they share.
fn have_one_split(one: &[String], other: &[String]) -> bool {
    let n_shared = one.iter().zip(other).take_while(|(a, b)| a == b).count();
    let names = [one, other].map(|words| words[n_shared..].iter().rev().find_map(PartName::parse));
    names.into_iter().flatten().map(|name| name.part).all_equal()
}

/// A word that occurs twice, as in `v1/scans/1`, counts twice only if both have it twice.
fn n_common_words(one: &[String], other: &[String]) -> usize {
    let pairs = merge_join_by(one.iter().sorted(), other.iter().sorted(), Ord::cmp);
    pairs.filter(EitherOrBoth::is_both).count()
}

/// Whether one list has all words of the other, in their order.
fn are_nested(one: &[String], other: &[String]) -> bool {
    let is_within = |few: &[String], many: &[String]| {
        let mut rest = many.iter();
        few.iter().all(|word| rest.contains(word))
    };
    is_within(one, other) || is_within(other, one)
}

fn has_name_of(file: &Path, image: &Path) -> bool {
    let [file, image] = [file, image].map(|path| path.file_stem().unwrap_or_default().as_encoded_bytes());
    file.starts_with(image)
}

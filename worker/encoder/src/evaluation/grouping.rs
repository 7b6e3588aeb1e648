//! Images that are not independent: those of one folder below a class, and the duplicates of one photograph. Such a group stays in
//! one fold, and counts as one draw in a standard error.

use std::collections::HashMap;
use std::ffi::OsStr;
use std::path::Path;

use itertools::Itertools;
use m2t_common::quality::evaluation::Outcomes;
use m2t_common::recipe::sampler::Permutation;
use m2t_data::duplicates::Groups;
use m2t_data::{EntryRef, Index};

pub(super) const ONE_FOLD: &str = "one fold leaves no images to learn from; use --folds 5, or leave it out";

/// What connects an image with others.
#[derive(Clone, Copy, Debug)]
pub struct Member<'a> {
    pub class: u32,
    pub folder: Option<Folder<'a>>,
    /// Equal for duplicates.
    pub photograph: usize,
}

#[derive(Clone, Debug)]
pub struct Grouping {
    /// The places of each group's images, in the order of their first ones.
    groups: Vec<Vec<usize>>,
    classes: Vec<u32>,
}

impl<'a> Member<'a> {
    pub fn new(entry: EntryRef<'a>, folders: &Folders, photograph: usize) -> Self {
        Self {
            class: entry.class,
            folder: folders.find(entry),
            photograph,
        }
    }
}

impl Grouping {
    pub fn new(members: &[Member<'_>]) -> Self {
        let mut joined = Groups::new(members.len());
        let mut folders = HashMap::new();
        let mut photographs = HashMap::new();
        for (image, member) in members.iter().enumerate() {
            joined.join([*photographs.entry(member.photograph).or_insert(image), image]);
            if let Some(folder) = member.folder {
                joined.join([*folders.entry(folder).or_insert(image), image]);
            }
        }

        let mut groups = vec![Vec::new(); members.len()];
        for (image, first) in joined.firsts().into_iter().enumerate() {
            groups[first].push(image);
        }
        groups.retain(|group| !group.is_empty());

        Self {
            groups,
            classes: members.iter().map(|member| member.class).collect(),
        }
    }

    /// Like [`Self::new`], but ignores duplicates.
    pub fn by_folders(members: &[Member<'_>]) -> Self {
        let distinct = members.iter().enumerate().map(|(photograph, member)| Member {
            photograph,
            ..*member
        });
        Self::new(&distinct.collect_vec())
    }

    /// Whether any two images are connected.
    pub fn has_groups(&self) -> bool {
        self.groups.len() < self.classes.len()
    }

    /// Whether one group has most images, so that its fold would have too few to learn from.
    pub fn is_dominated(&self) -> bool {
        self.groups
            .iter()
            .any(|group| 2 * group.len() > self.classes.len())
    }

    /// Returns a fold for each image, such that no group has two, and each class is spread evenly.
    pub fn folds(&self, n_folds: usize) -> Vec<usize> {
        let mut folds = vec![0; self.classes.len()];
        let mut sizes: HashMap<u32, Vec<usize>> = HashMap::new();
        let permutation = Permutation::new(self.groups.len() as u64, 0, 1);
        for place in 0..self.groups.len() as u64 {
            let group = &self.groups[permutation.at(place) as usize];
            let sizes = sizes
                .entry(self.classes[group[0]])
                .or_insert_with(|| vec![0; n_folds]);
            let smallest = (0..n_folds).min_by_key(|fold| sizes[*fold]).unwrap_or(0);
            sizes[smallest] += group.len();
            for image in group {
                folds[*image] = smallest;
            }
        }

        folds
    }

    /// `places` has the place of each image's class in the ranking. `images` is their fingerprint.
    pub fn outcomes(&self, images: String, places: &[usize]) -> Outcomes {
        let mut results = Vec::new();
        for (number, group) in self.groups.iter().enumerate() {
            results.extend(group.iter().map(|image| (Some(number), places[*image] == 0)));
        }
        Outcomes::new(images, &results)
    }
}

/// Counts the images that have a duplicate in another fold.
pub fn count_leaks(members: &[Member<'_>], folds: &[usize]) -> u64 {
    let by_photograph = members
        .iter()
        .map(|member| member.photograph)
        .zip(folds)
        .into_group_map();
    let leaking = by_photograph.values().filter(|folds| !folds.iter().all_equal());
    leaking.map(|folds| folds.len() as u64).sum()
}

// Folders below a class, such as clips or patients. Their images resemble each other more than their class explains, so
// a split keeps each folder on one side, and a standard error takes it as one draw.

/// The shards of a data set are no folders that anybody chose.
const ARCHIVES: [&str; 5] = ["tar", "tgz", "gz", "zip", "parquet"];

/// A folder directly below a class, or below the folders that all images of that class share.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Folder<'a> {
    class: u32,
    name: &'a OsStr,
}

#[derive(Clone, Debug)]
pub struct Folders {
    /// By class, the number of leading folders that all of its images share, such as Tiny ImageNet's `images`.
    n_shared: HashMap<u32, usize>,
}

impl Folders {
    pub fn of(indexes: &[&Index]) -> Self {
        let mut shared: HashMap<u32, Vec<&OsStr>> = HashMap::new();
        for entry in indexes.iter().flat_map(|index| index.entries()) {
            let known = shared
                .entry(entry.class)
                .or_insert_with(|| folders_of(entry).collect());
            let pairs = known.iter().zip(folders_of(entry));
            let n_equal = pairs.take_while(|(known, own)| **known == *own).count();
            known.truncate(n_equal);
        }

        let n_shared = shared.into_iter().map(|(class, names)| (class, names.len()));
        Self {
            n_shared: n_shared.collect(),
        }
    }

    pub fn find<'a>(&self, entry: EntryRef<'a>) -> Option<Folder<'a>> {
        let name = folders_of(entry).nth(*self.n_shared.get(&entry.class)?)?;
        Some(Folder {
            class: entry.class,
            name,
        })
    }
}

fn folders_of(entry: EntryRef<'_>) -> impl Iterator<Item = &OsStr> {
    let names = entry.below.parent().into_iter().flatten();
    names.filter(|name| !is_archive(name))
}

fn is_archive(name: &OsStr) -> bool {
    let ending = Path::new(name).extension().unwrap_or_default();
    ARCHIVES
        .iter()
        .any(|archive| ending.eq_ignore_ascii_case(archive))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn duplicates_share_a_fold_and_count_as_one_draw() {
        let members = Vec::from_iter((0..30).map(|image| Member {
            class: image as u32 % 2,
            folder: None,
            photograph: image % 10,
        }));
        let grouping = Grouping::new(&members);
        let folds = grouping.folds(5);

        assert!(folds.iter().counts().values().all(|n| *n == 6), "{folds:?}");
        assert_eq!(count_leaks(&members, &folds), 0);
        assert!(count_leaks(&members, &Grouping::by_folders(&members).folds(5)) > 20);
        assert_eq!(grouping.outcomes(String::new(), &[0; 30]).folders, [3; 10]);
    }
}

#[cfg(test)]
mod folders_tests {
    use m2t_data::Cache;

    use super::*;
    use crate::evaluation::grouping::{Grouping, Member};

    fn folds(paths: &[String]) -> Option<Vec<(String, usize)>> {
        let folder = tempfile::tempdir().unwrap();
        for path in paths {
            let file = folder.path().join(path);
            std::fs::create_dir_all(file.parent().unwrap()).unwrap();
            std::fs::write(file, "an image").unwrap();
        }
        let index = Index::open(folder.path(), &Cache::none()).unwrap();
        let entries: Vec<_> = index.entries().collect();
        let folders = Folders::of(&[&index]);
        let members = Vec::from_iter(entries.iter().map(|entry| Member::new(*entry, &folders, 0)));
        let folds = Some(Grouping::by_folders(&members))
            .filter(Grouping::has_groups)?
            .folds(5);
        let parent = |entry: &EntryRef<'_>| entry.path().parent().unwrap().display().to_string();
        Some(entries.iter().map(parent).zip(folds).collect())
    }

    #[test]
    fn a_clip_has_one_fold_and_each_class_is_in_every_fold() {
        let frame = |n: usize| format!("{}/frames/clip{}/{n}.jpg", ["cat", "dog"][n % 2], n % 10);
        let mut found = folds(&Vec::from_iter((0..40).map(frame))).unwrap();
        found.dedup();
        assert_eq!(found.len(), 10, "{found:?}");
        for class in found.chunks(5) {
            let mut folds: Vec<usize> = class.iter().map(|(_, fold)| *fold).collect();
            folds.sort_unstable();
            assert_eq!(folds, [0, 1, 2, 3, 4]);
        }
    }

    #[test]
    fn a_folder_that_holds_its_whole_class_is_no_clip() {
        let image = |n: usize| format!("{}/images/{n}.jpg", ["cat", "dog"][n % 2]);
        assert_eq!(folds(&Vec::from_iter((0..10).map(image))), None);
    }
}

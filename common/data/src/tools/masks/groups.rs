//! The groups of images that may be masks, by their names alone.

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::OsStr;
use std::hash::{DefaultHasher, Hash, Hasher};

use itertools::Itertools;
use m2t_common::recipe::sampler::Sample;
use m2t_pictures::formats::{JPEG, is_among};

use crate::base::file_names::{DEPTH_WORDS, mask_words};
use crate::base::spread;
use crate::index::{EntryRef, Index};

/// The largest groups are looked at, so that a data set costs a bounded number of reads.
const MAX_GROUPS: usize = 12;
/// Among more different names than this, that of a folder is no role such as `images`.
const MAX_ROLES: usize = 8;

/// Why a group may be masks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Clue {
    /// A word in its paths, as in `masks/1.png` and `1.seg.png`.
    Word,
    /// A word that means maps of depth, which are smooth but not flat.
    Depth,
    /// Each is lossless and called after another image, as `1_L.png` after `1.jpg`.
    Partner,
}

pub(super) struct Group {
    pub(super) clue: Clue,
    /// In the order of the index.
    pub(super) samples: Vec<Sample>,
}

pub(super) struct Groups<'a> {
    index: &'a Index,
    pub(super) candidates: Vec<Group>,
    /// The images without a word of masks.
    plain: Vec<Sample>,
    /// The hash of each plain image's name without its extension, and its number; sorted.
    stems: Vec<(u64, u64)>,
}

impl<'a> Groups<'a> {
    pub(super) fn of(index: &'a Index) -> Self {
        let mut by_words: BTreeMap<_, Vec<Sample>> = BTreeMap::new();
        let mut plain = Vec::new();
        for (sample, entry) in (0..).map(Sample).zip(index.entries()) {
            let folder = entry.below.parent().unwrap_or("".as_ref());
            let of_folders = mask_words(entry.class_name.as_ref()) | mask_words(folder.as_os_str());
            match (of_folders, mask_words(stem(entry).as_ref())) {
                (0, 0) => plain.push(sample),
                words => by_words
                    .entry((words, extension(entry)))
                    .or_default()
                    .push(sample),
            }
        }

        let mut groups = Self {
            index,
            candidates: Vec::new(),
            plain,
            stems: Vec::new(),
        };
        let n_all = index.n_samples() as usize;
        for (((of_folders, of_name), _), samples) in by_words {
            let is_depth = (of_folders | of_name) & DEPTH_WORDS != 0;
            let clue = if is_depth { Clue::Depth } else { Clue::Word };
            if samples.len() >= (n_all / 100).max(2) {
                groups.candidates.push(Group { clue, samples });
            }
        }
        groups.add_partners();

        groups
            .candidates
            .sort_by_key(|group| std::cmp::Reverse(group.samples.len()));
        groups.candidates.truncate(MAX_GROUPS);
        groups
    }

    /// Returns the image with which the `number`-th of `n` samples of a group is compared.
    pub(super) fn counterpart(&self, group: &Group, sample: Sample, number: u64, n: u64) -> Option<Sample> {
        if group.clue == Clue::Partner {
            return Some(self.partner(sample)?.0);
        }

        let outside;
        let others = if self.plain.is_empty() {
            let rest = self
                .candidates
                .iter()
                .filter(|other| other.samples[0] != group.samples[0]);
            outside = rest.flat_map(|other| other.samples.iter().copied()).collect_vec();
            &outside
        } else {
            &self.plain
        };
        (!others.is_empty()).then(|| others[spread(number, n, others.len() as u64) as usize])
    }

    /// Groups the plain images that have a partner by their folder's role, the rest of their name and their format.
    fn add_partners(&mut self) {
        let index = self.index;
        let is_lossless = |sample: &Sample| !is_among(extension(index.entry(*sample)), JPEG);
        if !self.plain.iter().any(is_lossless) {
            return;
        }

        let hashed = |sample: &Sample| (hash(stem(index.entry(*sample))), sample.0);
        self.stems = self.plain.iter().map(hashed).sorted_unstable().collect();

        let has_roles = has_few_folder_names(index);
        let mut by_role: BTreeMap<_, Vec<Sample>> = BTreeMap::new();
        for sample in self.plain.iter().copied().filter(is_lossless) {
            if let Some((_, rest)) = self.partner(sample) {
                let entry = index.entry(sample);
                let role = has_roles.then_some(folder_name(entry));
                by_role
                    .entry((part_of(index, sample), role, rest, extension(entry)))
                    .or_default()
                    .push(sample);
            }
        }

        let n_all = index.n_samples() as usize;
        let is_likely =
            |samples: &Vec<Sample>| ((n_all / 50).max(2)..=n_all * 4 / 5).contains(&samples.len());
        let clue = Clue::Partner;
        self.candidates.extend(
            by_role
                .into_values()
                .filter(is_likely)
                .map(|samples| Group { clue, samples }),
        );
    }

    /// Returns the nearest other image whose name is that of `sample`, or its beginning, and the rest of the name.
    fn partner(&self, sample: Sample) -> Option<(Sample, &'a str)> {
        let name = stem(self.index.entry(sample));
        let cuts = name
            .rmatch_indices(['_', '-', '.', ' '])
            .map(|(at, _)| at)
            .take(2);

        for cut in cuts.chain([name.len()]) {
            let wanted = hash(&name[..cut]);
            let at = self.stems.partition_point(|stem| *stem < (wanted, sample.0));
            let near = self.stems[at.saturating_sub(1)..].iter().take(3);
            let near = near.filter(|(found, other)| *found == wanted && *other != sample.0);
            if let Some((_, other)) = near.min_by_key(|(_, other)| other.abs_diff(sample.0)) {
                return Some((Sample(*other), &name[cut..]));
            }
        }
        None
    }
}

/// Returns the number of the path that a sample comes from, if there are several.
pub(super) fn part_of(index: &Index, sample: Sample) -> Option<usize> {
    let mut parts = index.parts().iter();
    parts.position(|part| index.locate(sample).starts_with(part.root()))
}

fn has_few_folder_names(index: &Index) -> bool {
    let mut names = BTreeSet::new();
    for entry in index.entries() {
        names.insert(folder_name(entry));
        if names.len() > MAX_ROLES {
            return false;
        }
    }
    true
}

/// Leaves out the `~2` that tells the namesakes of several paths apart.
fn stem(entry: EntryRef<'_>) -> &str {
    let stem = entry
        .below
        .file_stem()
        .and_then(OsStr::to_str)
        .unwrap_or_default();
    stem.split('~').next().unwrap_or(stem)
}

fn extension(entry: EntryRef<'_>) -> &OsStr {
    entry.below.extension().unwrap_or_default()
}

/// Returns the name of the folder that directly holds an image.
fn folder_name(entry: EntryRef<'_>) -> &OsStr {
    entry
        .below
        .iter()
        .nth_back(1)
        .unwrap_or(entry.class_name.as_ref())
}

fn hash(stem: &str) -> u64 {
    let mut hasher = DefaultHasher::new();
    stem.hash(&mut hasher);
    hasher.finish()
}

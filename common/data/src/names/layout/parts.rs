//! Whether the folders in a folder are the parts of a data set, or classes.
//!
//! Both happen: `train` and `test` are parts, but CIFAR-100 has a class `train` and ImageNet a `test tube`.

use std::ffi::OsStr;

use itertools::Itertools;
use m2t_labels::part_name::{Part, PartName};

use super::Outline;

/// From this number of other folders on, a part's name alone does not make a part.
const MANY_CLASSES: usize = 5;

/// The parts in one folder, by name.
#[derive(Debug, Default)]
pub(super) struct Parts<'a> {
    /// More than one is ambiguous. With none, the training images are whatever else the folder holds.
    pub(super) training: Vec<&'a OsStr>,
    /// The one that fits best comes first.
    pub(super) held_out: Vec<&'a OsStr>,
    pub(super) unlabelled: Vec<&'a OsStr>,
}

struct Named<'a> {
    name: &'a OsStr,
    part: PartName,
    outline: &'a Outline,
}

/// The folders of one folder, sorted by what their names say.
struct Level<'a> {
    folder: &'a Outline,
    training: Vec<Named<'a>>,
    held_out: Vec<Named<'a>>,
    unlabelled: Vec<&'a OsStr>,
    n_others: usize,
}

impl<'a> Parts<'a> {
    /// Finds a training part and a held-out part that belong together.
    pub(super) fn pair_in(folder: &'a Outline) -> Option<Self> {
        Level::of(folder).pair()
    }

    /// Also finds a training part, or held-out parts, alone.
    pub(super) fn any_in(folder: &'a Outline) -> Option<Self> {
        let level = Level::of(folder);
        level
            .pair()
            .or_else(|| level.training_alone())
            .or_else(|| level.held_out_alone())
    }

    pub(super) fn names(&self) -> impl Iterator<Item = &'a OsStr> {
        self.training
            .iter()
            .chain(&self.held_out)
            .chain(&self.unlabelled)
            .copied()
    }
}

impl<'a> Level<'a> {
    fn of(folder: &'a Outline) -> Self {
        let mut level = Self {
            folder,
            training: Vec::new(),
            held_out: Vec::new(),
            unlabelled: Vec::new(),
            n_others: 0,
        };

        for (name, outline) in &folder.folders {
            let Some(part) = PartName::parse(name) else {
                level.n_others += 1;
                continue;
            };
            match part.part {
                Part::Training => level.training.push(Named { name, part, outline }),
                Part::HeldOut(_) => level.held_out.push(Named { name, part, outline }),
                Part::Unlabelled => level.unlabelled.push(name),
            }
        }
        level
    }

    fn pair(&self) -> Option<Parts<'a>> {
        let mut training = self.training_with_partner(Self::are_alike);
        if training.is_empty() {
            training = self.training_with_partner(Self::may_be_pair);
        }
        let first = training.first()?;

        let held_out = self.held_out.iter();
        let held_out = held_out.sorted_by_key(|held_out| held_out.part.distance(Some(&first.part)));
        Some(Parts {
            held_out: held_out.map(|named| named.name).collect(),
            training: training.iter().map(|named| named.name).collect(),
            unlabelled: self.unlabelled.clone(),
        })
    }

    fn training_with_partner(&self, fits: fn(&Self, &Named<'a>, &Named<'a>) -> bool) -> Vec<&Named<'a>> {
        let has_partner =
            |train: &&Named<'a>| self.held_out.iter().any(|held_out| fits(self, train, held_out));
        self.training.iter().filter(has_partner).collect()
    }

    fn are_alike(&self, train: &Named<'a>, held_out: &Named<'a>) -> bool {
        // Classes hold images; parts often hold folders.
        let are_nested = train.outline.n_own == 0 && held_out.outline.n_own == 0;
        let are_unread = train.outline.is_unread() && held_out.outline.is_unread();
        let is_likely = self.n_others < MANY_CLASSES || (are_nested && !are_unread);
        train.part.data_set == held_out.part.data_set && is_likely
    }

    fn may_be_pair(&self, train: &Named<'a>, held_out: &Named<'a>) -> bool {
        let is_one_plain = train.part.is_plain() || held_out.part.is_plain();
        (is_one_plain && self.n_others == 0) || share_classes(train.outline, held_out.outline)
    }

    fn training_alone(&self) -> Option<Parts<'a>> {
        let [train] = &self.training[..] else { return None };
        let is_all =
            self.n_others == 0 && self.held_out.is_empty() && self.folder.n_own < train.outline.weight();
        if !is_all {
            return None;
        }

        Some(Parts {
            training: vec![train.name],
            held_out: Vec::new(),
            unlabelled: self.unlabelled.clone(),
        })
    }

    fn held_out_alone(&self) -> Option<Parts<'a>> {
        let is_all = self.held_out.len() == self.folder.folders.len() && self.folder.n_own == 0;
        let are_alike = self.held_out.iter().map(|named| &named.part.data_set).all_equal();
        let is_part = |named: &&Named<'a>| {
            let is_likely = self.n_others < MANY_CLASSES || share_classes(named.outline, self.folder);
            (is_all && are_alike) || (named.part.is_plain() && is_likely)
        };

        let held_out = self.held_out.iter().filter(is_part);
        let held_out = held_out.sorted_by_key(|named| named.part.distance(None));
        let held_out = held_out.map(|named| named.name).collect_vec();
        if held_out.is_empty() {
            return None;
        }

        Some(Parts {
            held_out,
            ..Parts::default()
        })
    }
}

/// Whether two folders have at least two folders with the same names.
fn share_classes(one: &Outline, other: &Outline) -> bool {
    let shared = one
        .folders
        .keys()
        .filter(|name| other.folders.contains_key(*name));
    shared.count() >= 2
}

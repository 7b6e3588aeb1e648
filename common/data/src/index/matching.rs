//! Gives held-out images the classes of the training images. [`m2t_labels::class_list::ClassList::matching`] decides which classes are the same.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use itertools::Itertools;
use m2t_common::note::Note;
use m2t_common::recipe::sampler::Sample;
use m2t_common::some_of;
use m2t_labels::class_list::Kinship;
use m2t_labels::part_name::held_out_among;

use super::Index;
use super::held_out_error::{HeldOutError, require_labels};
use super::merge::{Member, in_classes_of};

/// The training images may lack one in so many of the held-out classes, as ImageNet-21k lacks one of ImageNet-1k's. With more,
/// the sets are probably not meant for each other.
const ONE_UNKNOWN_IN: usize = 5;

/// The classes of the training images that held-out images have.
pub struct Matching<'a> {
    train: &'a Index,
    held_out: &'a Index,
    /// The held-out images, or each of their paths if these number their classes in their own ways.
    parts: &'a [Index],
    /// For each class of each part.
    classes: Vec<Vec<Option<u32>>>,
}

impl<'a> Matching<'a> {
    pub fn new(train: &'a Index, held_out: &'a Index) -> Self {
        let is_numbered = |part: &Index| {
            part.class_list().outputs() != part.classes().collect_vec() || !part.class_list().has_names()
        };
        let parts = match held_out.parts() {
            parts if held_out.picked.is_none() && parts.iter().any(is_numbered) => parts,
            _ => std::slice::from_ref(held_out),
        };

        Self {
            classes: parts.iter().map(|part| classes_in(train, part)).collect(),
            train,
            held_out,
            parts,
        }
    }

    pub fn shares_a_class(&self) -> bool {
        self.shared().next().is_some()
    }

    /// Fails if each held-out class would be taken for its neighbour.
    pub fn refuse_shift(&self) -> Result<(), HeldOutError> {
        let all = self.train.about.all_classes.as_ref();
        let known = all.unwrap_or(&self.train.columns).class_list();
        let mut parts = self.parts.iter();
        match parts.find(|part| known.is_shifted_against(&part.class_list())) {
            Some(part) => Err(HeldOutError::Shifted {
                train: self.train.roots(),
                held_out: part.roots(),
            }),
            None => Ok(()),
        }
    }

    /// Returns the held-out images as they are, with a warning if the training images lack some of their classes.
    ///
    /// # Errors
    /// The sets share fewer than two classes, or too many are unknown.
    pub fn checked(&self) -> Result<Index, HeldOutError> {
        require_labels(self.train)?;
        if self.held_out.n_class_folders() == 0 {
            return Err(HeldOutError::NoLabels(self.held_out.root().to_owned()));
        }

        let unknown = self.unknown();
        let n_shared = self.shared().count();
        if n_shared < 2 || unknown.len() * ONE_UNKNOWN_IN > n_shared + unknown.len() {
            return Err(self.refusal(&unknown));
        }

        let mut checked = self.held_out.clone();
        if !unknown.is_empty() {
            Arc::make_mut(&mut checked.about)
                .notes
                .push(Note::Warning(format!(
                    "the accuracy leaves out the held-out classes that no training image has: {}",
                    some_of(unknown.iter())
                )));
        }
        Ok(checked)
    }

    /// Returns the held-out images of the shared classes, with the numbers that the training images give them.
    pub fn renumbered(&self) -> Result<Index, HeldOutError> {
        self.checked()?;
        let is_same =
            |classes: &Vec<Option<u32>>| (0..self.train.n_classes()).map(Some).eq(classes.iter().copied());
        if matches!(&self.classes[..], [only] if is_same(only))
            && self.train.classes().eq(self.held_out.classes())
        {
            return Ok(self.held_out.clone());
        }

        let names = self.train.classes().collect_vec();
        // The parts may overlap, and have images that a list has left out.
        let all = (0..self.held_out.n_samples()).map(Sample);
        let files = all.map(|sample| self.held_out.locate(sample).into_os_string());
        let mut files = (self.parts.len() > 1).then(|| files.collect::<HashSet<_>>());

        let mut members = Vec::new();
        for (number, (part, classes)) in self.parts.iter().zip(&self.classes).enumerate() {
            for (sample, entry) in (0..).map(Sample).zip(part.entries()) {
                let Some(class) = classes[entry.class as usize] else {
                    continue;
                };
                if let Some(files) = &mut files
                    && !files.remove(part.locate(sample).as_os_str())
                {
                    continue;
                }
                members.push(Member {
                    part: number,
                    sample,
                    class: names[class as usize],
                    below: entry.below.to_owned(),
                });
            }
        }
        Ok(in_classes_of(self.train, self.held_out, self.parts, members))
    }

    fn shared(&self) -> impl Iterator<Item = u32> {
        self.classes.iter().flatten().flatten().copied().unique()
    }

    /// Returns the held-out classes that the training images lack, unless a list of classes leaves them out on purpose.
    pub(super) fn unknown(&self) -> Vec<&'a str> {
        if self.train.about.all_classes.is_some() {
            return Vec::new();
        }

        let names = self.parts.iter().flat_map(Index::classes);
        let pairs = names.zip(self.classes.iter().flatten());
        let unknown = pairs.filter(|(name, class)| class.is_none() && !name.is_empty());
        unknown.map(|(name, _)| name).unique().collect()
    }

    fn refusal(&self, unknown: &[&str]) -> HeldOutError {
        let [train, held_out] = [self.train, self.held_out].map(|set| set.root().to_owned());
        let has_bare_numbers = [self.train, self.held_out]
            .iter()
            .any(|set| !set.class_list().has_names());
        if has_bare_numbers && !self.shares_a_class() {
            return HeldOutError::OtherNumbers {
                counts: [self.train, self.held_out].map(Index::n_class_folders),
                train,
                held_out,
            };
        }

        let shared = self.shared().collect_vec();
        let mut lacking = (0..)
            .zip(self.train.classes())
            .filter(|(class, name)| !shared.contains(class) && !name.is_empty());
        match unknown.first() {
            Some(class) => HeldOutError::OtherClasses {
                class: (*class).to_owned(),
                with: held_out,
                without: train,
            },
            None => HeldOutError::OtherClasses {
                class: lacking
                    .next()
                    .map(|(_, name)| name.to_owned())
                    .unwrap_or_default(),
                with: train,
                without: held_out,
            },
        }
    }
}

/// Returns, for each class of `held_out`, the same class of `train`.
fn classes_in(train: &Index, held_out: &Index) -> Vec<Option<u32>> {
    let others = held_out.class_list();
    let kinship = kinship(train, held_out);

    // Numbers may count the classes of the whole data set, or only those that a list has selected.
    if let Some(all) = &train.about.all_classes {
        let among_all = all.class_list().matching(&others, kinship);
        if among_all.iter().any(Option::is_some) {
            let names = all.classes().collect_vec();
            let selected: HashMap<&str, u32> = train.classes().zip(0..).collect();
            let if_selected = |class: Option<u32>| selected.get(names[class? as usize]).copied();
            return among_all.into_iter().map(if_selected).collect();
        }
    }
    train.class_list().matching(&others, kinship)
}

fn kinship(train: &Index, held_out: &Index) -> Kinship {
    let [train, held_out] = [train, held_out].map(|set| std::path::absolute(set.root()).unwrap_or_default());
    let name = train.file_name().unwrap_or_default();
    let is_beside = train.parent() == held_out.parent()
        && held_out_among(held_out.file_name().into_iter(), name).is_some();
    if is_beside || train == held_out {
        Kinship::Split
    } else {
        Kinship::Unknown
    }
}

//! Indices that are made of others: several `--data` as one, and the labelled images of one.

use std::path::PathBuf;
use std::sync::Arc;

use itertools::Itertools;
use m2t_common::counted;
use m2t_common::note::Note;
use m2t_common::recipe::sampler::Sample;

use super::scan::{Row, Rows};
use super::source::MergedSource;
use super::{About, Index, IndexOrigin};
use crate::storage::place::Place;

/// A sample of one of several indices, with its class and name in a new one.
pub(super) struct Member<'a> {
    pub(super) part: usize,
    pub(super) sample: Sample,
    pub(super) class: &'a str,
    pub(super) below: PathBuf,
}

impl Index {
    /// Leaves out the images without a class, if others have classes. Whatever learns or measures classes uses this.
    pub fn labelled(&self) -> Self {
        if !self.has_labels() || self.n_class_folders() == self.n_classes() {
            return self.clone();
        }

        let all = (0..self.n_samples()).map(Sample);
        let has_class = |sample: &Sample| self.entry(*sample).class > 0;
        let n_without = self.n_samples() - all.clone().filter(has_class).count() as u64;
        let note = Note::Warning(format!(
            "leaving out {} without a class, such as {}, when classes are learnt or evaluated; pretraining uses them",
            counted(n_without, "image"),
            self.columns.entry(0).below.display()
        ));
        self.only(all.filter(has_class), note)
    }

    /// Returns the index that these samples alone would have. `why` tells of the others.
    pub(crate) fn only(&self, samples: impl Iterator<Item = Sample>, why: Note) -> Self {
        self.part(samples, why, self.columns.legend())
    }

    /// Like [`Self::only`], but a class without samples keeps its label, so that those of the later classes do not shift.
    pub(super) fn only_with_all_labels(&self, samples: &[Sample], why: Note) -> Self {
        let classes = samples.iter().map(|sample| self.entry(*sample).class_name);
        let n_kept = classes.filter(|class| !class.is_empty()).unique().count();
        let mut legend = self.columns.legend();
        if legend.is_empty() && n_kept < self.n_class_folders() as usize {
            legend = self.class_list().outputs().to_vec();
            legend.retain(|name| !name.is_empty());
        }
        self.part(samples.iter().copied(), why, legend)
    }

    fn part(&self, samples: impl Iterator<Item = Sample>, why: Note, legend: Vec<String>) -> Self {
        let mut rows = Rows::default();
        for sample in samples {
            add(&mut rows, self, 0, sample);
        }

        let mut about = About::clone(&self.about);
        about.notes.push(why);
        assemble_with(legend, rows, std::slice::from_ref(self), about)
    }
}

/// Merges the parts as if their files were copied into one folder. `is_new` says whether a sample of a part is a file that has not
/// come before.
pub(super) fn all(parts: &[Index], mut is_new: impl FnMut(usize, Sample) -> bool) -> Index {
    let mut about = about_all(parts);
    let mut rows = Rows::default();
    for (number, part) in parts.iter().enumerate() {
        for sample in (0..part.n_samples()).map(Sample) {
            if is_new(number, sample) {
                add(&mut rows, part, number as u32, sample);
            }
        }
    }

    let n_twice = parts.iter().map(Index::n_samples).sum::<u64>() - rows.rows.len() as u64;
    if n_twice > 0 {
        let images = counted(n_twice, "image");
        about.notes.push(Note::Info(format!(
            "the paths overlap in {images}; each counts once"
        )));
    }
    assemble(rows, parts, about)
}

/// Describes the paths of all `parts` together, and each of them.
pub(super) fn about_all(parts: &[Index]) -> About {
    let mut about = joined(parts);
    about
        .parts
        .extend(parts.iter().map(|part| Arc::clone(&part.about)));
    about
}

/// Returns an index of some samples of the `parts`, with other classes and names. It has the notes of all parts.
pub(super) fn regroup(parts: &[Index], members: Vec<Member<'_>>) -> Index {
    let mut rows = Rows::default();
    add_members(&mut rows, parts, members);

    let mut about = joined(parts);
    about.root = ".".into();
    assemble(rows, parts, about)
}

/// Returns the `members` of the `parts` of `whole` with all classes of `known`, and so with their numbers.
pub(super) fn in_classes_of(
    known: &Index,
    whole: &Index,
    parts: &[Index],
    members: Vec<Member<'_>>,
) -> Index {
    let mut rows = Rows::default();
    for class in known.classes() {
        rows.class(class);
    }
    add_members(&mut rows, parts, members);
    assemble(rows, parts, About::clone(&whole.about))
}

fn add_members(rows: &mut Rows, parts: &[Index], members: Vec<Member<'_>>) {
    for member in members {
        let part = &parts[member.part];
        let row = Row {
            class: rows.class(member.class),
            below: member.below.into(),
            size: part.entry(member.sample).size,
            place: place(part, member.part as u32, member.sample),
        };
        rows.rows.push(row);
    }
}

fn joined(parts: &[Index]) -> About {
    let mut about = About::clone(&parts[0].about);
    for part in &parts[1..] {
        about.locations.extend_from_slice(&part.about.locations);
        about.paths.extend_from_slice(&part.about.paths);
        about.notes.extend_from_slice(&part.about.notes);
        about.held_out = about.held_out.or(part.about.held_out.clone());
        if about.origin == IndexOrigin::Packed {
            about.origin = part.about.origin.clone();
        }
    }
    about
}

fn place(part: &Index, number: u32, sample: Sample) -> Place {
    Place {
        holder: number,
        offset: part.row(sample),
        ..Place::default()
    }
}

fn add(rows: &mut Rows, part: &Index, number: u32, sample: Sample) {
    let entry = part.entry(sample);
    let row = Row {
        class: rows.class(entry.class_name),
        below: entry.below.into(),
        size: entry.size,
        place: place(part, number, sample),
    };
    rows.rows.push(row);
}

fn assemble(rows: Rows, parts: &[Index], about: About) -> Index {
    let legends = parts.iter().map(|part| part.columns.legend());
    let shared = legends.filter(|legend| !legend.is_empty()).all_equal_value();
    assemble_with(shared.unwrap_or_default(), rows, parts, about)
}

fn assemble_with(legend: Vec<String>, rows: Rows, parts: &[Index], mut about: About) -> Index {
    let mut draft = rows.into_draft();
    draft.legend = legend;
    let places = std::mem::take(&mut draft.places);
    about.notes.append(&mut draft.notes);

    let source = MergedSource {
        parts: parts.iter().map(|part| Arc::clone(&part.source)).collect(),
        rows: places
            .into_iter()
            .map(|place| (place.holder, place.offset))
            .collect(),
    };
    let mut index = Index::new(Arc::new(draft.finish()), Arc::new(source), about);
    match parts {
        // Some images of a data set, which know of the others.
        [whole] if whole.root() == index.root() => {
            index.parts = Arc::clone(&whole.parts);
            index.reduced = Arc::clone(&whole.reduced);
        }
        [_] => {}
        several => index.parts = several.into(),
    }
    index
}

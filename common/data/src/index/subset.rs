//! Selects the images that a list of names or of classes means, in whatever form the data set has them.

use std::collections::{HashMap, HashSet};
use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

use itertools::Itertools;
use m2t_common::note::Note;
use m2t_common::recipe::sampler::Sample;
use m2t_labels::class_list::{ClassList, Kinship, is_wordnet_id};

use super::Index;
use crate::base::error::IndexError;
use crate::names::lists::{SEPARATORS, Subset};

impl Index {
    /// Applies the lists of images, and then those of classes.
    pub(super) fn selected_by(mut self, subsets: &[Arc<Subset>]) -> Result<Self, IndexError> {
        let subsets = subsets.iter().map(Arc::as_ref);
        let (of_classes, of_images): (Vec<&Subset>, Vec<&Subset>) =
            subsets.partition(|subset| subset.is_of_classes);
        if !of_images.is_empty() {
            self = self.with_images_of(&of_images)?;
        }
        if !of_classes.is_empty() {
            self = self.with_classes_of(&of_classes)?;
        }
        Ok(self)
    }

    /// Returns the images that any of the `subsets` names, with the labels that they have in the whole set.
    fn with_images_of(&self, subsets: &[&Subset]) -> Result<Self, IndexError> {
        let mut selected = Vec::new();
        for subset in subsets {
            selected.extend(self.meant_by(subset)?);
        }
        selected.sort_unstable();
        selected.dedup();

        let note = Note::Info(format!(
            "{} selects {} of the {} images",
            subsets.iter().map(|subset| subset.list.display()).join(" with "),
            selected.len(),
            self.n_samples()
        ));
        Ok(self.only_with_all_labels(&selected, note))
    }

    /// Returns what a copy with only the classes that any of the `subsets` names would give.
    fn with_classes_of(&self, subsets: &[&Subset]) -> Result<Self, IndexError> {
        let mut classes = HashSet::new();
        for subset in subsets {
            classes.extend(self.classes_meant_by(subset)?);
        }

        let lists = subsets.iter().map(|subset| subset.list.display()).join(" with ");
        if classes.is_empty() {
            return Err(IndexError::Table(format!(
                "no image has a class of the list {lists}; name other classes"
            )));
        }
        let note = Note::Info(format!(
            "{lists} selects {} of the {} classes, in all splits",
            classes.len(),
            self.n_class_folders()
        ));

        let all = (0..self.n_samples()).map(Sample);
        let mut index = self.only(
            all.filter(|sample| classes.contains(&self.entry(*sample).class)),
            note,
        );
        Arc::make_mut(&mut index.about).all_classes = Some(Arc::clone(&self.columns));
        Ok(index)
    }

    /// A line has the name or the number of a class, or begins with its WordNet id. Fails if one means no class.
    fn classes_meant_by(&self, subset: &Subset) -> Result<Vec<u32>, IndexError> {
        let own = self.class_list();
        // A label may have no images, and two may have one name.
        let mut known: HashMap<&str, Vec<u32>> = own
            .outputs()
            .iter()
            .map(|name| (name.as_str(), Vec::new()))
            .collect();
        for (class, spelled) in (0..).zip(self.classes()) {
            for name in [spelled, own.outputs()[own.label(class) as usize].as_str()] {
                known.entry(name).or_default().push(class);
            }
        }
        known.remove("");

        let mut classes = Vec::new();
        for line in &subset.names {
            let line = line.to_string_lossy();
            let name = line.trim_end_matches(SEPARATORS);
            let id = name.split(SEPARATORS).next().filter(|word| is_wordnet_id(word));
            let spellings = m2t_labels::spellings(name);
            let mut readings = [name, spellings[0].as_str(), spellings[1].as_str()]
                .into_iter()
                .chain(id);

            let by_name = readings.find_map(|name| known.get(name).cloned());
            let by_imagenet = || {
                Some(vec![
                    own.matching(&ClassList::new(&[id?], &[]), Kinship::Unknown)[0]?,
                ])
            };
            let Some(meant) = by_name.or_else(by_imagenet) else {
                return Err(IndexError::Table(format!(
                    "the list {} names {name:?}, which is no file of an image, and no class in {}; write one image or \
                     one class on each line",
                    subset.list.display(),
                    self.root().display()
                )));
            };
            classes.extend(meant);
        }
        Ok(classes)
    }

    /// Fails unless each name means exactly one image.
    fn meant_by(&self, subset: &Subset) -> Result<Vec<Sample>, IndexError> {
        let samples = (0..self.n_samples()).map(Sample);
        let by_stem = samples.into_group_map_by(|sample| stem(self.entry(*sample).below));
        let classes: HashSet<&OsStr> = self.classes().map(OsStr::new).collect();

        let mut selected = Vec::new();
        for name in &subset.names {
            let mut meant = by_stem.get(stem(name)).cloned().unwrap_or_default();
            let folder = name.parent().and_then(Path::file_name);
            if meant.len() > 1 || folder.is_some_and(|folder| classes.contains(folder)) {
                meant.retain(|sample| is_in_folder_of(&self.entry(*sample).path(), name));
            }

            let root = self.root().display();
            let problem = match meant[..] {
                [sample] => {
                    selected.push(sample);
                    continue;
                }
                [] => format!("which is no file of an image, and is not among the images in {root}"),
                _ => format!("which several images in {root} are called; write the class folder before it"),
            };
            let list = subset.list.display();
            return Err(IndexError::Table(format!(
                "the list {list} names {name:?}, {problem}"
            )));
        }
        Ok(selected)
    }
}

/// Shards have other extensions than ImageNet's folders, and Hugging Face appends the class to each name.
fn stem(path: &Path) -> &OsStr {
    let stem = path.file_stem().unwrap_or_default();
    match stem.to_str().and_then(|stem| stem.rsplit_once('_')) {
        Some((original, class)) if is_wordnet_id(class) => original.as_ref(),
        _ => stem,
    }
}

fn is_in_folder_of(image: &Path, name: &Path) -> bool {
    let [own, named] = [image, name].map(|path| path.parent().unwrap_or("".as_ref()));
    own.ends_with(named) || named.ends_with(own)
}

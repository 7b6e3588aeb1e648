//! Selects the images that a list of names means, in whatever form the data set has them.

use std::collections::HashSet;
use std::ffi::OsStr;
use std::path::Path;
use std::sync::Arc;

use itertools::Itertools;
use m2t_common::note::Note;
use m2t_common::recipe::sampler::Sample;
use m2t_labels::class_list::is_wordnet_id;

use super::Index;
use crate::base::error::IndexError;
use crate::names::lists::Subset;

impl Index {
    /// Returns the images that any of the `subsets` names, with the labels that they have in the whole set.
    pub(super) fn selected_by(&self, subsets: &[Arc<Subset>]) -> Result<Self, IndexError> {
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

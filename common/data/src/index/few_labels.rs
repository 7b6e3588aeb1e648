//! Labels that only some of a user's images have: where they are within the data.

use m2t_common::note::Note;
use m2t_common::recipe::sampler::Sample;
use m2t_labels::means_unlabelled;

use super::{Index, Opener};
use crate::base::cache::Cache;
use crate::base::error::IndexError;

/// What people call the folder of the images that they have labelled, beside that of the others.
pub(super) const LABELLED: [&str; 2] = ["labelled", "labeled"];

/// Returns the name of a folder that counts as a class, although it says that its images have none.
pub fn named_unlabelled(index: &Index) -> Option<&str> {
    index.classes().find(|name| means_unlabelled(name))
}

/// Whether the classes of `index` are those that its owner means.
pub fn has_classes(index: &Index) -> bool {
    index.has_labels() && named_unlabelled(index).is_none()
}

/// Returns the labelled images among those of `train`. A single folder beside `unlabelled` holds the classes.
pub fn within(train: &Index, cache: &Cache) -> Result<Index, IndexError> {
    open_within(train, Opener::new(cache).without(&train.about.annotations))
}

pub(super) fn open_within(train: &Index, opener: Opener<'_>) -> Result<Index, IndexError> {
    let Some(unlabelled) = named_unlabelled(train) else {
        return Ok(train.labelled());
    };

    let is_class = |name: &&str| !name.is_empty() && !means_unlabelled(name);
    if let [only] = Vec::from_iter(train.classes().filter(is_class))[..] {
        return Ok(opener.open(&train.root().join(only))?.labelled());
    }

    let all = (0..train.n_samples()).map(Sample);
    let labelled = all.filter(|sample| is_class(&train.entry(*sample).class_name));
    Ok(train.only(labelled, Note::Info(format!("{unlabelled} is no class"))))
}

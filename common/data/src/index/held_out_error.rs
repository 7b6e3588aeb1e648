//! Why images cannot serve an evaluation.

use std::path::PathBuf;

use super::Index;
use crate::base::error::IndexError;

#[derive(Debug, thiserror::Error)]
pub enum HeldOutError {
    #[error(
        "there are no held-out images: the folder {0} does not exist; name one with --set run.evaluate_on=DIR, \
         evaluate within the training images with --set run.evaluate_on=., or turn evaluations off with --set run.evaluate=off"
    )]
    Missing(PathBuf),
    #[error(
        "the held-out images in {0} are among those that --data names; leave them out of --data, or name other \
         held-out images"
    )]
    TrainedOn(PathBuf),
    #[error(
        "the images in {0} have no classes, which an evaluation needs; put the images of each class into a folder \
         of its own (m2t data arrange does so with a file of labels), or name lists of paths and classes, such as \
         meta/train.txt and meta/val.txt"
    )]
    NoLabels(PathBuf),
    #[error(
        "the class {class} has a folder in {with} but none in {without}; an evaluation needs the same classes in both"
    )]
    OtherClasses {
        class: String,
        with: PathBuf,
        without: PathBuf,
    },
    #[error(
        "{train} has {} classes and {held_out} has {}, so their numbers may mean different classes; hint: name the labels \
         of shards in a classnames.txt beside them, or give both sets class folders with the same names",
        counts[0], counts[1]
    )]
    OtherNumbers {
        train: PathBuf,
        held_out: PathBuf,
        counts: [u32; 2],
    },
    #[error(
        "the classes of {train} and {held_out} seem shifted by one: each lacks the other's first or last class; hint: number \
         both from 0, and put no title into a classnames.txt"
    )]
    Shifted { train: PathBuf, held_out: PathBuf },
    #[error(
        "a grid with kept_out = 0 chooses its head on a validation split beside {0}, and there is none apart from the test \
         sets; hint: raise kept_out, or add a folder val"
    )]
    NoValidation(PathBuf),
    #[error("the held-out images cannot be used")]
    Index(#[from] IndexError),
}

pub fn require_labels(index: &Index) -> Result<(), HeldOutError> {
    if index.has_labels() {
        Ok(())
    } else {
        Err(HeldOutError::NoLabels(index.root().to_owned()))
    }
}

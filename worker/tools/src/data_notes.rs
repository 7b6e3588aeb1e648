//! Opens the data of a command that people type, and tells them what was guessed and left out. The files at the paths
//! of `annotations` are not images.

use std::path::{Path, PathBuf};

use m2t_common::counted;
use m2t_data::given::GivenImages;
use m2t_data::{Cache, Index, IndexError, Note, Opener, classes, data_paths, few_labels};

const ALL_IMAGES: &str = "--all-images, or all_images=True in Python, gives each image a row";

/// Opens the training images that have a class, or all if none has. A folder `unlabelled` is no class.
pub(crate) fn open(data: &[PathBuf], val: &[PathBuf], annotations: &[PathBuf]) -> Result<Index, IndexError> {
    let cache = Cache::usual();
    let all = Opener::new(&cache)
        .tested_on(val)
        .without(annotations)
        .open(&data_paths::join(data))?;
    let labelled = few_labels::within(&all, &cache)?;
    tell(&labelled);
    tell_classes(&labelled);
    Ok(labelled)
}

/// Opens the training images that have a class for a table of features, and warns of all that get no row in it.
pub(crate) fn open_for_rows(data: &[PathBuf], annotations: &[PathBuf]) -> Result<Index, IndexError> {
    let data = data_paths::join(data);
    let index = Opener::new(&Cache::usual())
        .all_lists()
        .without(annotations)
        .open(&data)?;
    tell(&index);
    tell_classes(&index);
    if let Some(part) = index.held_out_part() {
        warn_of_parts(&data, &index, part);
    }
    let labelled = index.labelled();
    if let n @ 1.. = index.n_samples() - labelled.n_samples() {
        let images = counted(n, "image");
        tracing::warn!(
            "{}: no row for {images} without a class; {ALL_IMAGES}",
            index.root().display()
        );
    }
    Ok(labelled)
}

/// Opens every image, whatever its part and class.
pub(crate) fn open_all(data: &[PathBuf], annotations: &[PathBuf]) -> Result<Index, IndexError> {
    let index = Opener::new(&Cache::usual())
        .all_parts()
        .without(annotations)
        .open(&data_paths::join(data))?;
    tell(&index);
    Ok(index)
}

/// Opens folders, archives, single files and lists of files.
pub(crate) fn open_given(paths: &[PathBuf], annotations: &[PathBuf]) -> Result<GivenImages, IndexError> {
    let images = GivenImages::open(paths, annotations, &Cache::usual())?;
    tell(&images.index);
    Ok(images)
}

pub(crate) fn tell(index: &Index) {
    // `tell_classes` names those of the training images, with their origin.
    let of_classes = format!("{} classes: ", index.n_class_folders());
    for note in index.notes() {
        if !note.to_string().starts_with(&of_classes) {
            tell_note(index.root(), note);
        }
    }
}

pub(crate) fn tell_note(about: &Path, note: &Note) {
    match note {
        Note::Info(_) => tracing::info!("{}: {note}", about.display()),
        Note::Warning(_) => tracing::warn!("{}: {note}", about.display()),
    }
}

pub(crate) fn tell_classes(index: &Index) {
    if let Some(classes) = classes::describe(index) {
        tracing::info!("classes: {classes}");
    }
    if let Some(doubt) = classes::doubt(index) {
        tracing::warn!("{}: {doubt}", index.root().display());
    }
}

/// The held-out `part` may lie outside `data`, or be named by another of its paths, so the images are counted.
fn warn_of_parts(data: &Path, index: &Index, part: &Path) {
    let all = Opener::new(&Cache::usual()).all_parts().open(data);
    let part = part.display();
    match all.map(|all| all.n_samples().saturating_sub(index.n_samples())) {
        Ok(0) => {}
        Ok(n) => tracing::warn!(
            "{}: no row for {} outside the training part, such as those in {part}; {ALL_IMAGES}",
            data.display(),
            counted(n, "image")
        ),
        // Packs, for example, open only one at a time.
        Err(_) => tracing::warn!("no row for the held-out images; to get theirs, name {part}"),
    }
}

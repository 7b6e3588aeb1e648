//! Opens the data of a command that people type, and tells them what was guessed and left out.

use std::path::{Path, PathBuf};

use m2t_common::counted;
use m2t_data::{Cache, Index, IndexError, Note, Opener, classes, data_paths};

const ALL_IMAGES: &str = "--all-images, or all_images=True in Python, gives each image a row";

/// Opens the training images that have a class, or all if none has.
pub(crate) fn open(data: &[PathBuf]) -> Result<Index, IndexError> {
    let index = Index::open(&data_paths::join(data), &Cache::usual())?;
    let labelled = index.labelled();
    tell(&labelled);
    tell_classes(&index);
    Ok(labelled)
}

/// Opens the images of [`open`] for a table of features, and warns of all that get no row in it.
pub(crate) fn open_for_rows(data: &[PathBuf]) -> Result<Index, IndexError> {
    let data = data_paths::join(data);
    let index = Index::open(&data, &Cache::usual())?;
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
pub(crate) fn open_all(data: &[PathBuf]) -> Result<Index, IndexError> {
    let index = Opener::new(&Cache::usual())
        .all_parts()
        .open(&data_paths::join(data))?;
    tell(&index);
    Ok(index)
}

pub(crate) fn tell(index: &Index) {
    let data = index.root().display();
    // `tell_classes` names those of the training images, with their origin.
    let of_classes = format!("{} classes: ", index.n_class_folders());
    let is_other = |note: &&Note| !note.to_string().starts_with(&of_classes);
    for note in index.notes().iter().filter(is_other) {
        match note {
            Note::Info(_) => tracing::info!("{data}: {note}"),
            Note::Warning(_) => tracing::warn!("{data}: {note}"),
        }
    }
}

fn tell_classes(index: &Index) {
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

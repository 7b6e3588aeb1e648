//! Sorts a flat folder of labelled images, such as ImageNet's validation set, into one folder per class.
//!
//! All labels are checked before any file changes. No file is overwritten or lost: an image that is already
//! in place stays there, and another file in its place is an error. A second call continues the first.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::{fs, io};

use m2t_labels::part_name::PartName;
use m2t_labels::{self as labels, Draw, LabelFile, Labels, TableOptions};
use m2t_pictures::formats::{READABLE, is_image};

use crate::base::error::IndexError;
use crate::base::limits::read_table;

/// How an image gets into its class folder.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Transfer {
    /// As a hard link, which takes no space; as a copy if the file system does not support hard links.
    Link,
    Copy,
    Move,
}

#[derive(Clone, Debug)]
pub struct Arrange {
    pub from: PathBuf,
    /// Parent of the class folders; created if it does not exist.
    pub to: PathBuf,
    pub labels: PathBuf,
    pub table: TableOptions,
    pub transfer: Transfer,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Arranged {
    pub n_classes: usize,
    pub n_new: u64,
    /// Number of images that were already in place.
    pub n_there: u64,
    /// Images without a label, sorted. They stay in the flat folder.
    pub unlabelled: Vec<String>,
    /// Names with a label but without an image, sorted.
    pub missing: Vec<String>,
    /// Sentences about what was assumed, changed or skipped in the labels.
    pub notes: Vec<String>,
    /// Sentences about what may make the classes wrong.
    pub warnings: Vec<String>,
}

/// Only `Occupied`, `Relabelled` and `Access` can occur after files were moved. A second call then continues.
#[derive(Debug, thiserror::Error)]
pub enum ArrangeError {
    #[error("the folder {0} holds no {READABLE} file; pass the folder that directly contains the images")]
    NoImage(PathBuf),
    #[error("the labels {path} cannot be read; pass a text file with --labels")]
    ReadLabels { path: PathBuf, source: io::Error },
    /// The labels are invalid or do not fit the images.
    #[error("{0}")]
    Labels(String),
    #[error("{there} exists and is not {image}; move one of them away and run the command again")]
    Occupied { there: PathBuf, image: PathBuf },
    #[error(
        "{image} is there from an earlier call, and its label is {class} now; remove it, or name an empty folder with --to"
    )]
    Relabelled { image: PathBuf, class: String },
    #[error("{path} cannot be {verb}; check permissions and free space, then run the command again")]
    Access {
        path: PathBuf,
        /// The failed operation, as a participle: "read", "written".
        verb: &'static str,
        source: io::Error,
    },
}

/// Calls `progress` with the number of finished images and their total.
pub fn arrange(what: &Arrange, progress: &dyn Fn(u64, u64)) -> Result<Arranged, ArrangeError> {
    let flat = names(&what.from, is_visible_image)?;
    // An earlier call may have moved some images already.
    let placed = placed(&what.to, &what.from)?;
    let all: BTreeSet<&String> = flat.iter().chain(placed.keys()).collect();
    let no_image = || ArrangeError::NoImage(what.from.clone());
    let first = all.first().ok_or_else(no_image)?;

    let file = what.labels.display();
    let from = what.from.display();
    let Labels {
        mut classes,
        parts,
        missing,
        draws,
        mut notes,
        warnings,
        multilabel,
        ..
    } = read_labels(what, &all)?;
    if let Some(label) = missing.first().filter(|_| classes.is_empty()) {
        return Err(ArrangeError::Labels(format!(
            "no label in {file} matches an image in {from}; the first label is for {label}, the first image \
             is {first}"
        )));
    }

    if draws.values().any(|draw| *draw == Draw::Chosen) {
        notes.push(
            "m2t picked these images, which class folders cannot show; give m2t predict the table itself, or the accuracy \
             that it expects will be wrong"
                .to_owned(),
        );
    }

    let n_classes = BTreeSet::from_iter(classes.values()).len();
    for (name, class) in &mut classes {
        if let Some(part) = parts.get(name) {
            *class = format!("{part}/{class}");
        }
    }

    let mut n_new = 0;
    let mut n_there = 0;
    for (name, class) in &classes {
        let image = what.from.join(name);
        let there = what.to.join(class).join(name);
        if fs::symlink_metadata(&there).is_ok() {
            if flat.contains(name) {
                settle(&image, there, what.transfer)?;
            }
            n_there += 1;
        } else {
            if let Some(earlier) = placed.get(name) {
                refuse_other_label(&image, what.to.join(earlier).join(name), class)?;
            }
            bring(&image, &there, what.transfer)?;
            n_new += 1;
        }
        progress(n_new + n_there, classes.len() as u64);
    }

    Ok(Arranged {
        n_classes,
        n_new,
        n_there,
        unlabelled: Vec::from_iter(
            flat.into_iter()
                .filter(|name| !classes.contains_key(name) && !multilabel.contains_key(name)),
        ),
        missing: Vec::from_iter(missing),
        notes,
        warnings,
    })
}

fn read_labels(what: &Arrange, images: &BTreeSet<&String>) -> Result<Labels, ArrangeError> {
    let bytes = read_table(&what.labels).map_err(|error| match error {
        IndexError::Read { path, source } => ArrangeError::ReadLabels { path, source },
        other => ArrangeError::Labels(other.to_string()),
    })?;
    let file = LabelFile {
        name: &what.labels.display().to_string(),
        bytes: &bytes,
        options: &what.table,
    };

    let from = std::path::absolute(&what.from).unwrap_or_default();
    let folder = from.file_name().unwrap_or_default().to_string_lossy();
    let labels = labels::parse(file, &folder, images).map_err(ArrangeError::Labels)?;

    if let Some(written) = labels.written.values().next()
        && let Some(split) = labels::other_split(&what.labels, written, &from)
    {
        return Err(ArrangeError::Labels(format!(
            "{} seems to label the split {split:?}; if it means the images in {folder}, rename that folder",
            file.name
        )));
    }
    Ok(labels)
}

/// Lists the entries of a folder for whose name and path `keep` holds.
fn names(folder: &Path, keep: impl Fn(&str, &Path) -> bool) -> Result<BTreeSet<String>, ArrangeError> {
    let error = |source| access(folder, "read", source);
    let mut names = BTreeSet::new();
    for entry in fs::read_dir(folder).map_err(error)? {
        // Labelled sets have only UTF-8 names.
        let name = entry.map_err(error)?.file_name().into_string().ok();
        names.extend(name.filter(|name| keep(name, &folder.join(name))));
    }
    Ok(names)
}

fn is_visible_image(name: &str, path: &Path) -> bool {
    !name.starts_with('.') && is_image(path) && path.is_file()
}

/// Maps each image in a class folder to that folder, which may lie in a part. `from` may lie among the class folders.
fn placed(to: &Path, from: &Path) -> Result<BTreeMap<String, String>, ArrangeError> {
    let mut placed = BTreeMap::new();
    if !to.exists() {
        return Ok(placed);
    }

    let from = from.canonicalize().ok();
    let folders = |parent: &Path| {
        names(parent, |_, path| {
            path.is_dir() && path.canonicalize().ok() != from
        })
    };
    let outer = folders(to)?;
    let mut classes = Vec::new();
    for part in &outer {
        if PartName::parse(part).is_some_and(|name| name.is_plain()) {
            let inner = folders(&to.join(part))?;
            classes.extend(inner.iter().map(|class| format!("{part}/{class}")));
        }
    }

    for class in classes.into_iter().chain(outer) {
        let images = names(&to.join(&class), is_visible_image)?;
        placed.extend(images.into_iter().map(|name| (name, class.clone())));
    }
    Ok(placed)
}

/// Refuses an image that an earlier call put into the folder of another class than `class`.
fn refuse_other_label(image: &Path, earlier: PathBuf, class: &str) -> Result<(), ArrangeError> {
    if image.exists() && !same_content(image, &earlier).map_err(|source| access(&earlier, "read", source))? {
        return Ok(());
    }
    Err(ArrangeError::Relabelled {
        image: earlier,
        class: class.to_owned(),
    })
}

/// Handles an image that is already in place: a move only has to remove the original.
fn settle(image: &Path, there: PathBuf, transfer: Transfer) -> Result<(), ArrangeError> {
    // The flat folder may be the folder of the class.
    let folder = |path: &Path| path.parent()?.canonicalize().ok();
    if folder(image) == folder(&there) {
        return Ok(());
    }

    // The file in place may be a symbolic link to the very image that a move would remove.
    let leads_back = transfer == Transfer::Move && there.is_symlink();
    let is_equal = same_content(image, &there).map_err(|source| access(&there, "read", source))?;
    if leads_back || !is_equal {
        let image = image.to_owned();
        return Err(ArrangeError::Occupied { there, image });
    }

    if transfer == Transfer::Move {
        fs::remove_file(image).map_err(|source| access(image, "removed", source))?;
    }
    Ok(())
}

fn bring(image: &Path, there: &Path, transfer: Transfer) -> Result<(), ArrangeError> {
    let folder = there.parent().expect("it lies in its class's folder");
    fs::create_dir_all(folder).map_err(|source| access(folder, "written", source))?;

    // Hard links fail for many reasons, and a copy serves as well; its error is returned if it fails too. A
    // symbolic link might point nowhere from another folder, so its target is linked.
    let link = || fs::hard_link(fs::canonicalize(image)?, there).or_else(|_| copy(image, there));
    let brought = match transfer {
        Transfer::Link => link(),
        Transfer::Copy => copy(image, there),
        Transfer::Move if image.is_symlink() => link().and_then(|()| fs::remove_file(image)),
        Transfer::Move => fs::rename(image, there).or_else(|error| match error.kind() {
            io::ErrorKind::CrossesDevices => copy(image, there).and_then(|()| fs::remove_file(image)),
            _ => Err(error),
        }),
    };
    brought.map_err(|source| access(there, "written", source))
}

/// Copies under a temporary name, so that no partial copy takes the image's place. Never overwrites `there`.
fn copy(image: &Path, there: &Path) -> io::Result<()> {
    let folder = there.parent().expect("it lies in its class's folder");
    let mut source = fs::File::open(image)?;
    // The permissions are set on creation, because some file systems refuse to change them.
    let mut beside = tempfile::Builder::new()
        .prefix(".arranging-")
        .permissions(source.metadata()?.permissions())
        .tempfile_in(folder)?;

    io::copy(&mut source, beside.as_file_mut())?;
    beside.persist_noclobber(there)?;
    Ok(())
}

fn same_content(a: &Path, b: &Path) -> io::Result<bool> {
    use std::os::unix::fs::MetadataExt;

    let of_a = fs::metadata(a)?;
    let of_b = fs::metadata(b)?;
    let is_same_file = (of_a.dev(), of_a.ino()) == (of_b.dev(), of_b.ino());
    Ok(is_same_file || (of_a.len() == of_b.len() && fs::read(a)? == fs::read(b)?))
}

fn access(path: &Path, verb: &'static str, source: io::Error) -> ArrangeError {
    let path = path.to_owned();
    ArrangeError::Access { path, verb, source }
}

#[cfg(test)]
mod tests;

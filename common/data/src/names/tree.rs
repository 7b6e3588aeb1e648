//! The tree of a location: everything in a folder or in archives, each with its kind and the place of its bytes.
//!
//! Folders are walked at once. An archive is one entry at first, within the folder that it stands for. Only if the
//! [layout](crate::names::layout) selects it is it replaced by its members.

mod archives;
mod reader;
mod unpacked;
mod walk;

use std::collections::HashMap;
use std::ffi::OsStr;
use std::io;
use std::path::{Path, PathBuf};

use m2t_common::note::Note;
use m2t_common::protocol::machine::ListingProgress;
use m2t_common::recipe::AnnotationOptions;
use m2t_pictures::formats::is_image;

use super::archive_name::ArchiveName;
use super::layout::Outline;
use super::location::Location;
use crate::base::Times;
use crate::base::error::IndexError;
use crate::base::file_names::{is_hidden, is_of_system};
use crate::names::{PathHash, PathSet};
use crate::storage::bucket::Reading;
use crate::storage::place::{Framing, Holder, Place};
use crate::storage::volume::Volume;

pub(crate) use unpacked::as_unpacked;

/// Receives the number of bytes of archives that were read, and their total.
pub type Progress<'a> = &'a (dyn Fn(u64, u64) + Sync);

/// Where and how archives are converted that cannot be read in place.
#[derive(Clone, Copy)]
pub(crate) struct Spool<'a> {
    /// An absolute path.
    pub(crate) folder: &'a Path,
    /// The column of a parquet file that holds the images, if the user has named one.
    pub(crate) image_column: Option<&'a str>,
    /// Whether damage costs only the rest of a tar file, or any other archive as a whole.
    pub(crate) skips_damaged: bool,
}

#[derive(Default)]
pub(crate) struct Tree {
    pub(crate) volume: Volume,
    /// The folder on the volume to which paths are relative.
    pub(crate) folder: PathBuf,
    pub(crate) entries: Vec<Entry>,
    /// By the number in [`Kind::Archive`].
    pub(crate) archives: Vec<Archive>,
    /// By the number in [`Place::holder`].
    pub(crate) holders: Vec<Holder>,
    /// By the number in [`Kind::Labelled`].
    pub(crate) classes: Vec<String>,
    class_numbers: HashMap<String, u32>,
    /// The name of each label, if the data states them.
    pub(crate) legend: Vec<String>,
    /// By the number in [`Kind::Unreadable`].
    pub(crate) errors: Vec<IndexError>,
    /// The folders and files that the listing depends on, each with its times before it was read.
    pub(crate) stamps: Vec<(PathBuf, Times)>,
    pub(crate) notes: Vec<Note>,
    /// See [`Location::known`].
    pub(crate) known: Option<PathSet>,
    /// The files and folders on the volume that the tree is made of.
    pub(crate) paths: Vec<PathHash>,
    /// The images and archives that are not known.
    pub(crate) late: Vec<PathBuf>,
    /// The paths with symbolic links that lead to each folder.
    linked: HashMap<PathBuf, Vec<PathBuf>>,
    /// Of each archive on the volume, with the archives in it.
    inflations: HashMap<PathBuf, archives::Inflation>,
    /// See [`Location::names_archives`].
    pub(crate) names_archives: bool,
    /// See [`Location::other_archives`].
    pub(crate) other_archives: Vec<PathBuf>,
    /// See [`Location::annotations`]. Those of grafted files are absolute.
    pub(crate) annotations: Vec<PathBuf>,
    /// The absolute path of the top, if files from elsewhere were grafted and paths must be compared with theirs. Otherwise empty.
    pub(crate) absolute_top: PathBuf,
    /// What the packs among the data were made with, apart from the paths.
    pub(crate) packed_options: Vec<AnnotationOptions>,
}

#[derive(Clone, Debug)]
pub(crate) struct Entry {
    /// Relative to the top of the listing.
    pub(crate) path: PathBuf,
    pub(crate) kind: Kind,
    /// 0 for a file of its own, until it is needed.
    pub(crate) size: u64,
    pub(crate) place: Place,
}

pub(crate) struct Archive {
    /// Relative to the folder on the disk, through the archives that contain it.
    pub(crate) path: PathBuf,
    pub(crate) name: ArchiveName,
    /// 1 for a file on the disk.
    level: u8,
}

impl Tree {
    pub(crate) fn list(location: &Location) -> Result<Self, IndexError> {
        ListingProgress::begin();
        let mut tree = Self::empty(&location.volume, &location.folder);
        tree.known.clone_from(&location.known);
        tree.annotations.clone_from(&location.annotations);
        tree.names_archives = location.names_archives();
        tree.other_archives = location.other_archives.to_vec();

        if location.archives.is_empty() && location.files.is_empty() {
            tree.walk()?;
        }
        for file in &*location.files {
            let kind = match location.labels.get(file) {
                Some(class) if tree.is_known(file) => tree.labelled(class),
                _ => Kind::of_file(file),
            };
            tree.add_found(Entry::on_disk(file.clone(), kind));
        }
        for file in &location.archives {
            let mut name = ArchiveName::parse(file).expect("a location has only archives");
            if location.is_archive() {
                name.folder.clear();
            }
            let path = PathBuf::from(file);
            if !tree.admit(&path) {
                tree.late.push(path);
                continue;
            }
            tree.add_archive(
                Entry::on_disk(path.clone(), Kind::Other),
                Archive { path, name, level: 1 },
            );
        }
        Ok(tree)
    }

    /// Returns a tree of only the images at these positions, without their labels.
    pub(crate) fn with_images(&self, images: impl Iterator<Item = usize>) -> Self {
        let entry = |image: usize| Entry {
            kind: Kind::Image,
            ..self.entries[image].clone()
        };
        Self {
            entries: images.map(entry).collect(),
            holders: self.holders.clone(),
            ..Self::empty(&self.volume, &self.folder)
        }
    }

    pub(crate) fn outline(&self) -> Outline {
        let mut outline = Outline::default();
        let is_same_run =
            |a: &Entry, b: &Entry| a.kind.is_image() && b.kind.is_image() && a.folder() == b.folder();
        for run in self.entries.chunk_by(is_same_run) {
            let first = &run[0];
            match first.kind {
                Kind::Image | Kind::Labelled(_) => outline.add_images(first.folder(), run.len() as u64),
                Kind::Archive(_) => outline.add_archive(first.folder()),
                Kind::Pack => outline.add_archive(&first.path),
                // It may hold images.
                Kind::Unreadable(_) => outline.add_images(&first.path, 1),
                _ => {}
            }
        }
        outline
    }

    /// Reads a file whose size is at most `limit`.
    pub(crate) fn read_small(&self, entry: &Entry, limit: u64) -> Result<Vec<u8>, IndexError> {
        let path = self.describe(entry);
        let bytes = self
            .read_up_to(entry, limit)
            .map_err(IndexError::unreadable(&path))?;
        if entry.size.max(bytes.len() as u64) > limit {
            let problem = format!("they are larger than the limit of {limit} bytes");
            return Err(IndexError::Labels { path, problem });
        }
        Ok(bytes)
    }

    /// Returns where people find an entry.
    pub(crate) fn describe(&self, entry: &Entry) -> PathBuf {
        match (entry.kind, entry.place.framing) {
            (Kind::Archive(number), _) => self.folder.join(&self.archives[number as usize].path),
            (_, Framing::File) => self.folder.join(&entry.path),
            _ => {
                let archive = &self.holders[entry.place.holder as usize].name;
                self.folder.join(archive).join(entry.name())
            }
        }
    }

    /// Makes a cached listing depend on a file or folder, or on its absence.
    pub(crate) fn stamp(&mut self, path: &Path) {
        // Without the times, the listing is made again next time.
        let times = self.volume.stamp(&self.folder.join(path)).unwrap_or_default();
        self.stamps.push((path.to_owned(), times));
    }

    /// Returns the kind of an image with this class.
    pub(crate) fn labelled(&mut self, class: &str) -> Kind {
        if let Some(number) = self.class_numbers.get(class) {
            return Kind::Labelled(*number);
        }

        let number = self.classes.len() as u32;
        self.classes.push(class.to_owned());
        self.class_numbers.insert(class.to_owned(), number);
        Kind::Labelled(number)
    }

    fn empty(volume: &Volume, folder: &Path) -> Self {
        Self {
            volume: volume.clone(),
            folder: folder.to_owned(),
            ..Self::default()
        }
    }

    fn is_known(&self, path: &Path) -> bool {
        self.known.as_ref().is_none_or(|known| known.contains(path))
    }

    /// Records a path that was found on the volume, if it is known. Returns whether it is.
    fn admit(&mut self, path: &Path) -> bool {
        let is_known = self.is_known(path);
        if is_known {
            self.paths.push(PathSet::hash(path));
        }
        is_known
    }

    /// Reads one byte more of a file that exceeds `limit`, and nothing of a member that does.
    pub(crate) fn read_up_to(&self, entry: &Entry, limit: u64) -> io::Result<Vec<u8>> {
        let mut file = self.volume.open(&self.file_of(entry), Reading::InOrder)?;
        let mut bytes = Vec::new();
        if entry.place.framing == Framing::File {
            file.read_up_to(limit + 1, &mut bytes)?;
        } else if entry.size <= limit {
            file.end_at(entry.place.span().end);
            entry.place.read(&file, entry.size, &mut bytes)?;
        }
        Ok(bytes)
    }

    /// Returns the file on the disk that holds the bytes of an entry.
    fn file_of(&self, entry: &Entry) -> PathBuf {
        match entry.place.framing {
            Framing::File => self.describe(entry),
            _ => self.folder.join(&self.holders[entry.place.holder as usize].file),
        }
    }

    /// Adds `entry` within the folder that `archive` stands for.
    fn add_archive(&mut self, mut entry: Entry, archive: Archive) {
        entry.path = entry.folder().join(&archive.name.folder).join(entry.name());
        entry.kind = Kind::Archive(self.archives.len() as u32);
        self.archives.push(archive);
        self.entries.push(entry);
    }
}

impl Entry {
    pub(crate) fn on_disk(path: PathBuf, kind: Kind) -> Self {
        Self {
            path,
            kind,
            size: 0,
            place: Place::default(),
        }
    }

    pub(crate) fn folder(&self) -> &Path {
        self.path.parent().unwrap_or("".as_ref())
    }

    pub(crate) fn name(&self) -> &OsStr {
        self.path.file_name().unwrap_or_default()
    }
}

// What an entry is, by its name.

/// Labels of Tiny-ImageNet's validation images.
pub(crate) const TINY_TABLE: &str = "val_annotations.txt";
/// Labels of ImageNet's validation images: from Kaggle, or in the development kit, or in two files of it.
pub(crate) const KAGGLE_TABLE: &str = "LOC_val_solution.csv";
pub(crate) const DEVKIT: &str = "ILSVRC2012_devkit_t12";
pub(crate) const GROUND_TRUTH: &str = "ILSVRC2012_validation_ground_truth.txt";
pub(crate) const META: &str = "meta.mat";
/// Line N names the label N − 1 of WebDataset's shards, as CLIP Benchmark stores them.
pub(crate) const CLASS_NAMES: &str = "classnames.txt";

/// File in the output folder of each run. With `--data .`, that folder lies among the images.
const MARK_OF_RUNS: &str = ".probe";

/// The numbers refer to the tables of the [`Tree`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An image whose class is its folder, if it has one.
    Image,
    /// An image whose class a label gives.
    Labelled(u32),
    /// A picture of the classes in another image. Only its content tells it from an image.
    Mask,
    Archive(u32),
    Pack,
    /// `KEY.cls`, the class of the image `KEY.jpg` as WebDataset stores it.
    Label,
    /// A table of labels of a well-known data set.
    Table,
    /// Any other file.
    Other,
    Folder,
    /// A hidden folder, one of an operating system, or the output of a run. Its content is not listed.
    SkippedFolder,
    /// A link without a target, or one that leads in a circle.
    BrokenLink,
    /// It cannot be read, which matters only if it is selected.
    Unreadable(u32),
}

impl Kind {
    /// The kind of a file. Archives are [`Self::Other`] here.
    pub(crate) fn of_file(path: &Path) -> Self {
        if is_image(path) {
            return Self::Image;
        }

        let name = path.file_name().and_then(OsStr::to_str).unwrap_or_default();
        if [TINY_TABLE, KAGGLE_TABLE, GROUND_TRUTH, META, CLASS_NAMES].contains(&name)
            || name.starts_with(DEVKIT)
        {
            Self::Table
        } else if name.ends_with(".cls") {
            Self::Label
        } else {
            Self::Other
        }
    }

    pub(crate) fn is_image(self) -> bool {
        matches!(self, Self::Image | Self::Labelled(_))
    }
}

fn is_skipped_folder(name: &OsStr) -> bool {
    is_hidden(name) || is_of_system(name)
}

#[cfg(test)]
mod tests;

//! Walks a data folder in parallel: a network file system answers slowly, but many requests at once.

use std::ffi::{OsStr, OsString};
use std::fs::{self, Metadata};
use std::io;
use std::iter::repeat;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::{SystemTime, UNIX_EPOCH};

use super::IndexError;
use super::columns::{DraftFile, FolderTimes, IndexDraft};
use super::left_out::{LeftOut, is_of_system};
use crate::decode::ImageKind;
use crate::parallel;
use crate::parts::{Part, PartName};

/// Number of files whose sizes a thread reads before it claims the next ones.
const FILES_A_CLAIM: usize = 256;

/// File in the output folder of each run. With `--data .`, that folder lies among the images.
const MARK_OF_RUNS: &str = ".probe";

/// Indexes the images below `root`. The order does not depend on the threads' timing.
pub(super) fn walk(root: &Path) -> Result<IndexDraft, IndexError> {
    // Taken before anything is read, so that changes during the walk are detected.
    let began = SystemTime::now().duration_since(UNIX_EPOCH);
    let (mut draft, left_out) = list(root)?;
    draft.walked_at = began.map_or(0, |now| u64::try_from(now.as_nanos()).unwrap_or(u64::MAX));
    draft.notes = left_out.notes();
    let classes = draft.classes.iter_mut();
    let claims = classes.flat_map(|(name, files)| files.chunks_mut(FILES_A_CLAIM).zip(repeat(name)));
    parallel::io(claims, |(files, class)| {
        for file in files {
            let path = root.join(class).join(&file.below);
            file.size = fs::metadata(&path).map_err(unreadable(&path))?.len();
        }
        Ok(())
    })?;
    Ok(draft)
}

/// Lists the images of each class folder or, if no folder holds an image, those directly in `root`. Leaves
/// their sizes at 0.
pub(super) fn list(root: &Path) -> Result<(IndexDraft, LeftOut), IndexError> {
    let mut top = Walker::new(root, Path::new(""));
    let mut names = Vec::new();
    for name in top.read(Path::new(""))? {
        let path = root.join(&name);
        names.push(name.into_string().map_err(|_| IndexError::Name(path))?);
    }
    let mut walked = parallel::io(names.iter(), |name| {
        let mut walker = Walker::new(root, name.as_ref());
        walker.ancestors.clone_from(&top.ancestors);
        walker.collect(Path::new(""))
    })?;
    let has_classes = walked.iter().any(|walker| !walker.files.is_empty());
    if has_classes {
        top.left_out.beside = top.files.drain(..).map(|file| file.below.into()).collect();
    }
    if top.files.is_empty() {
        // A folder that holds only what is left out, such as the outputs of runs, is no class.
        let is_empty = |walker: &&Walker<'_>| walker.files.is_empty() && walker.left_out.folders.is_empty();
        if let Some(empty) = walked.iter().find(is_empty) {
            return Err(IndexError::EmptyClass(root.join(empty.class)));
        } else if !has_classes {
            return Err(IndexError::NoImage(root.to_owned()));
        }
    }
    walked.insert(0, top);
    let (mut draft, mut left_out) = (IndexDraft::default(), LeftOut::default());
    for mut walker in walked {
        if !walker.files.is_empty() {
            walker.files.sort_unstable();
            let name = walker.class.display().to_string();
            draft.classes.insert(name, walker.files);
        }
        draft.folders.extend(walker.folders);
        left_out.append(walker.left_out);
    }
    Ok((draft, left_out))
}

/// Returns the folder `train` in `root` if `root` holds the parts of a data set instead of classes.
pub(super) fn training_part(root: &Path) -> Result<Option<PathBuf>, IndexError> {
    let part = |name: &OsString| PartName::parse(&name.to_string_lossy());
    let folders = Walker::new(root, Path::new("")).read(Path::new(""))?;
    let (parts, others): (Vec<_>, Vec<_>) = folders.into_iter().partition(|name| part(name).is_some());
    let names: Vec<PartName> = parts.iter().filter_map(part).collect();
    let training = names.iter().position(|name| name.part == Part::Training);
    let is_alike = |name: &&PartName| name.data_set == names[training.unwrap_or(0)].data_set;
    // Parts are one such folder alone, or at least two of the same data set.
    if names.len() != 1 && names.iter().filter(is_alike).count() < 2 {
        return Ok(None);
    }
    // Folders with annotations may lie beside the parts. Classes may be called "train" or "test", too.
    for other in others {
        let walker = Walker::new(root, other.as_ref()).collect(Path::new(""))?;
        if !walker.files.is_empty() {
            return Ok(None);
        }
    }
    let training = training.ok_or_else(|| IndexError::NoTrainingPart {
        root: root.to_owned(),
        names: parts.join(OsStr::new(", ")).display().to_string(),
    })?;
    Ok(Some(root.join(&parts[training])))
}

/// Reads the folders of one class.
struct Walker<'a> {
    root: &'a Path,
    class: &'a Path,
    /// Device and inode of the folders above the one being read, to detect links that lead in a circle.
    ancestors: Vec<(u64, u64)>,
    folders: Vec<(PathBuf, FolderTimes)>,
    files: Vec<DraftFile>,
    left_out: LeftOut,
}

impl<'a> Walker<'a> {
    fn new(root: &'a Path, class: &'a Path) -> Self {
        Self {
            root,
            class,
            ancestors: Vec::new(),
            folders: Vec::new(),
            files: Vec::new(),
            left_out: LeftOut::default(),
        }
    }

    /// Adds the images in the folder `below` of a class, and in the folders below it.
    fn collect(mut self, below: &Path) -> Result<Self, IndexError> {
        for name in self.read(below)? {
            self = self.collect(&below.join(name))?;
        }
        self.ancestors.pop();
        Ok(self)
    }

    /// Adds the images in one folder, which becomes the last ancestor. Returns the names of the folders in it
    /// that may hold images, sorted.
    fn read(&mut self, below: &Path) -> Result<Vec<OsString>, IndexError> {
        let folder = self.class.join(below);
        let at = self.root.join(&folder);
        let found = fs::metadata(&at).map_err(unreadable(&at))?;
        self.ancestors.push((found.dev(), found.ino()));
        let (mut folders, mut files) = (Vec::new(), Vec::new());
        for entry in fs::read_dir(&at).map_err(unreadable(&at))? {
            let entry = entry.map_err(unreadable(&at))?;
            let failed = |source| unreadable(&entry.path())(source);
            // Most file systems return the type together with the name. Only a link needs another request.
            let kind = entry.file_type().map_err(failed)?;
            let name = entry.file_name();
            if name == MARK_OF_RUNS {
                self.left_out.folders.insert(folder);
                return Ok(Vec::new());
            }
            let is_hidden = name.as_encoded_bytes().starts_with(b".");
            let target = (kind.is_symlink() && !is_hidden).then(|| fs::metadata(entry.path()));
            let is_folder = match target {
                None => kind.is_dir(),
                Some(Ok(found)) if !self.ancestors.contains(&(found.dev(), found.ino())) => found.is_dir(),
                Some(Err(source)) if !leads_nowhere(&source) => return Err(failed(source)),
                Some(_) => {
                    self.left_out.links.insert(folder.join(name));
                    continue;
                }
            };
            if is_folder && (is_hidden || is_of_system(&name)) {
                self.left_out.folders.insert(folder.join(name));
            } else if is_folder {
                folders.push(name);
            } else if !is_hidden {
                files.push(name);
            }
        }
        for name in files {
            if is_image(name.as_ref()) {
                let below = below.join(name).into();
                self.files.push(DraftFile { below, size: 0 });
            } else {
                self.left_out.files.insert(folder.join(name));
            }
        }
        self.folders.push((folder, times(&found)));
        folders.sort();
        Ok(folders)
    }
}

/// Whether a symbolic link has no target, or refers to itself. Other errors may be temporary.
fn leads_nowhere(error: &io::Error) -> bool {
    let circular = rustix::io::Errno::LOOP.raw_os_error();
    error.kind() == io::ErrorKind::NotFound || error.raw_os_error() == Some(circular)
}

pub(super) fn times(of: &Metadata) -> FolderTimes {
    [[of.mtime(), of.mtime_nsec()], [of.ctime(), of.ctime_nsec()]]
}

fn unreadable(path: &Path) -> impl Fn(io::Error) -> IndexError {
    move |source| IndexError::Read {
        path: path.to_owned(),
        source,
    }
}

pub(crate) fn is_image(path: &Path) -> bool {
    let kinds = [ImageKind::Jpeg, ImageKind::Png, ImageKind::Webp, ImageKind::Bmp];
    path.extension()
        .is_some_and(|extension| kinds.iter().any(|kind| kind.has_extension(extension)))
}

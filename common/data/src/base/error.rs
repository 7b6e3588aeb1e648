//! Reasons why data cannot be used. Each message says what to do.

use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};

use m2t_bucket::{BucketError, BucketUrl};
use m2t_pictures::formats::READABLE;
use serde::Serialize;

use super::file_names::shell_word;

/// An image that cannot be read or decoded.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct DamagedFile {
    /// Relative to the data folder.
    pub path: PathBuf,
    pub reason: String,
}

impl DamagedFile {
    pub fn warn_of_leaving_out(&self, data_folder: &Path) {
        let path = data_folder.join(&self.path);
        tracing::warn!(
            "leaving out {}, which cannot be decoded: {}",
            path.display(),
            self.reason
        );
    }
}

#[derive(Debug, thiserror::Error)]
pub enum IndexError {
    #[error(
        "the data folder {0} does not exist on this machine; with --data, pass a folder of images or an archive"
    )]
    Missing(PathBuf),
    #[error(
        "{0} is a file, but its name is not that of a tar, zip or parquet file; pass a folder of images, an archive, or a .txt file that lists images"
    )]
    NoArchive(PathBuf),
    #[error("the pattern {pattern} cannot be used: {problem}; write it like train-{{0000..0145}}.tar")]
    Pattern { pattern: PathBuf, problem: String },
    #[error(
        "the data folder {root} holds no class folder and no image ({READABLE}){found}; put the images of each class \
         into a folder of its own, or images without classes directly into the data folder"
    )]
    NoImage {
        root: PathBuf,
        /// What it holds instead, as clauses that each begin with a semicolon.
        found: String,
    },
    #[error(
        "symbolic links lead to the folder {path} on more paths than the limit of {limit}; remove the links between the folders"
    )]
    Links { path: PathBuf, limit: usize },
    #[error("the download is incomplete: {0}; download the rest, or name the files to use only those")]
    MissingShards(String),
    #[error(
        "images are missing, because symbolic links such as {0} have no target; restore the targets, or delete the links"
    )]
    BrokenLinks(PathBuf),
    #[error("the image {path} is larger than the limit of {limit} bytes; cut it into tiles, or remove it")]
    LargeImage { path: PathBuf, limit: u64 },
    #[error("the class folder {0} holds no .jpg or other image file; add images or remove the folder")]
    EmptyClass(PathBuf),
    #[error(
        "the folders of {root} look like parts of a data set ({names}), not like classes, and none is called train; \
         pass one of them with --data"
    )]
    NoTrainingPart { root: PathBuf, names: String },
    #[error(
        "{root} holds parts of a data set, and it is not clear which images are meant; name one or more of these, \
         each with --data: {candidates}"
    )]
    Ambiguous { root: PathBuf, candidates: String },
    #[error(
        "the archive {path} cannot be used: {problem}; download or copy it again, or pack what is readable with m2t data pack --skip-damaged"
    )]
    DamagedArchive { path: PathBuf, problem: String },
    #[error("{} archives cannot be used: {}; download or copy them again, or pack what is readable with m2t data pack --skip-damaged", .0.len(), .0.join(", "))]
    DamagedArchives(Vec<String>),
    #[error(
        "the archive {path} cannot be used: {problem}; unpack its images with another program, and pass their folder"
    )]
    UnsupportedArchive { path: PathBuf, problem: String },
    /// `problem` ends with the cure.
    #[error("the archive {path} cannot be used: {problem}")]
    UnclearArchive { path: PathBuf, problem: String },
    #[error(
        "{path} is {what}, whose images cannot be read in place; convert them once, and pass the pack instead: {command}"
    )]
    NeedsPack {
        path: PathBuf,
        what: &'static str,
        /// As a shell takes it.
        command: String,
    },
    #[error(
        "{root} holds Arrow files, as save_to_disk writes them, which are not read; convert them to parquet, and pass the pack instead: {command}"
    )]
    Arrow { root: PathBuf, command: String },
    #[error(
        "the content of {path} cannot be written into the pack's folder; it needs twice the space of the images"
    )]
    Convert { path: PathBuf, source: io::Error },
    /// A sentence about a table of labels or a list of images that the user has named.
    #[error("{0}")]
    Table(String),
    #[error("the labels {path} cannot be used: {problem}; download them again, or move them away")]
    Labels { path: PathBuf, problem: String },
    /// `problem` ends with the remedy.
    #[error("the annotations in {path} cannot be used: {problem}")]
    Annotations { path: PathBuf, problem: String },
    /// `files` has more than half of all annotations.
    #[error("{} of {n_all} annotations are invalid, which is more than half, such as {}: {}", .files.len(), .files[0].path.display(), .files[0].reason)]
    InvalidAnnotations { files: Vec<DamagedFile>, n_all: usize },
    /// The data may be healthy. `problem` ends with the remedy.
    #[error("m2t does not read the annotations in {path}: {problem}")]
    UnreadAnnotations { path: PathBuf, problem: String },
    #[error("the pack {0} is not finished; run m2t data pack with the same two folders again to complete it")]
    UnfinishedPack(PathBuf),
    #[error("the pack's file {path} cannot be read; restore it, or make the pack again with m2t data pack")]
    ReadPack { path: PathBuf, source: io::Error },
    #[error(
        "the pack's file {path} is damaged ({what}); restore it, or make the pack again with m2t data pack"
    )]
    DamagedPack { path: PathBuf, what: String },
    #[error("the name of the class folder {0} is not UTF-8; rename it")]
    Name(PathBuf),
    #[error("{path} cannot be read; check that it exists and that its permissions allow it")]
    Read { path: PathBuf, source: io::Error },
    #[error("{0} does not exist; check the names of the bucket and of the folder or archive in it")]
    NoObject(PathBuf),
    /// Access is denied, or an address or a setting is wrong.
    #[error("{0}")]
    Bucket(String),
    /// The store is away, or an object has changed.
    #[error("the data in the bucket cannot be read")]
    Store(#[source] io::Error),
    #[error(
        "this command does not write to buckets; name a folder on a disk, and copy it to the bucket afterwards"
    )]
    WriteToBucket,
}

impl From<BucketError> for IndexError {
    fn from(error: BucketError) -> Self {
        Self::of_store(to_io(error)).unwrap_or_else(Self::Store)
    }
}

impl IndexError {
    /// Returns `error` itself if it is not that of a bucket.
    pub(crate) fn of_store(error: io::Error) -> Result<Self, io::Error> {
        match StoreFailure::within(&error) {
            Some(StoreFailure::Refused(sentence)) => Ok(Self::Bucket(sentence.clone())),
            Some(_) => Ok(Self::Store(error)),
            None => Err(error),
        }
    }

    pub(crate) fn unreadable(path: &Path) -> impl Fn(io::Error) -> Self {
        move |source| {
            let path = path.to_owned();
            Self::of_store(source).unwrap_or_else(|source| Self::Read { path, source })
        }
    }

    pub(crate) fn of_annotations(path: &Path, problem: impl Into<String>) -> Self {
        let path = path.to_owned();
        let problem = problem.into();
        Self::Annotations { path, problem }
    }

    pub(crate) fn missing(path: &Path) -> Self {
        match BucketUrl::is_meant(path) {
            true => Self::NoObject(path.to_owned()),
            false => Self::Missing(path.to_owned()),
        }
    }

    /// Refuses a folder of Arrow files, with the commands that convert it.
    pub(crate) fn arrow(root: PathBuf) -> Self {
        const SCRIPT: &str = "import datasets, pathlib, sys; a, b = map(pathlib.Path, sys.argv[1:]); \
            [datasets.Dataset.from_file(str(f)).to_parquet(b / f.relative_to(a).with_suffix(\".parquet\")) \
            for f in a.rglob(\"*.arrow\") if not f.name.startswith(\"cache-\")]";
        let from = Path::new(".").join(&root);
        let from = from.canonicalize().unwrap_or(from);
        let beside = |ending: &str| shell_word(format!("{}-{ending}", from.display()).as_ref());
        let [parquet, pack] = ["parquet", "pack"].map(beside);
        let from = shell_word(&from);
        let command = format!("python3 -c '{SCRIPT}' {from} {parquet} && m2t data pack {parquet} {pack}");
        Self::Arrow { root, command }
    }

    /// Refuses a folder that a command would write to, if it lies in a bucket.
    pub fn refuse_bucket(target: &Path) -> Result<(), Self> {
        match BucketUrl::is_meant(target) {
            true => Err(Self::WriteToBucket),
            false => Ok(()),
        }
    }
}

// Failures of a bucket as errors of input and output, which is what all readers of data pass on.

/// Such a failure says nothing about an image, so no reader may count it as a damaged file.
#[derive(Debug, thiserror::Error)]
pub(crate) enum StoreFailure {
    #[error("{0}; check the network and AWS_ENDPOINT_URL")]
    Away(String),
    /// While a run trains this may pass too: a role is renewed, or a permission is restored.
    #[error("{0}")]
    Refused(String),
    #[error(
        "{0} was replaced or deleted after it was listed; restore it, or, if the change is intended, begin another run"
    )]
    Changed(BucketUrl),
}

impl StoreFailure {
    pub(crate) fn within(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }

    pub(crate) fn is_transient(&self) -> bool {
        !matches!(self, Self::Changed(_))
    }
}

pub(crate) fn to_io(error: BucketError) -> io::Error {
    match error {
        BucketError::NotFound(url) | BucketError::ConditionFailed(url) => {
            io::Error::new(ErrorKind::InvalidData, StoreFailure::Changed(url))
        }
        BucketError::Refused(sentence) => io::Error::other(StoreFailure::Refused(sentence)),
        BucketError::Away { .. } => io::Error::other(StoreFailure::Away(error.to_string())),
        BucketError::Local { source, .. } => source,
    }
}

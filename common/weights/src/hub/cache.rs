//! The folder of one model in the cache, in the layout of `huggingface_hub`.
//!
//! ```text
//! models--OWNER--NAME/blobs/ETAG               the bytes; ETAG.RANDOM.incomplete during a download
//!                     snapshots/COMMIT/FILE    a link to the blob
//!                     refs/REVISION            the commit of a branch or tag
//!                     .no_exist/COMMIT/FILE    empty; the commit has no such file
//! .locks/models--OWNER--NAME/ETAG.lock         locked during a download
//! ```

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::os::unix::fs::symlink;
use std::path::{Path, PathBuf};

use ring::digest::{Context, SHA256};

use super::name::{Commit, is_hash};
use super::{HubError, ModelName};

pub(super) struct ModelCache {
    folder: PathBuf,
    locks: PathBuf,
}

pub(super) enum CachedFile {
    Intact(PathBuf),
    Damaged(PathBuf),
    /// The hub has said that the commit lacks the file.
    Absent,
    Unknown,
}

impl ModelCache {
    pub(super) fn new(cache: &Path, model: &ModelName) -> Self {
        let name = format!("models--{}--{}", model.owner, model.name);
        Self {
            folder: cache.join(&name),
            locks: cache.join(".locks").join(&name),
        }
    }

    /// Whether any file of the model was fetched.
    pub(super) fn has_files(&self) -> bool {
        self.folder.join("snapshots").is_dir()
    }

    /// Returns the commit that a revision had when it was last fetched.
    pub(super) fn commit(&self, revision: &str) -> Option<Commit> {
        let stored = || fs::read_to_string(self.folder.join("refs").join(revision)).ok();
        Commit::parse(revision).or_else(|| Commit::parse(stored()?.trim()))
    }

    /// Whether the revision's commit has a file of weights. Python may have fetched the configuration alone.
    pub(super) fn has_weights(&self, revision: &str) -> bool {
        let folder = self
            .commit(revision)
            .map(|commit| self.of_commit("snapshots", &commit, ""));
        let mut files = folder.iter().flat_map(|folder| m2t_system::paths_in(folder));
        files.any(|file| {
            file.is_file()
                && file
                    .extension()
                    .is_some_and(|end| end == "safetensors" || end == "bin")
        })
    }

    pub(super) fn remember(&self, revision: &str, commit: &Commit) -> io::Result<()> {
        if self.commit(revision).as_ref() == Some(commit) {
            return Ok(());
        }

        let path = self.folder.join("refs").join(revision);
        make_parent(&path)?;
        m2t_system::replace_file(&path, |file| file.write_all(commit.as_str().as_bytes()))
    }

    /// Looks for a file, and verifies it if the name of its blob is a SHA-256.
    pub(super) fn find(&self, commit: &Commit, file: &str) -> Result<CachedFile, HubError> {
        let path = self.of_commit("snapshots", commit, file);
        if !path.is_file() {
            let is_absent = self.of_commit(".no_exist", commit, file).exists();
            return Ok(if is_absent {
                CachedFile::Absent
            } else {
                CachedFile::Unknown
            });
        }

        let blob = fs::read_link(&path).unwrap_or_default();
        let etag = blob.file_name().unwrap_or_default().to_string_lossy();
        if fits_etag(&path, &etag).map_err(unusable(&path))? {
            Ok(CachedFile::Intact(path))
        } else {
            Ok(CachedFile::Damaged(path))
        }
    }

    pub(super) fn mark_absent(&self, commit: &Commit, file: &str) -> io::Result<()> {
        open(&self.of_commit(".no_exist", commit, file)).map(drop)
    }

    pub(super) fn blob(&self, etag: &str) -> PathBuf {
        self.folder.join("blobs").join(etag)
    }

    /// Returns the unfinished downloads of a blob, the longest last.
    pub(super) fn partial_blobs(&self, etag: &str) -> Vec<PathBuf> {
        let is_partial = |entry: &fs::DirEntry| {
            let name = entry.file_name().to_string_lossy().into_owned();
            name.starts_with(&format!("{etag}.")) && name.ends_with(".incomplete")
        };

        let entries = fs::read_dir(self.blob("")).into_iter().flatten().flatten();
        let mut partial: Vec<_> = entries.filter(is_partial).collect();
        partial.sort_by_cached_key(|entry| entry.metadata().map_or(0, |about| about.len()));
        partial.iter().map(fs::DirEntry::path).collect()
    }

    pub(super) fn lock_file(&self, etag: &str) -> PathBuf {
        self.locks.join(format!("{etag}.lock"))
    }

    /// Gives a blob its name in a commit, and returns that path.
    pub(super) fn link(&self, commit: &Commit, file: &str, etag: &str) -> Result<PathBuf, HubError> {
        let path = self.of_commit("snapshots", commit, file);
        let beside = path.with_file_name(format!(".{file}.{}", std::process::id()));
        make_parent(&path).map_err(unusable(&path))?;

        // An earlier process with this id may have left it.
        let _ = fs::remove_file(&beside);
        if symlink(Path::new("../../blobs").join(etag), &beside).is_err() {
            // Some file systems have no links.
            fs::copy(self.blob(etag), &beside).map_err(unusable(&path))?;
        }
        fs::rename(&beside, &path).map_err(unusable(&path))?;
        Ok(path)
    }

    fn of_commit(&self, part: &str, commit: &Commit, file: &str) -> PathBuf {
        self.folder.join(part).join(commit.as_str()).join(file)
    }
}

/// Whether a file has the SHA-256 `etag`. The ETags of small files are of another kind, and fit every file.
pub(super) fn fits_etag(path: &Path, etag: &str) -> io::Result<bool> {
    if !is_hash(etag, 64) {
        return Ok(true);
    }
    Ok(sha256(File::open(path)?)?.eq_ignore_ascii_case(etag))
}

pub(super) fn sha256(mut bytes: impl Read) -> io::Result<String> {
    let mut hasher = Context::new(&SHA256);
    let mut buffer = vec![0; 1 << 16];
    while let n @ 1.. = bytes.read(&mut buffer)? {
        hasher.update(&buffer[..n]);
    }
    let digest = hasher.finish();
    Ok(digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect())
}

/// Opens a file to append to it. Creates it and its folders if needed.
pub(super) fn open(path: &Path) -> io::Result<File> {
    make_parent(path)?;
    File::options().create(true).append(true).open(path)
}

pub(super) fn unusable(path: &Path) -> impl Fn(io::Error) -> HubError {
    move |source| HubError::Cache {
        path: path.to_owned(),
        source,
    }
}

fn make_parent(path: &Path) -> io::Result<()> {
    path.parent().map_or(Ok(()), fs::create_dir_all)
}

//! State of a program on its host: a private folder in the temporary folder, in which a launcher finds the
//! program again after a broken connection. It is removed once a launcher has received the exit code.
//!
//! | file | content |
//! | --- | --- |
//! | `owner` | locked while the supervisor lives |
//! | `keeper` | the supervisor's process id |
//! | `arguments` | the program's arguments, to detect a launch with others |
//! | `log` | the program's output |
//! | `ended` | the program's exit code |
//!
//! Tokens are never written here.

use std::fs::{self, DirBuilder, File, OpenOptions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use m2t_system::{LockOutcome, Privacy, privacy};
use rustix::process::{Pid, getuid};

pub(super) const KEEPER: &str = "keeper";
pub(super) const ARGUMENTS: &str = "arguments";
pub(super) const ENDED: &str = "ended";

/// The folder of one program, named after the key in its `Program`.
#[derive(Clone, Debug)]
pub(super) struct RemoteFolder {
    path: PathBuf,
}

impl RemoteFolder {
    /// Opens the folder of `key`, and creates it if it does not exist.
    pub(super) fn open(key: &str) -> anyhow::Result<Self> {
        Self::open_in(&std::env::temp_dir(), key)
    }

    fn open_in(parent: &Path, key: &str) -> anyhow::Result<Self> {
        let legal = |c: char| c.is_ascii_alphanumeric() || matches!(c, '.' | '-' | '_');
        ensure!(
            !key.is_empty() && key.chars().all(legal),
            "{key:?} cannot be part of a folder's name"
        );

        let user = getuid().as_raw();
        let path = parent.join(format!("m2t-launch-{user}-{key}"));
        let created = DirBuilder::new().recursive(true).mode(0o700).create(&path);
        let shown = path.display();
        created.with_context(|| format!("cannot create {shown}; set TMPDIR to a writable folder"))?;

        let is = fs::symlink_metadata(&path).with_context(|| format!("cannot inspect {shown}"))?;
        ensure!(
            is.is_dir() && is.uid() == user && !matches!(privacy(&path)?, Privacy::Open { .. }),
            "{shown} is not a private folder of this user; remove it"
        );
        Ok(Self { path })
    }

    /// Locks the folder until the file is dropped. Returns `None` if a supervisor has locked it.
    pub(super) fn lock(&self) -> io::Result<Option<File>> {
        let file = self.create("owner", OpenOptions::new().append(true))?;
        match m2t_system::lock(&file) {
            LockOutcome::Locked | LockOutcome::LockedByFcntl => Ok(Some(file)),
            LockOutcome::Taken => Ok(None),
            LockOutcome::Unsupported => Err(io::Error::new(
                io::ErrorKind::Unsupported,
                "the file system of the temporary folder has no locks; set TMPDIR to another one",
            )),
        }
    }

    /// Removes the files of an earlier program, which must have exited.
    pub(super) fn clear(&self) -> io::Result<()> {
        for name in [KEEPER, ENDED, "log"] {
            m2t_run_files::if_found(fs::remove_file(self.path.join(name)))?;
        }
        Ok(())
    }

    pub(super) fn log(&self) -> io::Result<File> {
        self.create("log", OpenOptions::new().append(true).read(true))
    }

    /// Returns the supervisor's process id if it runs. The lock proves that, because process ids are reused.
    pub(super) fn keeper(&self) -> Option<Pid> {
        if self.lock().ok()?.is_some() {
            return None;
        }
        Pid::from_raw(self.read(KEEPER)?)
    }

    pub(super) fn read<T: serde::de::DeserializeOwned>(&self, name: &str) -> Option<T> {
        serde_json::from_slice(&fs::read(self.path.join(name)).ok()?).ok()
    }

    pub(super) fn remove(self) -> io::Result<()> {
        fs::remove_dir_all(self.path)
    }

    /// Replaces a file atomically.
    pub(super) fn write(&self, name: &str, value: impl serde::Serialize) -> io::Result<()> {
        let json = serde_json::to_vec(&value)?;
        m2t_system::replace_file(&self.path.join(name), |file| io::Write::write_all(file, &json))
    }

    fn create(&self, name: &str, options: &mut OpenOptions) -> io::Result<File> {
        options.create(true).mode(0o600).open(self.path.join(name))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_folder_belongs_to_one_keeper_at_a_time() {
        let parent = tempfile::tempdir().unwrap();
        let folder = RemoteFolder::open_in(parent.path(), "0a-node.1").unwrap();
        let lock = folder.lock().unwrap().unwrap();
        folder.write(KEEPER, std::process::id()).unwrap();
        let again = RemoteFolder::open_in(parent.path(), "0a-node.1").unwrap();
        assert!(again.lock().unwrap().is_none());
        assert_eq!(again.keeper(), Some(rustix::process::getpid()));
        drop(lock);
        assert_eq!(again.keeper(), None);
        again.write(ENDED, 4).unwrap();
        assert_eq!(folder.read::<u8>(ENDED), Some(4));
        folder.clear().unwrap();
        assert_eq!(folder.read::<u8>(ENDED), None);
        folder.remove().unwrap();
        assert_eq!(fs::read_dir(parent.path()).unwrap().count(), 0);
    }

    #[test]
    fn a_folder_that_others_can_enter_is_not_used() {
        let parent = tempfile::tempdir().unwrap();
        let user = getuid().as_raw();
        fs::create_dir(parent.path().join(format!("m2t-launch-{user}-k"))).unwrap();
        let error = RemoteFolder::open_in(parent.path(), "k").unwrap_err().to_string();
        assert!(error.contains("not a private folder of this user"), "{error}");
        for key in ["", "../k", "a b"] {
            assert!(RemoteFolder::open_in(parent.path(), key).is_err(), "{key}");
        }
    }
}

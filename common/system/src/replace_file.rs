//! Replaces files atomically: readers see the old content or the new, also after a crash of the machine.

use std::fs::{File, Permissions};
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use rustix::io::Errno;
use tempfile::{NamedTempFile, TempPath};

/// Lets `fill` write a new file beside `path`, syncs it, and renames it. A failure leaves nothing behind.
pub fn replace_file(path: &Path, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    complete(draft_in(folder_of(path), ".m2t-")?, path, fill)
}

/// Like [`replace_file`], for the only writer of a file. The draft has the extension `new`, so that a killed writer
/// leaves at most one, which the next takes over.
pub fn replace_own_file(path: &Path, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let beside = path.with_extension("new");
    let draft = NamedTempFile::from_parts(File::create(&beside)?, TempPath::try_from_path(beside)?);
    complete(draft, path, fill)
}

/// Like [`replace_file`], but keeps a file that is there. Of several writers, the first wins.
pub fn create_file(path: &Path, fill: impl FnOnce(&mut File) -> io::Result<()>) -> io::Result<()> {
    let mut draft = draft_in(folder_of(path), ".m2t-")?;
    fill(draft.as_file_mut())?;
    draft.as_file().sync_all()?;

    // Some file systems can only rename with replacement.
    if let Err(refused) = draft.into_temp_path().persist_noclobber(path)
        && !path.exists()
    {
        refused.path.persist(path)?;
    }
    sync_folder(folder_of(path))
}

/// Creates a file that is deleted unless it is renamed. All users may access it, as far as the umask allows.
pub fn draft_in(folder: &Path, prefix: &str) -> io::Result<NamedTempFile> {
    // The permissions are set on creation, because some file systems refuse to change them.
    let usual = Permissions::from_mode(0o666);
    tempfile::Builder::new()
        .prefix(prefix)
        .permissions(usual)
        .tempfile_in(folder)
}

/// Returns the folder that holds `path`; `.` for a bare name.
pub fn folder_of(path: &Path) -> &Path {
    match path.parent() {
        Some(folder) if folder.as_os_str().is_empty() => Path::new("."),
        Some(folder) => folder,
        None => path,
    }
}

/// Writes the entries of a folder to the disk, so that files keep their new names when the machine crashes.
///
/// Succeeds where the file system offers no such operation, as with older versions of CIFS and some file systems in
/// user space: there is nothing more that a program could do.
pub fn sync_folder(folder: &Path) -> io::Result<()> {
    match File::open(folder)?.sync_all() {
        Err(error) if is_unsupported(&error) => Ok(()),
        synced => synced,
    }
}

fn complete(
    mut draft: NamedTempFile,
    path: &Path,
    fill: impl FnOnce(&mut File) -> io::Result<()>,
) -> io::Result<()> {
    fill(draft.as_file_mut())?;
    draft.as_file().sync_all()?;

    // Some network file systems cannot rename an open file.
    draft.into_temp_path().persist(path)?;
    sync_folder(folder_of(path))
}

fn is_unsupported(error: &io::Error) -> bool {
    matches!(
        Errno::from_io_error(error),
        Some(Errno::INVAL | Errno::NOTSUP | Errno::NOSYS | Errno::BADF)
    )
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::io::Write;

    use super::*;

    #[test]
    fn a_failed_write_leaves_the_old_file_and_no_draft() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("file.json");
        replace_file(&path, |file| file.write_all(b"first")).unwrap();
        fs::write(path.with_extension("new"), "left by a killed writer").unwrap();
        replace_own_file(&path, |file| file.write_all(b"second")).unwrap();
        let fail = |file: &mut File| {
            file.write_all(b"half")?;
            Err(io::ErrorKind::StorageFull.into())
        };
        assert!(replace_file(&path, fail).is_err() && replace_own_file(&path, fail).is_err());
        assert_eq!(fs::read_to_string(&path).unwrap(), "second");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn a_folder_that_its_file_system_cannot_sync_is_no_failure() {
        let proc = Path::new("/proc");
        let refused = File::open(proc).unwrap().sync_all().unwrap_err();
        assert!(is_unsupported(&refused), "{refused}");
        sync_folder(proc).unwrap();
        let folder = tempfile::tempdir().unwrap();
        sync_folder(folder.path()).unwrap();
        assert!(sync_folder(&folder.path().join("missing")).is_err());
    }
}

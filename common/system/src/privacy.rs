//! Whether a file or folder with secrets is closed to other users.

use std::fs;
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};

use tempfile::NamedTempFile;

/// Permission bits of the group and of others.
const OTHERS_MODE_BITS: u32 = 0o077;
const GROUP_READS: u32 = 0o040;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Privacy {
    Private,
    /// Other users have access.
    Open {
        mode: u32,
    },
    /// The file system shows fixed permissions and ignores `chmod`, as CIFS, NTFS and the Windows disks of
    /// WSL do. Who has access is decided where it is mounted.
    NotKept,
}

pub fn privacy(path: &Path) -> io::Result<Privacy> {
    let found = fs::metadata(path)?;
    let mode = found.permissions().mode() & 0o777;
    if mode & OTHERS_MODE_BITS == 0 || (mode & OTHERS_MODE_BITS == GROUP_READS && is_credential(path)) {
        return Ok(Privacy::Private);
    }

    let folder = if found.is_dir() { Some(path) } else { path.parent() };
    // The new file is created with mode 600. If that is impossible, the permissions are taken as they are.
    let probe = folder.map(|folder| {
        NamedTempFile::new_in(Path::new(".").join(folder))?
            .as_file()
            .metadata()
    });
    match probe {
        Some(Ok(probe)) if probe.permissions().mode() & OTHERS_MODE_BITS != 0 => Ok(Privacy::NotKept),
        _ => Ok(Privacy::Open { mode }),
    }
}

/// Returns the folder in the user's `keyring` that holds the secrets of a run's `folder`, if only the keyring's file system keeps permissions.
pub fn private_twin(folder: &Path, keyring: &Path) -> Option<PathBuf> {
    let keeps_none =
        |path: &Path| path.ancestors().find_map(|path| privacy(path).ok()) == Some(Privacy::NotKept);
    let folder = fs::canonicalize(folder)
        .ok()
        .filter(|folder| keeps_none(folder))?;
    let name = blake3::hash(folder.as_os_str().as_encoded_bytes()).to_hex();
    (!keeps_none(keyring)).then(|| keyring.join(format!("run-{name:.16}")))
}

/// Whether systemd passed the file to this service. Since version 254 it lets the service's user read such a file through
/// an access list, whose mask shows as the permission of the group.
fn is_credential(path: &Path) -> bool {
    let folder = std::env::var_os("CREDENTIALS_DIRECTORY").and_then(|folder| fs::canonicalize(folder).ok());
    folder.is_some_and(|folder| fs::canonicalize(path).is_ok_and(|path| path.starts_with(folder)))
}

/// Creates a folder for its user alone, and missing folders above it.
pub fn make_private_folder(folder: &Path) -> io::Result<()> {
    if let Some(above) = folder.parent() {
        fs::create_dir_all(above)?;
    }
    match fs::DirBuilder::new().mode(0o700).create(folder) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        made => made,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn modes_count_where_the_file_system_keeps_them() {
        let folder = tempfile::tempdir().unwrap();
        let file = folder.path().join("token");
        fs::write(&file, "").unwrap();
        for (mode, expected) in [
            (0o600, Privacy::Private),
            (0o640, Privacy::Open { mode: 0o640 }),
            (0o777, Privacy::Open { mode: 0o777 }),
        ] {
            fs::set_permissions(&file, fs::Permissions::from_mode(mode)).unwrap();
            assert_eq!(privacy(&file).unwrap(), expected);
        }
        fs::set_permissions(folder.path(), fs::Permissions::from_mode(0o700)).unwrap();
        assert_eq!(privacy(folder.path()).unwrap(), Privacy::Private);
        assert!(privacy(&folder.path().join("none")).is_err());
    }
}

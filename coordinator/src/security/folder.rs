//! The folder of secrets. It is created for its user alone, and refused if others can access it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{MetadataExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use anyhow::Context;
use m2t_common::protocol::access::{Role, Token, keyring_folder};
use m2t_common::{UsageError, usage};
use m2t_run_files::if_found;
use m2t_system::{Privacy, make_private_folder, paths_in, privacy, private_twin};

/// Every file here is shorter; this limits the cost of reading a wrong one.
const MAX_FILE_BYTES: u64 = 1 << 20;

#[derive(Clone, Debug)]
pub(super) struct SecurityFolder(pub(super) PathBuf);

impl SecurityFolder {
    /// Opens or creates the folder. Refuses one that others can access.
    pub(super) fn open(state: &Path) -> Result<Self, UsageError> {
        let folder = state.join("security");
        let made = make_private_folder(state).and_then(|()| make_private_folder(&folder));
        made.map_err(|e| usage!("could not create {}: {e}", folder.display()))?;

        refuse_all_open(&folder)?;
        if refuse_others(&folder, "700")? == Privacy::NotKept {
            tracing::warn!(
                "the file system of {0} ignores permissions: whoever can read {0} can control this run; on a machine with other users, name a folder on another disk with --credentials",
                folder.display()
            );
        }
        Ok(Self(folder))
    }

    pub(super) fn file(&self, name: &str) -> PathBuf {
        self.0.join(name)
    }

    pub(super) fn token_file(&self, role: Role) -> PathBuf {
        self.file(&format!("{role}.token"))
    }

    /// Returns the token in the file of `role`, valid or not.
    pub(super) fn token(&self, role: Role) -> Result<Option<Token>, UsageError> {
        Ok(read(&self.token_file(role))?.and_then(|text| text.parse().ok()))
    }
}

/// Returns where the secrets of the folder `state` are kept: in the user's keyring, if its own file system ignores permissions.
pub(crate) fn place_of_secrets(state: &Path) -> PathBuf {
    let keyring = keyring_folder(|name| std::env::var_os(name));
    let twin = keyring.and_then(|keyring| private_twin(state, &keyring));
    twin.unwrap_or_else(|| state.to_owned())
}

/// Refuses a folder of journal and tokens that is closed to this user, and says how to continue its run.
pub(crate) fn refuse_state_of_another_user(state: &Path) -> Result<(), UsageError> {
    let is_closed = fs::read_dir(state).is_err_and(|error| error.kind() == io::ErrorKind::PermissionDenied);
    let own = rustix::process::geteuid().as_raw();
    let is_of_another = state.metadata().is_ok_and(|found| found.uid() != own);
    if !is_closed || !is_of_another {
        return Ok(());
    }

    let shown = state.to_string_lossy();
    let typed = m2t_system::shell_word(shown.trim_end_matches('/'));
    Err(usage!(
        "{shown} belongs to another user, whose tokens are private; once the run is stopped, run mv {typed} {typed}-before-{own} and repeat the command"
    ))
}

/// Removes tokens that an earlier start left in `state`. Programs that know the run by its output folder would use them.
pub(crate) fn remove_tokens(state: &Path) {
    let folder = SecurityFolder(state.join("security"));
    for role in Role::ALL {
        // Usually there is none.
        let _ = fs::remove_file(folder.token_file(role));
    }
}

/// Reads a secret file, or returns `None` if it does not exist. Refuses a file that others can access.
pub(super) fn read(path: &Path) -> Result<Option<String>, UsageError> {
    let refuse = |e: io::Error| usage!("could not read {}: {e}", path.display());
    let Some(file) = if_found(File::open(path)).map_err(refuse)? else {
        return Ok(None);
    };

    refuse_others(path, "600")?;
    let text = io::read_to_string(file.take(MAX_FILE_BYTES));
    text.map(Some).map_err(refuse)
}

/// Writes a secret file under another name and then renames it, so that nobody reads half of it.
pub(super) fn write(path: &Path, text: &str) -> anyhow::Result<()> {
    let beside = path.with_extension(format!("new{}", std::process::id()));
    // A killed process may have left this file behind, with other permissions.
    let _ = fs::remove_file(&beside);

    let mut options = OpenOptions::new();
    let file = options.write(true).create_new(true).mode(0o600).open(&beside);
    file.and_then(|mut file| file.write_all(text.as_bytes()).and_then(|()| file.sync_all()))
        .and_then(|()| fs::rename(&beside, path))
        .with_context(|| format!("could not write {}", path.display()))
}

/// Names all that others can access in one refusal. A copied folder often has the wrong mode on every file.
fn refuse_all_open(folder: &Path) -> Result<(), UsageError> {
    let is_open = |path: &PathBuf| matches!(privacy(path), Ok(Privacy::Open { .. }));
    let all = paths_in(folder).chain([folder.to_owned()]);
    let n_open = all.filter(is_open).count();
    if n_open < 2 {
        return Ok(());
    }

    let shown = folder.to_string_lossy();
    let typed = m2t_system::shell_word(folder);
    Err(usage!(
        "other users can access {shown} or its files, {n_open} in all; run chmod -R go-rwx {typed}, and m2t-coordinator token rotate if somebody may have read them"
    ))
}

/// Fails if other users can access `path`. The error recommends `mode`.
pub(super) fn refuse_others(path: &Path, mode: &str) -> Result<Privacy, UsageError> {
    let shown = path.display();
    match privacy(path) {
        Ok(Privacy::Open { mode: found }) => Err(usage!(
            "other users can access {shown} (mode {found:03o}); run chmod {mode} {shown}, and m2t-coordinator token rotate if somebody may have read it"
        )),
        Ok(private) => Ok(private),
        Err(error) => Err(usage!("could not read the permissions of {shown}: {error}")),
    }
}

//! Finds the token for a coordinator: on the command line, in the environment, or in the user's keyring.

use std::fs;
use std::io::{self, Write};
use std::path::{Path, PathBuf};

use m2t_common::protocol::access::{BadToken, Role, Token, keyring_folder};
use m2t_system::{Privacy, paths_in, privacy, private_twin};

use super::SECURITY;

#[derive(Clone, Debug)]
pub(super) enum TokenSource {
    /// A file. It is read again for each connection, so that the token can be renewed at any time.
    InFile(PathBuf),
    Given(Token),
    /// The first of these folders that holds tokens: that of the run, if it is known, and the user's keyring.
    Folders(Vec<PathBuf>),
}

#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    #[error("cannot read {}: {why}", path.display())]
    Read { path: PathBuf, why: io::Error },
    #[error("{} can be read by other users (mode {mode:03o}); run chmod 600 {}", path.display(), path.display())]
    Readable { path: PathBuf, mode: u32 },
    #[error("{place} holds no token: {why}")]
    Bad { place: String, why: BadToken },
    #[error("{flag} {}: {why}", path.display())]
    Certificate {
        flag: &'static str,
        path: PathBuf,
        why: String,
    },
}

impl TokenSource {
    /// Returns the tokens to try, with those of the first role first. Fails if a named token cannot be used;
    /// unusable tokens in folders are skipped.
    pub(super) fn of(&self, roles: &[Role]) -> Result<Vec<Token>, TokenError> {
        match self {
            Self::InFile(path) => Ok(vec![read(&locate_secret(path))?]),
            Self::Given(token) => Ok(vec![*token]),
            Self::Folders(folders) => {
                let mut found = folders.iter().map(|folder| read_all(folder));
                let tokens = found.find(|tokens| !tokens.is_empty()).unwrap_or_default();
                let of_role = |role| tokens.iter().filter(move |token| token.grant.role == role);
                Ok(roles.iter().copied().flat_map(of_role).copied().collect())
            }
        }
    }
}

/// The later versions of tokens that coordinators have handed out. The original may be in a variable, or in a read-only file.
#[derive(Clone, Debug)]
pub(super) struct Renewals {
    /// `None` if the user has no keyring.
    folder: Option<PathBuf>,
}

impl Renewals {
    pub(super) fn in_keyring(keyring: Option<&Path>) -> Self {
        let folder = keyring.map(|keyring| keyring.join("renewed"));
        Self { folder }
    }

    pub(super) fn latest(&self, token: Token) -> Token {
        let kept = self.file_of(&token).and_then(|file| read(&file).ok());
        kept.filter(|kept| kept.grant.renews(&token.grant))
            .unwrap_or(token)
    }

    pub(super) fn keep(&self, token: &Token) -> io::Result<()> {
        let file = self
            .file_of(token)
            .ok_or_else(|| io::Error::other("neither HOME nor M2T_TOKENS is set"))?;
        let folder = m2t_system::folder_of(&file);
        m2t_system::make_private_folder(folder)?;

        // It is created with mode 600.
        let mut draft = tempfile::NamedTempFile::new_in(folder)?;
        writeln!(draft, "{}", token.expose())?;
        draft.as_file().sync_all()?;
        draft.persist(file).map(drop).map_err(|failure| failure.error)
    }

    fn file_of(&self, token: &Token) -> Option<PathBuf> {
        Some(self.folder.as_ref()?.join(format!("{}.token", token.grant.id)))
    }
}

/// Returns where the coordinator has put what is missing at `path`, a run's folder of tokens or a file in it, if that file system
/// ignores permissions.
pub fn locate_secret(path: &Path) -> PathBuf {
    let moved = || {
        let state = path
            .ancestors()
            .find(|folder| folder.ends_with(SECURITY))?
            .parent()?;
        let twin = private_twin(state, &keyring_folder(|name| std::env::var_os(name))?)?;
        Some(twin.join(path.strip_prefix(state).ok()?)).filter(|moved| moved.exists())
    };
    match path.is_file() || path.join("worker.token").exists() {
        true => path.to_owned(),
        false => moved().unwrap_or_else(|| path.to_owned()),
    }
}

fn read_all(folder: &Path) -> Vec<Token> {
    paths_in(&locate_secret(folder))
        .filter_map(|file| read(&file).ok())
        .collect()
}

fn read(path: &Path) -> Result<Token, TokenError> {
    require_private(path)?;
    let path = path.to_owned();
    match fs::read_to_string(&path) {
        Ok(text) => parse(&text, path.display().to_string()),
        Err(why) => Err(TokenError::Read { path, why }),
    }
}

pub(super) fn parse(text: &str, place: String) -> Result<Token, TokenError> {
    text.parse().map_err(|why| TokenError::Bad { place, why })
}

/// Refuses a file with a secret that other users can read.
pub(super) fn require_private(path: &Path) -> Result<(), TokenError> {
    let path = path.to_owned();
    match privacy(&path) {
        Ok(Privacy::Open { mode }) => Err(TokenError::Readable { path, mode }),
        Ok(Privacy::Private | Privacy::NotKept) => Ok(()),
        Err(why) => Err(TokenError::Read { path, why }),
    }
}

//! Decides whether a command's output may replace a file: only if m2t wrote that file as the same kind of output, and nobody has
//! changed it since.
//!
//! An extended attribute of each output has its kind and its digest. On a file system without attributes, a hidden file beside it has them.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, getxattr, setxattr};

use crate::{folder_of, replace_file};

const ATTRIBUTE: &str = "user.m2t.output";
const LONGEST_MARK: usize = 256;

/// What a file holds, in the words of a message, such as "a report". Files store these words, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputKind(pub &'static str);

#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    #[error("{0}")]
    Refused(String),
    #[error("cannot write {}", to.display())]
    Write { to: PathBuf, source: io::Error },
}

impl OutputKind {
    /// Refuses a place that this output cannot take. Commands call it before their work.
    pub fn check(self, to: &Path) -> Result<(), OutputError> {
        let name = to.display();
        let folder = folder_of(to);

        let problem = match fs::symlink_metadata(to) {
            _ if to.file_name().is_none() => format!("\"{name}\" is not a file name; give one"),
            _ if !folder.is_dir() => format!(
                "there is no folder {} to write {name} into; make it first",
                folder.display()
            ),
            Err(_) => return Ok(()),
            Ok(there) if there.is_dir() => format!("{name} is a folder; name a file in it"),
            // Refuses links, too: the rename would replace the link and not its target.
            Ok(there) if !there.is_file() => {
                format!("{name} is not a regular file, so it is not replaced; give another name")
            }
            // Scripts reserve a name with an empty file.
            Ok(there) if there.len() == 0 => return Ok(()),
            Ok(_) => match self.objection(to) {
                Some(objection) => {
                    format!("{name} {objection}, so it is not replaced; give another name, or delete it")
                }
                None => return Ok(()),
            },
        };
        Err(OutputError::Refused(problem))
    }

    /// Lets `fill` write the file, completely or not at all. Checks again, because the work may have taken hours.
    pub fn write(self, to: &Path, fill: impl FnOnce(&mut File) -> io::Result<()>) -> Result<(), OutputError> {
        self.check(to)?;
        replace_file(to, fill).map_err(|source| OutputError::Write {
            to: to.to_owned(),
            source,
        })?;
        self.mark(to)
    }

    /// Marks a file that m2t has written in place, as it is now.
    pub fn mark(self, file: &Path) -> Result<(), OutputError> {
        let marked = self.mark_of(file).and_then(|mark| {
            setxattr(file, ATTRIBUTE, mark.as_bytes(), XattrFlags::empty())
                .or_else(|_| fs::write(beside(file), mark))
        });
        marked.map_err(|source| OutputError::Write {
            to: file.to_owned(),
            source,
        })
    }

    fn objection(self, file: &Path) -> Option<String> {
        let mut attribute = [0; LONGEST_MARK];
        let stored = match getxattr(file, ATTRIBUTE, &mut attribute[..]) {
            Ok(length) => String::from_utf8_lossy(&attribute[..length]).into_owned(),
            Err(_) => fs::read_to_string(beside(file)).unwrap_or_default(),
        };

        let kind = self.0;
        match stored.split_once(' ') {
            Some((_, other)) if other != kind => Some(format!("is {other} and not {kind}")),
            Some(_) if self.mark_of(file).is_ok_and(|mark| mark == stored) => None,
            Some(_) => Some("was edited after m2t wrote it".to_owned()),
            None => Some(format!("exists and is not {kind} that m2t wrote there")),
        }
    }

    fn mark_of(self, file: &Path) -> io::Result<String> {
        let digest = blake3::Hasher::new().update_reader(File::open(file)?)?.finalize();
        Ok(format!("{digest} {}", self.0))
    }
}

fn beside(file: &Path) -> PathBuf {
    let name = blake3::hash(file.file_name().unwrap_or_default().as_encoded_bytes());
    file.with_file_name(format!(".m2t-output-{:.16}", name.to_hex()))
}

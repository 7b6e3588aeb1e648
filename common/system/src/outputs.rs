//! Decides whether a command's output may replace a file: only if m2t wrote that file as the same kind of output, and nobody has
//! changed it since.
//!
//! An extended attribute of each output has its kind and its digest. On a file system without attributes, a hidden file beside it has them.
//! `python/m2t_backbone/_outputs.py` follows the same rule, because that package works without the programs.

use std::fs::{self, File};
use std::io::{self, Read, Seek};
use std::path::{Path, PathBuf};

use rustix::fs::{XattrFlags, fsetxattr, getxattr};

use crate::{draft_in, folder_of, replace_file};

const ATTRIBUTE: &str = "user.m2t.output";
const LONGEST_MARK: usize = 256;
const ADVICE: &str = "so it is not replaced; give another name, or delete it";

/// What a file holds, in the words of a message, such as "a report". Files store these words, so they must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputKind(pub &'static str);

#[derive(Debug, thiserror::Error)]
pub enum OutputError {
    #[error("{0}")]
    Refused(String),
    /// m2t wrote the file as this kind of output.
    #[error("{} was edited after m2t wrote it, {ADVICE}", .0.display())]
    Edited(PathBuf),
    #[error("cannot write {}", to.display())]
    Write { to: PathBuf, source: io::Error },
}

impl OutputError {
    pub fn of_write(to: &Path) -> impl FnOnce(io::Error) -> Self {
        move |source| Self::Write {
            to: to.to_owned(),
            source,
        }
    }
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
            Ok(there) if there.is_dir() => format!("{name} is a folder; name a file in it"),
            // Refuses links, too: the rename would replace the link and not its target.
            Ok(there) if !there.is_file() => format!("{name} is not a regular file, {ADVICE}"),
            _ if let Err(error) = draft_in(folder, ".m2t-") => {
                format!(
                    "cannot write {name} ({}); name a file in a folder that you can write to",
                    error.kind()
                )
            }
            // Scripts reserve a name with an empty file.
            Ok(there) if there.len() > 0 => return self.check_mark(to),
            _ => return Ok(()),
        };
        Err(OutputError::Refused(problem))
    }

    /// Lets `fill` write the file, completely or not at all. Checks at the end, because the work may take hours.
    pub fn write(self, to: &Path, fill: impl FnOnce(&mut File) -> io::Result<()>) -> Result<(), OutputError> {
        let mut checked = Ok(());
        let written = replace_file(to, |draft| {
            fill(draft)?;
            checked = self.check(to);
            checked.as_ref().map_err(|_| io::ErrorKind::AlreadyExists)?;
            // Before the rename, so that no reader and no crash finds the file without its mark.
            self.put_mark(draft, to)
        });
        checked.and(written.map_err(OutputError::of_write(to)))
    }

    /// Marks a file that m2t has written in place, as it is now.
    pub fn mark(self, file: &Path) -> Result<(), OutputError> {
        let marked = File::open(file).and_then(|content| self.put_mark(&content, file));
        marked.map_err(OutputError::of_write(file))
    }

    fn put_mark(self, content: &File, name: &Path) -> io::Result<()> {
        let mark = self.mark_of(content)?;
        fsetxattr(content, ATTRIBUTE, mark.as_bytes(), XattrFlags::empty())
            .or_else(|_| fs::write(beside(name), mark))
    }

    fn check_mark(self, file: &Path) -> Result<(), OutputError> {
        let mut attribute = [0; LONGEST_MARK];
        let length = getxattr(file, ATTRIBUTE, &mut attribute[..])
            .or_else(|_| File::open(beside(file))?.read(&mut attribute));
        let stored = String::from_utf8_lossy(&attribute[..length.unwrap_or(0)]);

        let kind = self.0;
        let present = || self.mark_of(&File::open(file)?);
        let objection = match stored.split_once(' ') {
            Some((_, other)) if other != kind => format!("is {other} and not {kind}"),
            Some(_) if present().is_ok_and(|mark| mark == stored) => return Ok(()),
            Some(_) => return Err(OutputError::Edited(file.to_owned())),
            None => format!("exists and is not {kind} that m2t wrote there"),
        };
        Err(OutputError::Refused(format!(
            "{} {objection}, {ADVICE}",
            file.display()
        )))
    }

    fn mark_of(self, mut content: &File) -> io::Result<String> {
        content.rewind()?;
        let digest = blake3::Hasher::new().update_reader(content)?.finalize();
        Ok(format!("{digest} {}", self.0))
    }
}

fn beside(file: &Path) -> PathBuf {
    let name = blake3::hash(file.file_name().unwrap_or_default().as_encoded_bytes());
    file.with_file_name(format!(".m2t-output-{:.16}", name.to_hex()))
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    const NOTE: OutputKind = OutputKind("a note");

    #[test]
    fn a_file_that_appears_during_the_work_is_kept() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("note");
        let refused = NOTE.write(&to, |_| fs::write(&to, "mine")).unwrap_err();

        assert!(
            refused.to_string().contains("is not a note that m2t wrote"),
            "{refused}"
        );
        assert_eq!(fs::read_to_string(&to).unwrap(), "mine");
        assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn without_attributes_the_mark_lies_beside_the_file() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("note");
        fs::write(&to, "first").unwrap();
        fs::write(beside(&to), NOTE.mark_of(&File::open(&to).unwrap()).unwrap()).unwrap();
        NOTE.check(&to).unwrap();

        fs::write(&to, "First").unwrap();
        assert!(matches!(NOTE.check(&to), Err(OutputError::Edited(_))));
    }

    #[test]
    fn only_an_empty_file_or_one_of_the_same_kind_is_replaced() {
        let folder = tempfile::tempdir().unwrap();
        let to = folder.path().join("note");
        fs::write(&to, "").unwrap();
        for text in ["first", "second"] {
            NOTE.write(&to, |file| file.write_all(text.as_bytes())).unwrap();
        }

        let refused = OutputKind("a list").check(&to).unwrap_err();
        assert!(
            refused.to_string().contains("is a note and not a list"),
            "{refused}"
        );
    }
}

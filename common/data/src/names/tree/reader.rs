//! Lists one archive by its format, and converts it first if it cannot be read in place.

use std::fs::File;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use m2t_common::note::Note;

use super::unpacked::as_unpacked;
use super::{Archive, Spool};
use crate::base::error::IndexError;
use crate::names::archive_name::Format;
use crate::storage::archive::convert::Compression;
use crate::storage::archive::members::Member;
use crate::storage::archive::region::{FileRange, Flaw, Region};
use crate::storage::archive::{parquet, tar, zip};
use crate::storage::volume::DataFile;

/// An archive whose members can be read in place.
pub(super) struct Listed {
    /// Relative to the tree's folder, or absolute.
    pub(super) file: PathBuf,
    /// Where the archive begins in that file.
    pub(super) start: u64,
    /// Its bytes, after any conversion.
    pub(super) size: u64,
    pub(super) members: Vec<Member>,
    /// Images that a later member of their name replaces.
    pub(super) replaced: Vec<PathBuf>,
    pub(super) note: Option<Note>,
    /// The name of each label, if a table states them.
    pub(super) legend: Vec<String>,
}

/// One archive while it is listed.
pub(super) struct Reader<'a> {
    pub(super) archive: &'a Archive,
    /// The archive as people know it.
    pub(super) path: PathBuf,
    /// Set if conversions are allowed.
    pub(super) spool: Option<Spool<'a>>,
    pub(super) file: PathBuf,
    pub(super) range: FileRange,
}

impl Reader<'_> {
    pub(super) fn list(mut self, reached: &mut dyn FnMut(u64)) -> Result<Listed, IndexError> {
        let format = self.archive.name.format;
        if format == Format::Parquet {
            return self.extract_parquet(reached);
        }
        if format == Format::Other {
            return Err(self.refuse(Flaw::Unsupported("m2t does not read its format".to_owned())));
        }

        if let Some(compression) = Compression::of(&self.range).map_err(|flaw| self.refuse(flaw))? {
            self.inflate(compression, reached)?;
        }

        let mut members = Vec::new();
        let listed = match format {
            Format::Zip => zip::list(&self.range).map(|all| members = all),
            _ => tar::list_into(&self.range, &mut members, reached),
        };
        let note = match listed {
            Ok(()) => None,
            Err(Flaw::Damaged(problem))
                if !members.is_empty() && self.spool.is_some_and(|spool| spool.skips_damaged) =>
            {
                let whole = m2t_common::counted(members.len() as u64, "file");
                Some(Note::Warning(format!(
                    "leaving out the rest of {} after {whole}: {problem}",
                    self.path.display()
                )))
            }
            Err(flaw) => return Err(self.refuse(flaw)),
        };

        let (members, replaced) = as_unpacked(members);
        Ok(Listed {
            members,
            replaced,
            note,
            legend: Vec::new(),
            file: self.file,
            start: self.range.start,
            size: self.range.size(),
        })
    }

    /// Continues with the inflated content. An archive that holds both parts of a data set is inflated only once.
    pub(super) fn inflate(
        &mut self,
        compression: Compression,
        reached: &mut dyn FnMut(u64),
    ) -> Result<(), IndexError> {
        let file = self.spool_file("a compressed archive")?;
        let mut inflate = || {
            if !file.exists() {
                compression.inflate(&self.range, File::create(&file).map_err(Flaw::Spool)?, reached)?;
            }
            Ok(FileRange::whole(DataFile::Disk(File::open(&file)?))?)
        };

        self.range = inflate().map_err(|flaw| self.refuse(flaw))?;
        self.file = file;
        Ok(())
    }

    fn extract_parquet(self, reached: &mut dyn FnMut(u64)) -> Result<Listed, IndexError> {
        let file = self.spool_file("a parquet file")?;
        let out = File::create(&file).map_err(Flaw::Spool);
        let column = self.spool.and_then(|spool| spool.image_column);
        let stem = &self.archive.name.stem;
        let extracted = out.and_then(|out| parquet::extract(&self.range, stem, column, out, reached));
        let (members, columns) = extracted.map_err(|flaw| self.refuse(flaw))?;

        Ok(Listed {
            members,
            note: columns.note,
            legend: columns.classes,
            replaced: Vec::new(),
            file,
            start: 0,
            size: self.range.size(),
        })
    }

    /// Names the file for the next conversion of this archive, which is `what`.
    fn spool_file(&self, what: &'static str) -> Result<PathBuf, IndexError> {
        let Some(spool) = self.spool else {
            return Err(IndexError::NeedsPack {
                path: self.path.clone(),
                what,
                command: String::new(),
            });
        };

        let size = self.range.size().to_le_bytes();
        let key = [
            self.path.as_os_str().as_bytes(),
            self.file.as_os_str().as_bytes(),
            &size,
        ]
        .concat();
        Ok(spool.folder.join(&blake3::hash(&key).to_hex()[..32]))
    }

    fn refuse(&self, flaw: Flaw) -> IndexError {
        refusal(&self.path, flaw)
    }
}

pub(super) fn refusal(archive: &Path, flaw: Flaw) -> IndexError {
    let path = archive.to_owned();
    match flaw {
        Flaw::Disk(source) => IndexError::unreadable(archive)(source),
        Flaw::Spool(source) => IndexError::Convert { path, source },
        Flaw::Damaged(problem) => IndexError::DamagedArchive { path, problem },
        Flaw::Unclear(problem) => IndexError::UnclearArchive { path, problem },
        Flaw::Unsupported(problem) => IndexError::UnsupportedArchive { path, problem },
    }
}

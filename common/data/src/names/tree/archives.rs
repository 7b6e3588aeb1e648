//! Replaces archives by their members.

use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicU64, Ordering};

use m2t_common::counted;
use m2t_common::note::Note;
use m2t_system::parallel;

use super::reader::{Listed, Reader, refusal};
use super::{Archive, Entry, Kind, Progress, Spool, Tree};
use crate::base::error::IndexError;
use crate::base::limits::{MAX_IMAGE, MAX_NESTING, check_inflation};
use crate::names::archive_name::ArchiveName;
use crate::storage::archive::convert::Compression;
use crate::storage::archive::members::{Content, Member};
use crate::storage::archive::region::{FileRange, Flaw};
use crate::storage::bucket::Reading;
use crate::storage::place::{Framing, Holder};

/// Number of archives whose members are held twice at a time.
const ARCHIVES_AT_ONCE: usize = 32;
/// Conversions need a processor and the memory of a decoder, so fewer of them run at once.
const CONVERSIONS_AT_ONCE: usize = 2;
/// Bytes after which progress is reported.
const REPORTED_STEP: u64 = 1 << 20;

/// Nested archives and links within one multiply its ratio of compression, so the limit holds for the sum.
pub(super) struct Inflation {
    n_stored: u64,
    n_inflated: u64,
}

impl Tree {
    /// Adds the members of `archives`. Converts those that cannot be read in place into files in `spool`, or refuses
    /// them if there is none.
    pub(crate) fn read_archives(
        &mut self,
        archives: &[Entry],
        spool: Option<Spool<'_>>,
        progress: Progress<'_>,
    ) -> Result<(), IndexError> {
        let mut sizes = Vec::new();
        for entry in archives {
            let mut size = entry.place.stored;
            if entry.place.framing == Framing::File {
                size = self.volume.size(&self.describe(entry))?;
                let path = self.archive(entry).path.clone();
                self.stamp(&path);
                self.inflations.insert(
                    path,
                    Inflation {
                        n_stored: size,
                        n_inflated: 0,
                    },
                );
            }
            sizes.push(size);
        }

        let total = sizes.iter().fold(0u64, |total, size| total.saturating_add(*size));
        let n_done = AtomicU64::new(0);
        let advance = |n| progress(n_done.fetch_add(n, Ordering::Relaxed).saturating_add(n), total);

        let mut damaged = Vec::new();
        let at_once = spool.map_or(ARCHIVES_AT_ONCE, |_| CONVERSIONS_AT_ONCE);
        for (entries, sizes) in archives.chunks(at_once).zip(sizes.chunks(at_once)) {
            let listed = parallel::io(entries.iter().zip(sizes), |(entry, size)| {
                let mut reported = 0;
                let listed = self.list_archive(entry, spool, &mut |position| {
                    if position > reported + REPORTED_STEP && position < *size {
                        advance(position - std::mem::replace(&mut reported, position));
                    }
                });
                advance(size - reported);
                match listed {
                    Err(IndexError::DamagedArchive { path, problem }) => Ok(Err((path, problem))),
                    listed => listed.map(Ok),
                }
            })?;
            for (entry, listed) in entries.iter().zip(listed) {
                match listed {
                    Ok(listed) => self.add_members(entry, listed)?,
                    Err(damage) => damaged.push(damage),
                }
            }
        }

        let each = damaged
            .iter()
            .map(|(path, problem)| format!("{} ({problem})", path.display()));
        match &damaged[..] {
            [] => {}
            _ if spool.is_some_and(|spool| spool.skips_damaged) => {
                self.notes.extend(
                    each.map(|archive| Note::Warning(format!("leaving out the damaged archive {archive}"))),
                );
            }
            [(path, problem)] => return Err(refusal(path, Flaw::Damaged(problem.clone()))),
            _ => return Err(IndexError::DamagedArchives(each.collect())),
        }
        Ok(())
    }

    /// `entry` must be of the kind [`Kind::Archive`].
    pub(crate) fn archive(&self, entry: &Entry) -> &Archive {
        match entry.kind {
            Kind::Archive(number) => &self.archives[number as usize],
            kind => unreachable!("{kind:?} is no archive"),
        }
    }

    fn list_archive(
        &self,
        entry: &Entry,
        spool: Option<Spool<'_>>,
        reached: &mut dyn FnMut(u64),
    ) -> Result<Listed, IndexError> {
        let archive = self.archive(entry);
        let path = self.describe(entry);
        let range = self.open_archive(entry).map_err(|flaw| refusal(&path, flaw))?;
        let file = match entry.place.framing {
            Framing::File => archive.path.clone(),
            _ => self.holders[entry.place.holder as usize].file.clone(),
        };

        let mut reader = Reader {
            archive,
            path,
            spool,
            file,
            range,
        };
        if entry.place.framing == Framing::ZipDeflated {
            reader.inflate(Compression::Deflate(entry.place.check), reached)?;
        }
        reader.list(reached)
    }

    fn open_archive(&self, entry: &Entry) -> Result<FileRange, Flaw> {
        if self.archive(entry).level > MAX_NESTING {
            let problem = format!("it lies deeper than the limit of {MAX_NESTING} levels of archives");
            return Err(Flaw::Unsupported(problem));
        }

        let mut file = self.volume.open(&self.file_of(entry), Reading::InOrder)?;
        if entry.place.framing == Framing::File {
            return Ok(FileRange::whole(file)?);
        }

        file.end_at(entry.place.span().end);
        let mut range = FileRange::whole(file)?;
        range.start = entry.place.start(&range.file)?;
        range.size = entry.place.stored;
        Ok(range)
    }

    fn add_members(&mut self, outer: &Entry, listed: Listed) -> Result<(), IndexError> {
        let archive = self.archive(outer);
        let name = archive.path.clone();
        let level = archive.level + 1;
        // An archive called like the one folder in it stands for that folder.
        let stem = PathBuf::from(&archive.name.stem);
        let is_within =
            |member: &Member| member.path.starts_with(&stem) || member.content == Content::SkippedFolder;
        let has_wrapper = listed.members.iter().all(is_within);

        if let Some(first) = listed.replaced.first() {
            let images = counted(listed.replaced.len() as u64, "image");
            let why = "as unpacking would, because a later one has the same name";
            self.notes.push(Note::Warning(format!(
                "leaving out {images} of {}, such as {}, {why}",
                name.display(),
                first.display()
            )));
        }
        // The shards of a table have the same columns.
        if self.legend.is_empty() {
            self.legend = listed.legend;
        }
        if let Some(note) = listed.note.filter(|note| !self.notes.contains(note)) {
            self.notes.push(note);
        }

        let holder = self.holders.len() as u32;
        self.holders.push(Holder {
            file: listed.file,
            name: name.clone(),
        });

        let mut n_needed = 0u64;
        for mut member in listed.members {
            let within = match member.path.strip_prefix(&stem) {
                Ok(within) if has_wrapper => within,
                _ => &member.path,
            };
            let kind = self.kind_of_member(&member, &name)?;
            member.place.holder = holder;
            member.place.offset += listed.start;
            let mut path =
                PathBuf::with_capacity(outer.folder().as_os_str().len() + 1 + within.as_os_str().len());
            path.extend([outer.folder(), within]);
            let entry = Entry {
                path,
                kind,
                size: member.size,
                place: member.place,
            };

            if kind == Kind::Other
                && let Some(inner) = ArchiveName::parse(entry.name())
            {
                n_needed = n_needed.saturating_add(entry.size);
                let path = name.join(&member.path);
                self.add_archive(
                    entry,
                    Archive {
                        path,
                        name: inner,
                        level,
                    },
                );
            } else {
                n_needed = n_needed.saturating_add(if kind.is_image() { entry.size } else { 0 });
                self.entries.push(entry);
            }
        }
        self.count_inflated(&name, n_needed.max(listed.size))
    }

    /// Adds bytes to the archive on the volume that is or contains `archive`. A run that has begun keeps its images.
    fn count_inflated(&mut self, archive: &Path, n_bytes: u64) -> Result<(), IndexError> {
        for outer in archive.ancestors().filter(|_| self.known.is_none()) {
            if let Some(total) = self.inflations.get_mut(outer) {
                total.n_inflated = total.n_inflated.saturating_add(n_bytes);
                check_inflation(total.n_stored, total.n_inflated)
                    .map_err(|problem| refusal(&self.folder.join(outer), Flaw::Unsupported(problem)))?;
            }
        }
        Ok(())
    }

    /// Refuses a member that is needed and cannot be read.
    fn kind_of_member(&mut self, member: &Member, archive: &Path) -> Result<Kind, IndexError> {
        let kind = match &member.content {
            Content::Folder => return Ok(Kind::Folder),
            Content::SkippedFolder => return Ok(Kind::SkippedFolder),
            Content::Link(_) => return Ok(Kind::BrokenLink),
            Content::Labelled(class) => self.labelled(class),
            Content::File | Content::Unsupported(_) => Kind::of_file(&member.path),
        };

        let name = &member.path;
        let is_archive = || name.file_name().and_then(ArchiveName::parse).is_some();
        // The arms depend on their order: the limits apply to images only.
        let checked = match member.content {
            Content::Unsupported(why) if kind != Kind::Other || is_archive() => {
                Err(format!("{name:?} in it {why}"))
            }
            _ if !kind.is_image() => Ok(()),
            _ if member.size > MAX_IMAGE => Err(format!(
                "the image {name:?} in it is larger than the limit of {MAX_IMAGE} bytes"
            )),
            _ => check_inflation(member.place.stored, member.size),
        };
        checked.map_err(|problem| refusal(&self.folder.join(archive), Flaw::Unsupported(problem)))?;
        Ok(kind)
    }
}

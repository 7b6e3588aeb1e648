//! An index under construction, and how it is written as columns.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{self, BufWriter, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use m2t_common::note::Note;

use super::section::{Numbers, Texts, starts};
use super::{
    CHECKSUM, IndexColumns, MAGIC, MAGIC_OF_PACKS, MAGIC_OF_PACKS_WITH_LEGEND, SECTIONS, SECTIONS_OF_PACKS,
};
use crate::base::Times;
use crate::names::PathSet;
use crate::storage::place::{Holder, Place};

const HASHED_AT_ONCE: usize = 1 << 16;

/// The data of future [`IndexColumns`]. Root and folders belong to cached indices, shards to packs.
#[derive(Default)]
pub(crate) struct IndexDraft {
    pub(crate) root: PathBuf,
    /// Start of the walk, in nanoseconds since 1970.
    pub(crate) walked_at: u64,
    pub(crate) notes: Vec<Note>,
    /// The sorted files of each class. Images without class folders belong to one class without a name.
    pub(crate) classes: BTreeMap<String, Vec<DraftFile>>,
    /// See [`IndexColumns::legend`]. The fingerprint does not cover it.
    pub(crate) legend: Vec<String>,
    /// Each folder, relative to the root, with its times before it was read.
    pub(crate) folders: Vec<(PathBuf, Times)>,
    /// First sample of each shard.
    pub(crate) shards: Vec<u64>,
    /// The selected folder, and the held-out one or an empty path. Both are relative to the top of the listing.
    pub(crate) part: PathBuf,
    pub(crate) held_out: PathBuf,
    pub(crate) holders: Vec<Holder>,
    /// One for each file, or none if each is `CLASS/PATH` in the selected folder.
    pub(crate) places: Vec<Place>,
    pub(crate) known: PathSet,
}

#[derive(PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct DraftFile {
    /// Path relative to the class folder.
    pub(crate) below: OsString,
    pub(crate) size: u64,
}

impl IndexDraft {
    pub(crate) fn finish(self) -> IndexColumns {
        let fingerprint = self.fingerprint().expect("a hasher accepts all bytes");
        let (magic, n_sections) = match self.shards.is_empty() {
            true => (MAGIC, SECTIONS),
            false if self.legend.is_empty() => (MAGIC_OF_PACKS, SECTIONS_OF_PACKS),
            false => (MAGIC_OF_PACKS_WITH_LEGEND, SECTIONS_OF_PACKS + 1),
        };

        let mut out = [&magic[..], &[0; 32], &fingerprint, &self.walked_at.to_le_bytes()].concat();
        let mut sections = Vec::from(self.into_sections());
        sections.truncate(n_sections);
        out.extend(Numbers::encode(sections.iter().map(|bytes| bytes.len() as u64)));
        out.reserve_exact(sections.iter().map(Vec::len).sum());
        for section in sections {
            out.extend(section);
        }

        let checksum = blake3::hash(&out[CHECKSUM.end..]);
        out[CHECKSUM].copy_from_slice(checksum.as_bytes());
        IndexColumns::parse(out.into()).expect("what was just written is sound")
    }

    /// See [`Index::facts`](crate::Index::facts). The hash must never change, because runs store it.
    fn fingerprint(&self) -> io::Result<[u8; 32]> {
        let mut hasher = BufWriter::with_capacity(HASHED_AT_ONCE, blake3::Hasher::new());
        let mut text = |parts: &[&[u8]]| {
            let length: u64 = parts.iter().map(|part| part.len() as u64).sum();
            hasher.write_all(&length.to_le_bytes())?;
            parts.iter().try_for_each(|part| hasher.write_all(part))
        };

        for name in self.classes.keys() {
            text(&[name.as_bytes()])?;
        }
        for (class, (name, files)) in (0u32..).zip(&self.classes) {
            for file in files {
                text(&[name.as_bytes(), b"/", file.below.as_bytes()])?;
                text(&[&class.to_le_bytes()])?;
                text(&[&file.size.to_le_bytes()])?;
            }
        }

        Ok(hasher.into_inner()?.finalize().into())
    }

    fn into_sections(self) -> [Vec<u8>; SECTIONS] {
        let mut places = Vec::with_capacity(self.places.len() * Place::ENCODED);
        for place in self.places {
            place.encode(&mut places);
        }

        let holders = self
            .holders
            .iter()
            .flat_map(|holder| [&holder.file, &holder.name]);
        let names = [&self.part, &self.held_out].into_iter().chain(holders);
        let mut root = vec![self.root.as_os_str().as_bytes().to_vec()];
        root.extend(self.notes.iter().map(Note::encode));
        let firsts = starts(self.classes.values().map(|files| files.len() as u64));
        let files = self.classes.values().flatten();
        let stamps = self.folders.iter().flat_map(|(_, times)| times.concat());

        [
            root.join(&0),
            Texts::encode(self.classes.keys().map(String::as_bytes)),
            Numbers::encode(firsts.take(self.classes.len())),
            Numbers::encode(starts(files.clone().map(|file| file.size))),
            Texts::encode(files.map(|file| file.below.as_bytes())),
            Texts::encode(self.folders.iter().map(|(path, _)| path.as_os_str().as_bytes())),
            stamps.flat_map(i64::to_le_bytes).collect(),
            Numbers::encode(self.shards),
            Texts::encode(self.legend.iter().map(String::as_bytes)),
            Texts::encode(names.map(|name| name.as_os_str().as_bytes())),
            places,
            self.known.0.into(),
        ]
    }
}
